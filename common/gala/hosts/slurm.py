"""The meeting of the tasks of one `srun`, through a private folder beside the run folders.

    runs/.slurm-<uid>/<step>/task-<task>.<n>   a hash of the document and the folder in a task's n-th `gala run`
                             run-<hash>.<n>    created by the leader; later its addresses and token, and then "ended"

Tasks with the same hash train together, and the first of them leads. Any other task trains alone, as in a sweep over
`$SLURM_PROCID`. The hashes are also written to the home folder, so that a task with another output folder is not waited
for. Every step has new folders, so no earlier job can mislead it.
"""

from __future__ import annotations

import contextlib
import hashlib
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
_ALONE: Final = "alone"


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
                return (addresses, token) if addresses else None
        raise RunError(f"{self.names[0]} has not started the run within {INVITATION_SECONDS:,.0f} s; see its output")


def describe_task() -> str:
    """Return this task's name for messages, such as `node3 (task 3)`."""
    return f"{os.environ.get('SLURMD_NODENAME')} (task {os.environ.get('SLURM_PROCID')})"


def find_requeued_job() -> str | None:
    """Return the id of this job, if Slurm has started it before."""
    return os.environ.get("SLURM_JOB_ID") if os.environ.get("SLURM_RESTART_COUNT", "0") != "0" else None


def meet(run_dir: Path, document: str, report: Callable[[str], None]) -> Group | None:
    """Return the tasks that train this run together; None if this process is on its own.

    Raises: UsageError if the output folder is not writable.
    """
    # A batch script has SLURM_NTASKS too, but runs once. So does a command in the shell of `srun --pty`.
    size, own = (os.environ.get(name, "") for name in ("SLURM_STEP_NUM_TASKS", "SLURM_PROCID"))
    if not (size.isdecimal() and own.isdecimal() and int(own) < int(size) > 1) or "SLURM_PTY_PORT" in os.environ:
        return None
    step = ".".join(os.environ.get(name, "0") for name in _STEP_VARIABLES)
    folder = run_dir.parent / f".slurm-{os.getuid()}" / step
    home = Path(os.path.expanduser("~/.cache/gala/slurm"), step)  # noqa: PTH111 - never raises
    key = hashlib.sha256(ascii((str(run_dir), document)).encode()).hexdigest()[:16]
    try:
        number, home_number = _announce(folder, own, key), 0
        with contextlib.suppress(OSError):
            home_number = _announce(home, own, key)
        # After the first command, only the last group is waited for: the tasks of a sweep are no longer in step.
        last = (_read_tasks(folder, number - 1, size) if number else _read_tasks(home, home_number - 1, size))[0]
        awaited = [task for task in range(int(size)) if last[task] == last[int(own)]]
        for _ in _poll(MEETING_SECONDS):
            (keys, names), elsewhere = _read_tasks(folder, number, size), _read_tasks(home, home_number, size)[0]
            if not (missing := [str(task) for task in awaited if not keys[task] and elsewhere[task] in ("", key)]):
                break
        group, file = (
            [name for each, name in zip(keys, names, strict=True) if each == key],
            folder / f"run-{key}.{number}",
        )
        is_leader = group[0] == describe_task() and _create(file)  # a late first task finds that another leads
        if is_leader and len(group) == 1:
            atomic.replace(file, _ALONE.encode())
    except OSError as error:
        raise UsageError(f"cannot write to {folder}: {error.strerror}; choose another folder with --output") from error
    if is_leader:
        job, nodes = os.environ.get("SLURM_JOB_ID"), os.environ.get("SLURM_STEP_NODELIST")
        report(f"Slurm job {job} on {nodes}: {run_dir.name} gets {len(group)} of its {size} tasks")
        if missing:
            report(
                f"warning: task {', '.join(missing)} did not appear in {run_dir.parent} within {MEETING_SECONDS:g} s; "
                "to train together, all tasks must call gala run with an --output folder that the nodes share"
            )
    return None if _read(file) == _ALONE else Group(names=group, is_leader=is_leader, file=file)


def _announce(folder: Path, task: str, key: str) -> int:
    """Write the task's next file, and return its number. Raises: OSError."""
    folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder.parent.chmod(0o700)  # fails for another user's folder
    folder.mkdir(exist_ok=True)
    number = next(number for number in itertools.count() if _create(folder / f"task-{task}.{number}"))
    atomic.replace(folder / f"task-{task}.{number}", f"{key} {describe_task()}".encode())
    with contextlib.suppress(OSError):
        for step in folder.parent.iterdir():
            if time.time() - step.stat().st_mtime > KEEP_SECONDS:
                shutil.rmtree(step)
    return number


def _read_tasks(folder: Path, number: int, size: str) -> tuple[list[str], list[str]]:
    """Return each task's hash and name; empty for one that has not written this file."""
    tasks = [_read(folder / f"task-{task}.{number}").partition(" ") for task in range(int(size))]
    return [key for key, _, _ in tasks], [name for _, _, name in tasks]


def _poll(seconds: float) -> Iterator[None]:
    deadline = time.monotonic() + seconds
    yield
    while time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)  # a shared file system sends no notifications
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
