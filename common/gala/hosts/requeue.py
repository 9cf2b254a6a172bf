"""A Slurm job whose run is unfinished comes back, unless its user has cancelled it or the run has failed.

srun's exit code cannot tell which is the case: it is 1 after any OOM kill, and else the highest of the tasks' codes.
So each launcher records its run in a file of the job's folder, which is `$GALA_JOB_FOLDER` or else in the run's:

    <restart count> <running|stopped|ended> <saved steps> <starts since they changed> <the run's folder>

gala.sbatch requeues the job if a line of this start says `running`, as a killed launcher leaves it, or `stopped`. If
the script has died with its node, the batch host, a task on another node does.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gala import names
from gala.errors import RunError
from gala.run_folder.rundir import RunDirectory
from gala.support import atomic, slurm_commands

MAX_IDLE_STARTS: Final = 5
"""The starts of a job in a row that may pass without a new checkpoint."""
_LINE: Final = re.compile(r"(\d+) (running|stopped|ended) (\d+) (\d+) (.*)\n", re.DOTALL)


@dataclass(kw_only=True, slots=True)
class RunAttempt:
    """The line of one run."""

    restart: int = 0
    state: str = "ended"
    steps: int = 0
    starts: int = 0
    run_dir: Path

    def note_exit(self, code: int) -> int:
        """Take and return the launcher's exit code. Of the stop signals, only SIGINT never comes from Slurm itself."""
        self.state = "stopped" if code > 128 and code != 128 + signal.SIGINT else "ended"
        return code


def find_job() -> str:
    """Return the id of this process's job; empty outside Slurm. A heterogeneous job has that of its first part."""
    job, first = os.environ.get("SLURM_JOB_ID", ""), "SLURM_JOB_ID_HET_GROUP_0"
    is_part = any(name.startswith(first[:-1]) and value == job for name, value in os.environ.items())
    return os.environ.get(first, job) if is_part else job


def count_restarts() -> int:
    """Return how often Slurm has started this job before. Without its answer, see `is_count_known`."""
    if not find_job():
        return 0
    text, answer = os.environ.get("SLURM_RESTART_COUNT", ""), slurm_commands.read_restarts(find_job())
    return answer if answer is not None else int(text) if text.isdecimal() else 0


def is_count_known() -> bool:
    """Return whether `count_restarts` is certain, and not just a variable that the job may have inherited.

    Slurm sets SLURM_RESTART_COUNT only after a requeue. A job's first start keeps that of the job that submitted it.
    """
    return not count_restarts() or slurm_commands.read_restarts(find_job()) is not None


@contextlib.contextmanager
def record_attempt(directory: RunDirectory, report: Callable[[str], None], *, is_shared: bool) -> Iterator[RunAttempt]:
    """Record the run as running, and after the block as ended, unless it has changed the `state`.

    The run's lock must be held.

    Args:
        is_shared: other tasks train this run too, and read the record even if the batch script does not.

    Raises: RunError if the job has started too often without progress.
    """
    if not (_find_script_folder() or is_shared):
        yield RunAttempt(run_dir=directory.path)
        return
    file = find_folder(directory.path) / hashlib.sha256(bytes(directory.path)).hexdigest()[:16]
    attempt = _read(file) or RunAttempt(run_dir=directory.path)

    def write() -> None:
        if (steps := directory.saved_steps()) not in (0, attempt.steps):  # 0 until it is restored from its storage
            attempt.steps, attempt.starts = steps, int(attempt.state == "running")
        line = f"{attempt.restart} {attempt.state} {attempt.steps} {attempt.starts} {attempt.run_dir}\n"
        try:
            file.parent.mkdir(exist_ok=True)
            atomic.replace(file, os.fsencode(line))
        except OSError as error:
            if not directory.is_lock_lost():
                report(f"warning: {file} cannot be written ({error.strerror}), so the job may not be requeued")

    if attempt.state == "running":
        report(f"the last launcher of {directory.path.name} in this job was killed, or has lost its node")
    attempt.starts = max(1, attempt.starts + (attempt.restart != count_restarts()))  # a start may have many commands
    attempt.restart, attempt.state = count_restarts(), "running"
    write()
    attempt.state = "ended"
    try:
        if attempt.starts > MAX_IDLE_STARTS:
            raise RunError(
                f"Slurm job {find_job()} has started {directory.path.name} {MAX_IDLE_STARTS} times without a new "
                "checkpoint, so it is not requeued again; see its output for the cause, such as too little --time or "
                "--mem, and submit it again"
            )
        yield attempt
    finally:
        if attempt.state == "ended" and attempt.starts <= MAX_IDLE_STARTS:
            attempt.starts = 0  # a finished run of a sweep is started again with the others
        write()


def requeue_if_last(run_dir: Path, report: Callable[[str], None], *, leads: bool = False) -> None:
    """Requeue the job if it has an unfinished run and no live one. For a task that ends, and may outlive the script."""

    def list_runs(*states: str) -> list[Path]:
        attempts = filter(None, map(_read, find_folder(run_dir).glob("[!.]*")))
        return [each.run_dir for each in attempts if each.restart == count_restarts() and each.state in states]

    if not (find_job() and list_runs("running", "stopped")) or _is_batch_host():
        return
    if any(RunDirectory(each).is_live(wait=True) for each in list_runs("running")):
        return
    # A stopped run is left to its leader, and by that to a batch script that may have its own plans.
    if unfinished := list_runs("running", *(["stopped"] if leads and _find_script_folder() else [])):
        report(f"{unfinished[0].name} is unfinished; requeuing Slurm job {find_job()}, unless it is cancelled")
        if not slurm_commands.requeue(find_job()):
            report(f"warning: scontrol has not requeued job {find_job()}; cancel it, and submit it again")


def _is_batch_host() -> bool:
    """Return whether this node runs the job's script. If Slurm does not say, it is taken to be the first."""
    host, own = slurm_commands.find_batch_host(find_job()), os.environ.get("SLURMD_NODENAME")
    return host == own if host and own else os.environ.get("SLURM_NODEID", "0") == "0"


def list_folders(output: Path) -> list[Path]:
    """Return the job's folders for the runs in `output`."""
    if not find_job():
        return []
    return [folder] if (folder := _find_script_folder()) else [*output.glob(f"*/{names.SLURM_PREFIX}job-{find_job()}")]


def _find_script_folder() -> Path | None:
    """Return the folder that this job's script reads. A job inherits the variable from one that submits it."""
    folder = Path(os.environ.get(names.ENV_JOB_FOLDER, ""))
    return folder if folder.name == f"{names.JOB_FOLDER_PREFIX}{find_job()}" else None


def find_folder(run_dir: Path) -> Path:
    """Return the job's folder for a run."""
    return _find_script_folder() or run_dir / f"{names.SLURM_PREFIX}job-{find_job()}"


def _read(file: Path) -> RunAttempt | None:
    with contextlib.suppress(OSError):
        if found := _LINE.fullmatch(os.fsdecode(file.read_bytes())):
            restart, state, steps, starts, path = found.groups()
            return RunAttempt(
                restart=int(restart), state=state, steps=int(steps), starts=int(starts), run_dir=Path(path)
            )
    return None
