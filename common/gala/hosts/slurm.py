"""The meeting of the tasks of one `srun`, through a private folder beside the run folders.

    runs/.slurm-<uid>/<step>/task-<task>.<n>   the run that a task names in its n-th `gala run`
                             run-<name>.<n>    created by the leader; later its addresses and token, and then "ended"

Tasks that name the same run train it together, and the first of them leads. A task that names a run of its own trains
alone, as in a sweep over `$SLURM_PROCID`. Every step has a new folder, so no earlier job can mislead it.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gala.errors import RunError, UsageError
from gala.support import atomic

MEETING_SECONDS: Final = 60.0
"""The wait for tasks that have not appeared. NFS may hide a new file for this long."""
INVITATION_SECONDS: Final = 3600.0
"""The wait for a leader that installs requirements, restores the run and checks the environment."""
KEEP_SECONDS: Final = 30 * 24 * 3600.0
POLL_SECONDS: Final = 0.2
_STEP_VARIABLES: Final = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID", "SLURM_SRUN_COMM_PORT")
"""The port tells steps apart whose job ids are the same, as on two clusters with one home folder."""
_ENDED: Final = "ended"


@dataclass(frozen=True, kw_only=True, slots=True)
class Group:
    """The tasks of a step that train one run."""

    names: list[str]
    """Their `describe_task`."""
    is_leader: bool
    file: Path

    def invite(self, addresses: list[str], token: str) -> None:
        """Tell the other tasks where the leader is."""
        atomic.replace(self.file, "\n".join([token, *addresses]).encode())

    def close(self) -> None:
        """Withdraw the token, and release the tasks that still wait for it."""
        with contextlib.suppress(OSError):
            atomic.replace(self.file, _ENDED.encode())

    def wait_for_invitation(self) -> tuple[list[str], str] | None:
        """Return the leader's addresses and the token; None if the leader has ended. Raises: RunError."""
        for _ in _poll(INVITATION_SECONDS):
            if content := _read(self.file):
                token, *addresses = content.split()
                return None if content == _ENDED else (addresses, token)
        raise RunError(f"{self.names[0]} has not started the run within {INVITATION_SECONDS:,.0f} s; see its output")


def describe_task() -> str:
    """Return this task's name for messages, such as `node3 (task 3)`."""
    return f"{os.environ.get('SLURMD_NODENAME')} (task {os.environ.get('SLURM_PROCID')})"


def find_requeued_job() -> str | None:
    """Return the id of this job, if Slurm has started it before."""
    return os.environ.get("SLURM_JOB_ID") if os.environ.get("SLURM_RESTART_COUNT", "0") != "0" else None


def meet(output: Path, run: str, report: Callable[[str], None]) -> Group | None:
    """Return the tasks that name `run`; None unless this process is one of several tasks of an `srun`.

    Raises: UsageError if `output` is not writable.
    """
    # A batch script has SLURM_NTASKS too, but runs once. So does a command in the shell of `srun --pty`.
    size, own = (os.environ.get(name, "") for name in ("SLURM_STEP_NUM_TASKS", "SLURM_PROCID"))
    if not (size.isdecimal() and own.isdecimal() and int(own) < int(size) > 1) or "SLURM_PTY_PORT" in os.environ:
        return None
    folder = output.absolute() / f".slurm-{os.getuid()}" / ".".join(os.environ.get(it, "0") for it in _STEP_VARIABLES)
    try:
        folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder.parent.chmod(0o700)  # fails for another user's folder
        folder.mkdir(exist_ok=True)
        number = next(number for number in itertools.count() if _create(folder / f"task-{own}.{number}"))
        atomic.replace(folder / f"task-{own}.{number}", f"{run} {describe_task()}".encode())
        # The first commands decide the groups: the tasks of a sweep reach their later ones at different times.
        for _ in _poll(0.0 if number else MEETING_SECONDS):
            tasks = [_read(folder / f"task-{task}.0").partition(" ") for task in range(int(size))]
            if not (missing := [str(task) for task, (named, _, _) in enumerate(tasks) if not named]):
                break
        group = [name for named, _, name in tasks if named == tasks[int(own)][0]]
        file = folder / f"run-{run}.{number}"
        is_leader = group[0] == describe_task() and _create(file)  # a late first task finds that another leads
    except OSError as error:
        raise UsageError(f"cannot write to {folder}: {error.strerror}; choose another folder with --output") from error
    if is_leader:
        _remove_old_steps(folder.parent)
        nodes = os.environ.get("SLURM_STEP_NODELIST")
        report(f"Slurm job {os.environ.get('SLURM_JOB_ID')}: {len(group)} of {size} tasks on {nodes} train {run}")
        if missing:
            report(
                f"warning: task {', '.join(missing)} did not appear in {output} within {MEETING_SECONDS:g} s; to train "
                "together, all tasks must call gala run with an --output folder that the nodes share"
            )
    return Group(names=group, is_leader=is_leader, file=file)


def _poll(seconds: float) -> Iterator[None]:
    deadline = time.monotonic() + seconds
    yield
    while time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        yield


def _create(file: Path) -> bool:
    try:
        file.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def _read(file: Path) -> str:
    try:
        os.close(os.open(file.parent, os.O_RDONLY))  # NFS revalidates a folder when it is opened
        return file.read_text(encoding="utf-8")
    except OSError:
        return ""


def _remove_old_steps(folder: Path) -> None:
    with contextlib.suppress(OSError):
        for step in folder.iterdir():
            if time.time() - step.stat().st_mtime > KEEP_SECONDS:
                shutil.rmtree(step)
