"""A fake `python -m gala_worker` for the launcher's tests: it serves /status, watches the plan and handles signals.

It keeps re-reading a script with one command per line: the first of `fake-<run>`, `fake-<rank>` and `fake-all` that
exists next to the output folder.

    finish          reach the total steps                     crash           exit 1
    mistake TEXT    write TEXT to stderr and exit 2           deaf            ignore SIGTERM from now on
    mute            keep reporting the state `starting`       exit            exit 0 before the end of training
    complain TEXT   report TEXT as a warning in /status
    score RETURN    report an evaluation at 300 steps with that mean return
    status JSON     add the keys of that object to /status

It also finishes as soon as the plan has an early end. With a run's folder as its argument, it is a fake final
evaluation instead. Both advance by steps, so that `simulated_processes` can run them without a process.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from gala import names

STEP_SECONDS = 0.02
RECORDED = ("GALA_", "OMP_", "CUDA_")


class FakeWorker:
    def __init__(self, environment: Mapping[str, str], pid: int, log: Callable[[str], object]) -> None:
        self._environment = {key: value for key, value in environment.items() if key.startswith(RECORDED)}
        self._pid, self._log = pid, log
        self._rank, self._run = int(environment[names.ENV_RANK]), Path(environment[names.ENV_OUTPUT_DIR])
        self._plan = self._read_plan()
        self._steps = 0
        self.address = next(each for each in self._plan["learners"] if each["rank"] == self._rank)["address"]["http"]
        self.is_terminated = self.is_deaf = False

    def start(self) -> None:
        self._log(f"fake worker {self._rank} started\n")
        self._record("started")  # last, because a test that waits for it may read the log immediately

    def status(self) -> dict[str, Any]:
        plan, steps, script = self._plan, self._steps, self._script()
        status = {"run": plan["runName"], "rank": self._rank, "epoch": plan["epoch"], "steps": steps}
        status["state"] = "starting" if "mute" in script or not steps else "training"
        status |= {"globalSteps": steps * len(plan["learners"]), "stepsPerSecond": 100.0, "meanReturn": -20.5}
        status |= {"stalenessUpdates": 2, "relativeDisagreement": 0.01, "totalSteps": plan["spec"]["totalSteps"]}
        status["recentReturns"] = [[status["globalSteps"], -20.5]]
        status["complaints"] = [{"message": line[9:]} for line in script if line.startswith("complain ")][:1]
        scores = [float(line[6:]) for line in script if line.startswith("score ")]
        status["bestEvaluation"] = {"meanReturn": max(scores), "globalSteps": 300} if scores else None
        return status | next((json.loads(line[7:]) for line in script if line.startswith("status ")), {})

    def step(self) -> int | None:
        """Take a step, and return the exit code if it was the last."""
        if self.is_terminated and not self.is_deaf and self._steps:
            made = f"step-{(self._steps + 1) * len(self._plan['learners']):012d}"  # completes the current update
            (self._run / f"learner-{self._rank}" / "checkpoints" / made).mkdir(parents=True, exist_ok=True)
            return self._leave("stopped", 143)
        complete = int(self._environment[names.ENV_COMPLETE_CODE])
        ends = {"finish": ("finished", complete), "exit": ("ended", 0), "crash": ("crashed", 1)}
        for word, _, rest in (line.partition(" ") for line in self._script()):
            if word in ends:
                return self._leave(*ends[word])
            if word == "mistake":
                self._log(f"{rest}\n")
                return self._leave("mistaken", 2)
            self.is_deaf |= word == "deaf"
        self._steps += 1
        epoch, self._plan = self._plan["epoch"], self._read_plan()
        if self._plan["epoch"] != epoch:
            self._record("replanned")
        if self._rank not in [entry["rank"] for entry in self._plan["learners"]]:
            return self._leave("left", complete)
        return None if self._plan["endsAtSteps"] is None else self._leave("finished", complete)

    def _read_plan(self) -> dict[str, Any]:
        return json.loads(Path(self._environment[names.ENV_PLAN_FILE]).read_text())

    def _script(self) -> list[str]:
        for name in (f"fake-{self._plan['runName']}", f"fake-{self._rank}", "fake-all"):
            try:
                return (self._run.parent.parent / name).read_text().split("\n")
            except FileNotFoundError:
                continue
        return []

    def _record(self, event: str) -> None:
        """Append the event, the pid and the launcher's environment variables to the file that tests read."""
        note = {"event": event, "pid": self._pid, "epoch": self._plan["epoch"], "env": self._environment}
        with (self._run / f"learner-{self._rank}" / "notes.jsonl").open("a") as file:
            file.write(json.dumps(note) + "\n")

    def _leave(self, event: str, code: int) -> int:
        self._record(event)
        return code


class FakeFinalizer:
    """A final evaluation whose course depends on the files `fake-...` next to the output folder."""

    def __init__(self, run: Path, log: Callable[[str], object]) -> None:
        self._run, self._log = run, log

    def start(self) -> None:
        self._log('{"event": "averaging"}\n')
        if self._has("wait"):
            self._log(json.dumps({"event": "playing", "words": "9 of 10 episodes"}) + "\nan environment's chatter\n")

    def step(self) -> int | None:
        """Return the exit code, which is negative for a signal, or None to go on."""
        if self._has("finalize"):
            self._log("no simulators left\n")
            return 1
        for name, code in (("exit", 0), ("kill", -signal.SIGKILL), ("wait", None)):
            if self._has(name):
                return code
        score = {"episodes": 10, "meanReturn": 19.5, "stdReturn": 0.5, "humanNormalised": 1.14}
        if self._has("flaws"):
            score = dict.fromkeys(score) | {"episodes": 10}
        card = {"globalSteps": 1234567, "evaluation": {"greedy": score}}
        if self._has("card"):
            card |= json.loads((self._run.parent.parent / "fake-card").read_text())
        (self._run / "final").mkdir(exist_ok=True)
        (self._run / "final" / "card.json").write_text(json.dumps(card))
        if self._has("late-crash"):
            self._log("the simulator is gone\n")
            return 1
        return 0

    def _has(self, name: str) -> bool:
        return (self._run.parent.parent / f"fake-{name}").exists()


def serve(worker: FakeWorker) -> None:
    """Answer /status and take SIGTERM for the worker."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = json.dumps(worker.status()).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    class ReusingServer(HTTPServer):
        allow_reuse_port = True

    signal.signal(signal.SIGTERM, lambda *_: setattr(worker, "is_terminated", True))
    host, port = worker.address.split(":")
    threading.Thread(target=ReusingServer((host, int(port)), Handler).serve_forever, daemon=True).start()


def main() -> None:
    if sys.argv[1:]:
        fake = FakeFinalizer(Path(sys.argv[1]), sys.stderr.write)
    else:
        serve(fake := FakeWorker(os.environ, os.getpid(), sys.stderr.write))
    fake.start()
    while (code := fake.step()) is None:
        if getattr(fake, "is_deaf", False):
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
        time.sleep(STEP_SECONDS)
    if code < 0:
        os.kill(os.getpid(), -code)
    os._exit(code)


if __name__ == "__main__":
    main()
