"""A working directory in which tests call `gala run` with scripted fake workers."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from gala.local import launcher as launcher_module
from remote_cluster import Gala
from simulated_processes import Simulation
from waiting import eventually

EXIT_TIMEOUT_SECONDS = 60.0
"""The longest that a `gala run` may take to exit. Starting one takes a second of CPU time."""
FAKE_GALA = Path(__file__).with_name("fake_gala.py")
DOCUMENT = """
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata: {name: pole}
spec:
  algorithm: GALA-A2C
  environment: {id: CartPole-v1, simulators: 4}
  learners: 2
  totalSteps: 1000000
  runPolicy: {backoffLimit: 3}
"""


class Machine:
    """A working directory with a run document, and the launchers and workers started in it."""

    def __init__(self, folder: Path, call: Gala, simulation: Simulation | None = None) -> None:
        """`call` runs a command in this process, in the folder. Without a `simulation`, the processes are real."""
        self._simulation = simulation
        self.eventually = eventually if simulation is None else simulation.eventually
        self.folder = folder
        self.run = folder / "runs" / "pole"
        self._call = call
        self._launchers: list[subprocess.Popen[str]] = []
        (folder / "pole.yaml").write_text(DOCUMENT)

    def gala(self, *arguments: str, document: str = "pole.yaml", **options: Any) -> subprocess.Popen[str]:
        """Start `gala run DOCUMENT ARGUMENTS`."""
        if self._simulation is not None:
            return self._simulation.gala(["run", document, *arguments], **options)
        options = {"cwd": self.folder, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
        launcher = subprocess.Popen([sys.executable, str(FAKE_GALA), "run", document, *arguments], text=True, **options)
        self._launchers.append(launcher)
        return launcher

    def call(self, *arguments: str) -> tuple[int, str, str]:
        """Call a `gala run` that starts no workers in this process. Return its exit code, stdout and stderr."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(launcher_module, "Launcher", None)  # fail immediately if it starts a run
            return self._call("run", "pole.yaml", *arguments)

    def wait_for_exit(self, launcher: subprocess.Popen[str], code: int) -> str:
        """Wait for the launcher, check its exit code and return its output."""
        out, err = launcher.communicate(timeout=EXIT_TIMEOUT_SECONDS)
        assert launcher.returncode == code, out + err
        return out + err

    def script(self, rank: int | str, *lines: str) -> None:
        """Replace the script of one rank's fake worker, or of "all"."""
        path = self.folder / f"fake-{rank}"
        path.with_suffix(".new").write_text("\n".join(lines))
        path.with_suffix(".new").rename(path)

    def events(self, rank: int, event: str | None = None) -> list[dict[str, Any]]:
        """Return the events that a rank's workers recorded, oldest first."""
        try:
            lines = (self.run / f"learner-{rank}" / "notes.jsonl").read_text().splitlines()
        except FileNotFoundError:
            return []
        notes = [json.loads(line) for line in lines]
        return [note for note in notes if event is None or note["event"] == event]

    def wait_for_start(self, *ranks: int, times: int = 1) -> None:
        self.eventually(lambda: all(len(self.events(rank, "started")) >= times for rank in ranks))

    def pid(self, rank: int) -> int:
        return int(self.events(rank, "started")[-1]["pid"])

    def record(self) -> dict[str, Any]:
        return dict(json.loads((self.run / "run.json").read_text()))

    def uid(self) -> str | None:
        """Return the current run's uid, or None while a run is being replaced."""
        try:
            return str(self.record()["uid"])
        except FileNotFoundError:
            return None

    def clean_up(self) -> None:
        kill_all(self._launchers, self.folder)


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:  # ProcessLookupError: it exited after the file was opened
        return False


def frozen(pid: int) -> bool:
    """Return whether a process is stopped by SIGSTOP."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


def ignores_sigterm(pid: int) -> bool:
    status = Path(f"/proc/{pid}/status").read_text()
    ignored = next(line.split()[1] for line in status.splitlines() if line.startswith("SigIgn"))
    return bool(int(ignored, 16) >> (signal.SIGTERM - 1) & 1)


def kill_all(launchers: Sequence[subprocess.Popen[str]], folder: Path) -> None:
    """Kill the launchers, and any fake workers that they left below `folder`."""
    for launcher in launchers:
        launcher.kill()
        launcher.wait()
        for stream in (launcher.stdout, launcher.stderr):
            if stream is not None:
                stream.close()
    for notes in folder.rglob("learner-*/notes.jsonl"):
        for line in notes.read_text().splitlines():
            pid = json.loads(line)["pid"]
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if alive(pid) and b"fake_worker" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(pid, signal.SIGKILL)
