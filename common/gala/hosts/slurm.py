"""The meeting of the tasks of one `srun`, through a private folder in the run's, which is all that they must share.

    runs/<name>/.slurm-<uid>/<step>/
        task-<task>.<n>   a hash of the document and the folder in a task's n-th `gala run`; later also its group
        run-<hash>.<n>    created by the leader; later its addresses and token, and then "ended"

Tasks with the same hash train together, and the first of them leads. Any other task trains alone, as in a sweep over
`$SLURM_PROCID`. It is not waited for once its file is seen in a neighbouring run, or in the home folder, which has a
copy. Every step has new folders, so no earlier job can mislead it.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from gala import names, spec
from gala.errors import RunError, UsageError
from gala.hosts import requeue
from gala.support import atomic

MEETING_SECONDS: Final = 60.0
"""The wait for tasks that have not appeared. NFS may hide a new file for this long."""
INVITATION_SECONDS: Final = 3600.0
"""The wait for a leader that installs requirements, restores the run and checks the environment."""
KEEP_SECONDS: Final = 30 * 24 * 3600.0
POLL_SECONDS: Final = 0.2
_ENDED: Final = "ended"
_ALONE: Final = "alone"


@dataclass(frozen=True, kw_only=True, slots=True)
class Group:
    """The tasks of a step that train one run."""

    names: list[str]
    """Their `describe_task`."""
    is_leader: bool
    file: Path
    own_file: Path
    """This task's. A leader removes it with the folder of a run that cannot start."""

    def invite(self, addresses: list[str], token: str) -> None:
        """Tell the other tasks where the leader is."""
        atomic.replace(self.file, "\n".join([token, *addresses]).encode(), private=True)

    def close(self) -> None:
        """Withdraw the token, and release the tasks that still wait for it."""
        with contextlib.suppress(OSError):
            atomic.replace(self.file, _ENDED.encode())

    def wait_for_invitation(self, is_live: Callable[[], bool] = lambda: True) -> tuple[list[str], str] | None:
        """Return the leader's addresses and the token; None if the leader has ended.

        Raises: RunError if it takes too long, or if `is_live` says that the run has no launcher.
        """
        has_begun = time.monotonic() + 2 * MEETING_SECONDS  # the leader may wait for other tasks first
        for _ in _poll(INVITATION_SECONDS):
            if content := _read(self.file):
                token, *addresses = content.split()
                return (addresses, token) if addresses else None
            with contextlib.suppress(OSError):
                if not self.own_file.exists():
                    return None
            if time.monotonic() > has_begun and not is_live():
                raise RunError(f"{self.names[0]} has ended before it had started the run; see its output")
        raise RunError(f"{self.names[0]} has not started the run within {INVITATION_SECONDS:,.0f} s; see its output")


def describe_task() -> str:
    """Return this task's name for messages, such as `node3 (task 3)`."""
    return f"{os.environ.get('SLURMD_NODENAME')} (task {os.environ.get('SLURM_PROCID')})"


def name_for_job(data: Mapping[str, Any], output: Path) -> spec.GalaRun | None:
    """Return a document that has `generateName`, with the name that all tasks of the job get, also after a requeue.

    A task that repeats its command gets the next name. One learner cannot be shared, so each task then gets its own.
    None outside Slurm, or if `output` is not writable.
    """
    own, size = find_task()
    tasks = (own, size) if spec.parse(data).spec.learners == 1 else size
    with contextlib.suppress(OSError):
        for number in itertools.count() if requeue.find_job() else ():
            seed = ascii((os.environ.get("SLURM_CLUSTER_NAME"), requeue.find_job(), tasks, number, str(output), data))
            run = spec.parse(spec.with_generated_name(data, seed))
            with contextlib.suppress(FileExistsError):
                take_name(output / run.metadata.name)
                return run
    return None


def take_name(run_dir: Path) -> None:
    """Keep a generated name from this task's later commands. Raises: FileExistsError if it has taken it; OSError."""
    (run_dir / f"{names.SLURM_PREFIX}named-{requeue.count_restarts()}.{find_task()[0]}").mkdir(parents=True)


def find_task(report: Callable[[str], None] = lambda line: None) -> tuple[int, int]:
    """Return this task's number, and how many tasks of its step may run the same command."""
    size, own = (os.environ.get(name, "") for name in ("SLURM_STEP_NUM_TASKS", "SLURM_PROCID"))
    if not (size.isdecimal() and own.isdecimal() and int(own) < int(size) > 1):
        return 0, 1
    # A command in a batch script, or in the shell of `srun --pty`, runs once. Jobs and steps inherit the variables of
    # the step that they are started from, so only the task's own process shows which it is.
    task = Path("/proc", os.environ.get("SLURM_TASK_PID", "0"))
    with contextlib.suppress(OSError):
        if b"/slurm_script\0" in (task / "cmdline").read_bytes():
            return 0, 1
        may_be_shell = "SLURM_PTY_PORT" in os.environ and task.name != str(os.getpid())
        if may_be_shell and (task / "fd/0").readlink().parent == Path("/dev/pts"):
            report(
                f"warning: a shell of srun --pty is one of its {size} tasks; to use all, run: srun --overlap gala run"
            )
            return 0, 1
    return int(own), int(size)


def meet(run_dir: Path, document: str, report: Callable[[str], None]) -> Group | None:
    """Return the tasks that train this run together; None if this process is on its own.

    Raises: UsageError if the output folder is not writable.
    """
    own, size = map(str, find_task(report))
    if size == "1":
        return None
    # srun's port tells equal job ids apart, as of two clusters, but it has one for each part of a heterogeneous job.
    origin = "CLUSTER_NAME" if "SLURM_HET_SIZE" in os.environ else "SRUN_COMM_PORT"
    job, *rest_of_step = (os.environ.get(f"SLURM_{name}", "0") for name in ("JOB_ID", "STEP_ID", origin))
    step = ".".join([job, str(requeue.count_restarts()), *rest_of_step])
    within = Path(f"{names.SLURM_PREFIX}{os.getuid()}", step)
    home = Path(os.path.expanduser("~/.cache/gala/slurm"), step)  # noqa: PTH111 - never raises
    folder, key = run_dir / within, hashlib.sha256(ascii((str(run_dir), document)).encode()).hexdigest()[:16]

    def list_folders() -> list[Path]:
        return [home, *run_dir.parent.glob(f"*/{within}")]

    try:
        number, last_group = _recall_last_meeting(list_folders(), own)
        everyone = [*map(str, range(int(size)))]
        awaited = last_group or everyone  # after the first command, the tasks of a sweep are no longer in step
        own_file, announcement = folder / f"task-{own}.{number}", f"{key} {describe_task()}"
        _announce(own_file, announcement)
        with contextlib.suppress(OSError):
            _announce(home / own_file.name, announcement)
        for _ in _poll(MEETING_SECONDS):
            if not own_file.exists():  # another task may have moved the last run's folder away
                _announce(own_file, announcement)
            found = {task: _read_task(folder, task, number) for task in everyone} | {own: (key, describe_task())}
            missing = [task for task in awaited if not found[task][0]]
            for other in list_folders() if missing else ():
                missing = [task for task in missing if _read_task(other, task, number)[0] in ("", key)]
            if not missing:
                break
        members = [task for task in everyone if found[task][0] == key]
        group, file = [found[task][1] for task in members], folder / f"run-{key}.{number}"
        for place in (folder, home):
            with contextlib.suppress(OSError):  # a folder that the leader has removed stays removed
                atomic.replace(place / own_file.name, f"{announcement}\n{' '.join(members)}".encode())
        is_leader = group[0] == describe_task() and _create(file)  # a late first task finds that another leads
        if is_leader and len(group) == 1:
            atomic.replace(file, _ALONE.encode())
    except OSError as error:
        raise UsageError(f"cannot write to {folder}: {error.strerror}; choose another folder with --output") from error
    if is_leader:
        nodes = os.environ.get("SLURM_STEP_NODELIST")
        rest = "; the others train apart, with another name, spec or --output" * (len(group + missing) < int(size))
        report(f"Slurm job {job} on {nodes}: {run_dir.name} gets {len(group)} of its {size} tasks{rest}")
        if missing:
            report(
                f"warning: task {', '.join(missing)} did not appear in {run_dir.parent} within {MEETING_SECONDS:g} s; "
                "to train together, all tasks must call gala run with an --output folder that the nodes share"
            )
    return None if _read(file) == _ALONE else Group(names=group, is_leader=is_leader, file=file, own_file=own_file)


def _recall_last_meeting(folders: list[Path], task: str) -> tuple[int, list[str]]:
    """Return the number of the task's earlier commands, and the tasks that were in its last group."""
    earlier: dict[int, Path] = {}
    for folder in folders:
        with contextlib.suppress(OSError):
            earlier |= {int(file.suffix[1:]): file for file in folder.glob(f"task-{task}.*[0-9]")}
    group = _read(earlier[max(earlier)]).partition("\n")[2].split() if earlier else []
    return max(earlier, default=-1) + 1, group


def _announce(file: Path, text: str) -> None:
    """Write a task's file, and remove old steps. Raises: OSError."""
    steps = file.parent.parent
    steps.mkdir(mode=0o700, parents=True, exist_ok=True)
    steps.chmod(0o700)  # fails for another user's folder
    file.parent.mkdir(exist_ok=True)
    atomic.replace(file, text.encode())
    with contextlib.suppress(OSError):
        for step in steps.iterdir():
            if time.time() - step.stat().st_mtime > KEEP_SECONDS:
                shutil.rmtree(step)


def _read_task(folder: Path, task: str, number: int) -> tuple[str, str]:
    """Return a task's hash and name; empty if it has not written this file."""
    key, _, name = _read(folder / f"task-{task}.{number}").partition("\n")[0].partition(" ")
    return key, name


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
