"""Measure the CPU time that workers spend at startup.

    python benchmarks/speed/start.py [--rounds 10] [--learners N ...] [--against PYTHON] [--json]

Reports the CPU seconds (user and system) of three fresh processes: `import torch`, all of a worker's imports, and the
same without garbage collection, as the worker's entry point does it (`gala_worker.system.lifecycle.slow_imports`). With
`--learners`, it reports those of a whole `gala run` of 2,000 CartPole steps instead, with and without the fork server,
or beside the installation of another interpreter. It adds the seconds by the clock to the score and to the exit, which
mean little unless the cores are idle. The cases run in turn, so that noise affects all alike.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final, NamedTuple

WORKER: Final = "import gala_worker.learner.worker"
PROGRAMS: Final = {
    "torch alone": "import torch",
    "a worker": WORKER,
    "without collection": (
        "from gala_worker.system.lifecycle.slow_imports import without_garbage_collection as quiet\nwith quiet():\n    "
        + WORKER
    ),
}
RUN: Final = """
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata: {name: start}
spec: {algorithm: GALA-A2C, environment: {id: CartPole-v1}, learners: 4, totalSteps: 2000, worker: {gpus: 0}}
"""


class Seconds(NamedTuple):
    """The times of one command."""

    cpu: float
    """Of its process and of all that this has waited for."""
    to_score: float
    """By the clock, until it prints a score; 0 if it prints none."""
    to_exit: float


def list_runs(learners: list[int], folder: Path, against: str | None) -> dict[str, list[str]]:
    """Return the commands of the short runs by name. They write to `folder`."""
    (folder / "run.yaml").write_text(RUN)
    run = ["-P", "-m", "gala", "run", str(folder / "run.yaml"), "--output", str(folder), "--force"]
    other = ("other", 1, against) if against else ("not forked", 0, sys.executable)
    return {
        f"{count} {how}": ["env", f"GALA_FORK_SERVER={switch}", python, *run, "--learners", str(count)]
        for count in learners
        for how, switch, python in (other, ("forked", 1, sys.executable))
    }


def measure(command: list[str]) -> Seconds:
    """Run `command` and return its times.

    Raises:
        CalledProcessError: the command failed.
    """
    start = time.monotonic()
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    assert process.stdout is not None
    with process.stdout as lines:
        scores = [time.monotonic() - start for line in lines if b"mean return" in line]
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode != 0:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    return Seconds(usage.ru_utime + usage.ru_stime, min(scores, default=0.0), time.monotonic() - start)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=10, help="default: %(default)s")
    parser.add_argument("--learners", type=int, nargs="+", metavar="N", help="measure whole runs of these sizes")
    parser.add_argument("--against", metavar="PYTHON", help="compare whole runs with those of this interpreter")
    parser.add_argument("--json", action="store_true", help="print one JSON object instead of the table")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds: must be at least 1, got {options.rounds}")
    if options.against and not options.learners:
        parser.error("--against: needs --learners")
    commands = {name: [sys.executable, "-P", "-c", code] for name, code in PROGRAMS.items()}
    measure(commands["a worker"])  # warm the file cache
    with tempfile.TemporaryDirectory() as folder:
        commands = list_runs(options.learners, Path(folder), options.against) if options.learners else commands
        times: dict[str, list[Seconds]] = {name: [] for name in commands}
        for _ in range(options.rounds):
            for name, command in commands.items():
                times[name].append(measure(command))
    seconds = {name: [each.cpu for each in values] for name, values in times.items()}
    clock = {name: [(each.to_score, each.to_exit) for each in values] for name, values in times.items()}
    medians = {name: statistics.median(values) for name, values in seconds.items()}
    if options.json:
        print(json.dumps({"rounds": options.rounds, "cpuSeconds": seconds, "secondsToScoreAndExit": clock}))
        return
    for name, median in medians.items():
        if options.learners:
            to_score, to_exit = map(statistics.median, zip(*clock[name], strict=True))
            part = f"score after {to_score:.1f} s, exit after {to_exit:.1f} s"
        else:
            part = f"{median / medians['a worker']:.2f} of a worker's"
        print(f"{name:<20} {median:6.2f} s CPU   {part}   {min(seconds[name]):.2f} to {max(seconds[name]):.2f}")


if __name__ == "__main__":
    main()
