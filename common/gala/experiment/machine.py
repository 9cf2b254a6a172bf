"""The local backend of `gala experiment`: each run is a `gala run` subprocess.

Processes isolate one run's failure from the others, and `gala run` already provides clean stops, checkpoints and
resuming. If this process is killed, the kernel sends SIGTERM to each subprocess.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final

from gala.display.remarks import MODE_PREFIX, NETWORK_PREFIX, NOTICE_PREFIX
from gala.experiment.backend import RunProgress
from gala.experiment.folder import ExperimentFolder
from gala.experiment.matrix import PlannedRun
from gala.local.process import WorkerProcess
from gala.processes.guarded import describe_signal_exit

GALA: Final = (sys.executable, "-P", "-m", "gala")
STOP_EXIT_CODES: Final = (130, 143, 129)
"""The exit codes of `gala run` after SIGINT, SIGTERM and SIGHUP."""


class LocalBackend:
    """Starts, watches and stops the runs. Main thread only."""

    goes_on = False

    def __init__(self, folder: ExperimentFolder, *, jobs: int = 1, file: Path | None = None) -> None:
        """`file` is the experiment's document, which `spec.code.path` is relative to."""
        self._file = file
        self._folder = folder
        self._processes: dict[str, WorkerProcess] = {}
        self._cores = _split_cores(jobs)
        self._slots: dict[str, int] = {}
        """Maps a run's name to its index in `_cores`."""
        self.side_by_side = jobs

    def sight(self, run: PlannedRun) -> RunProgress:
        """Return the run's status from its folder and, if it was started here, its process."""
        process = self._processes.get(run.name)
        if process is None:
            return self._folder.read_status(run)
        code = process.exit_code()  # first, so that the folder of a run that has just ended is read in its last state
        found = self._folder.read_status(run)
        if code is None:
            events = (line.partition(" ")[2] for line in process.last_lines())  # without the time
            remarks = tuple(event for event in events if event.startswith((MODE_PREFIX, NETWORK_PREFIX, NOTICE_PREFIX)))
            return RunProgress(state="running", steps=found.steps, wall_seconds=found.wall_seconds, remarks=remarks)
        del self._processes[run.name]
        self._slots.pop(run.name, None)
        if found.state == "finished" and not (code > 0 and found.changes):
            return found
        if found.state == "finished":  # the replacement never trained, so the outdated run was restored
            self._remove(run)
        stopped = code in STOP_EXIT_CODES or code < 0
        if code < 0:
            reason = f"gala run {describe_signal_exit(code)}"
        else:
            last = process.last_line().removeprefix("error: ")
            reason = "" if stopped else last or f"gala run ended with exit code {code}"
        return RunProgress(
            state="interrupted" if stopped else "failed",
            steps=found.steps,
            wall_seconds=found.wall_seconds,
            reason=reason,
        )

    def start(self, run: PlannedRun, *, afresh: bool) -> str:
        """Start `gala run`, unless an earlier launcher still holds the run's lock."""
        directory = self._folder.run_directory(run.name)
        if not directory.acquire():
            return "another gala run is using its folder"
        directory.release()
        document = self._folder.write_document(run)
        command = [*GALA, "run", str(document), "--output", str(self._folder.path)]
        command += ["--force"] if afresh else []
        if self._file is not None and (run.run.spec.code or run.run.spec.storage):
            command += [f"--relative-to={self._file}"]
        process = WorkerProcess(command, {}, self._folder.log_file(run.name), is_launcher=True)
        self._processes[run.name] = process
        self._slots[run.name] = slot = min(set(range(len(self._cores))) - set(self._slots.values()), default=0)
        if len(self._cores) > 1:
            # Set the affinity before the launcher starts its workers, so that they inherit it.
            os.sched_setaffinity(process.pid, self._cores[slot])
        return ""

    def _remove(self, run: PlannedRun) -> None:
        directory = self._folder.run_directory(run.name)
        if directory.acquire():
            directory.clear()
            directory.release()

    def has_room(self, going: int) -> bool:
        """Return whether fewer than `jobs` runs are active."""
        return going < self.side_by_side

    def stop(self) -> None:
        """Send SIGTERM to every run. The first call stops them with a checkpoint, the second without."""
        for process in self._processes.values():
            process.terminate()

    def kill(self) -> None:
        """Kill every `gala run`. The kernel then sends SIGTERM to its workers."""
        for process in self._processes.values():
            process.kill()
            process.wait()
        self._processes.clear()


def _split_cores(jobs: int) -> list[set[int]]:
    """Split the cores into one set per job. Return a single shared set if there are fewer cores than jobs."""
    if not hasattr(os, "sched_getaffinity"):
        return [set()]
    cores = sorted(os.sched_getaffinity(0))
    if jobs == 1 or len(cores) < jobs:
        return [set(cores)]
    return [set(cores[index::jobs]) for index in range(jobs)]
