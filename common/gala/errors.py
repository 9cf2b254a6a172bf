"""GALA's exception hierarchy, and helpers that format errors for users.

    GalaError                   exit code 1
    ├── SpecError               2   a galarun.yaml (or an override) with problems; lists all of them
    ├── UsageError              2   an impossible request on the command line: a name already taken, an unknown run
    │   ├── FinishedError       2   the run to resume has nothing left to do
    │   ├── NotFoundError       2   the cluster has no such object
    │   ├── ForbiddenError      2   the cluster denies a request to this user
    │   └── LoginError          2   the cluster credentials are missing or expired
    ├── SimulatorError          2   an unknown or unsupported environment
    ├── RunError                1   a run that cannot start, or did not reach its end
    │   ├── HostsLostError      1   a Slurm job has lost hosts that its run needs
    │   └── SupersededError     1   a newer process has taken over this one's rank or stored run
    ├── TimedOutError         124   --timeout has expired; the operation continues
    ├── ClusterError            1   an unexpected response from a cluster
    │   └── UnreachableError    1   a cluster is unreachable or overloaded; a retry may help
    ├── CheckpointError         1   a checkpoint that is truncated, unreadable or of another model
    └── GossipError             1
        ├── RefusedError        1   a neighbour refused the handshake, with its reason
        ├── PeerTimeoutError    1   a neighbour did not respond in time
        └── MessageError        1   a malformed or malicious message
            └── NotFiniteError  1   a message that contains NaN or infinity

`str(error)` is shown to the user without a traceback, and the command exits with `error.exit_code`. Exit code 2 means a
user error that a retry will not fix, 124 a timeout, and 1 anything else. Exceptions of other libraries are translated
at the boundary, with `raise ... from`.
"""

from __future__ import annotations

import contextlib
import enum
import os
import sys
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Final

MAX_SHOWN_VALUE: Final = 80
"""Maximum characters of a user's value that a message quotes."""
_NON_USER_PACKAGES: Final = sys.stdlib_module_names | {"__main__", "gala", "gala_worker", "gala_operator"}
"""Top-level packages that contain no user code."""
FAILED_CONNECTION: Final = "after a failed connection"
"""The start of the note on a simulator's exception that a late or lost server may have caused."""
ONE_PER_PROCESS: Final = "if a process can hold only one such simulator, set spec.environment.processes"
"""The start of the note on the exception of a simulator that shares its process, and fails at its start."""
NEW_RUN: Final = "start a new run with"
"""The start of the remedy for a failure that a resume would repeat."""
DEBUG_REMEDY: Final = "to stop there, use gala run --debug or gala.train(debug=True)"


class _Missing(enum.Enum):
    """A sentinel type, because None is a value that a user can write. An enum, because its members survive pickling."""

    MISSING = "MISSING"


MISSING: Final = _Missing.MISSING
"""The value of a problem about an absent field. The message then has no "got ..."."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Problem:
    """One validation error in a document.

    `str(problem)` reads `spec.learners: must be at least 1, got -3; set the number of actor-learners of the ring`.
    """

    path: str
    """The field, such as `spec.worker.env[0].name`; the file name for a problem of the whole document."""
    value: object = MISSING
    """The offending value, or MISSING."""
    message: str
    """The violated constraint, with its bound: `must be at least 1`."""
    remedy: str = ""
    """The suggested fix; may be empty if the message implies it."""

    def __str__(self) -> str:
        got = "" if self.value is MISSING else f", got {_quote_value(self.value)}"
        remedy = f"; {self.remedy}" if self.remedy else ""
        return f"{self.path}: {self.message}{got}{remedy}"


class GalaError(Exception):
    """Base class of GALA's expected errors. Any other exception is a bug."""

    exit_code: ClassVar[int] = 1


class SpecError(GalaError):
    """A document is invalid. `problems` holds all errors, and `str()` has one line for each."""

    exit_code: ClassVar[int] = 2

    def __init__(self, problems: Sequence[Problem]) -> None:
        self.problems: tuple[Problem, ...] = tuple(problems)
        super().__init__("\n".join(str(problem) for problem in self.problems))

    def __reduce__(self) -> tuple[type[SpecError], tuple[tuple[Problem, ...]]]:
        return type(self), (self.problems,)


class UsageError(GalaError):
    """The command line makes an impossible request: a name already taken, a run that does not exist."""

    exit_code: ClassVar[int] = 2


class FinishedError(UsageError):
    """The run that was to be resumed has nothing left to do."""


class NotFoundError(UsageError):
    """The cluster has no such object."""


class ForbiddenError(UsageError):
    """The user lacks a permission, or an admission controller has refused the request."""


class LoginError(UsageError):
    """The cluster credentials are missing or expired. Every request fails until the user logs in."""


class SimulatorError(GalaError):
    """An environment has an unknown id or ROM or unsupported spaces, or a custom network cannot be built."""

    exit_code: ClassVar[int] = 2


class RunError(GalaError):
    """A run cannot start, or ended without having reached its total steps."""


class HostsLostError(RunError):
    """A run cannot train without hosts that its Slurm job has lost. It can in the requeued job."""


class SupersededError(RunError):
    """A newer process has taken over this one's rank or stored run. This one must exit, and save nothing more."""


class TimedOutError(GalaError):
    """--timeout has expired while the awaited operation continues. The exit code is that of timeout(1)."""

    exit_code: ClassVar[int] = 124


class ClusterError(GalaError):
    """A cluster, or a pod in it, sent an unexpected response."""


class UnreachableError(ClusterError):
    """A cluster is unreachable or overloaded; a retry may help."""


class CheckpointError(GalaError):
    """A checkpoint is truncated, belongs to another model, or cannot be read."""


class GossipError(GalaError):
    """Communication with a neighbour failed. This is never fatal to a learner."""


class RefusedError(GossipError):
    """A neighbour refused the handshake. `reason` is its explanation."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(reason)


class PeerTimeoutError(GossipError):
    """A neighbour did not respond in time; a retry may succeed."""


class MessageError(GossipError):
    """A message is malformed or malicious. It is dropped and counted."""


class NotFiniteError(MessageError):
    """A message contains NaN or infinity."""


@contextlib.contextmanager
def translate_read_errors(path: Path) -> Iterator[None]:
    """Turn an OSError while reading below `path` (no permission, a name too long) into a UsageError.

    From Python 3.14 on, pathlib reports every such error as a missing file, so the path is first checked with os.stat.
    """
    try:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, ValueError):
            os.stat(f"{path}/.")  # noqa: PTH116 pathlib drops the dot, which tests the permission to enter a folder
        yield
    except OSError as error:
        raise UsageError(f"{path}: cannot be read: {error.strerror or error}") from error


def summarise_error(error: GalaError) -> str:
    """Return the error's first line, with the number of further problems."""
    first, *more = str(error).splitlines() or [type(error).__name__]
    return first + (f" (and {len(more)} more problems)" if more else "")


def describe_io_error(who: str, error: OSError) -> str:
    """Return the message for a fatal I/O error in the program named `who`."""
    return f"{who} cannot continue: {f'{error.filename}: ' if error.filename else ''}{error.strerror or error}"


def _quote_value(value: object) -> str:
    text = repr(value)
    return text if len(text) <= MAX_SHOWN_VALUE else text[: MAX_SHOWN_VALUE - 3] + "..."


def describe_installation(extra: str) -> str:
    """Return the instruction for installing an extra. It names a path or a URL, because GALA is not on PyPI."""
    from gala.support.installation import build_install_command  # importlib.metadata is slow to import

    if command := build_install_command(extra):
        return f"install it with: {command}"
    return f"install it with: pip install 'PATH[{extra}]', where PATH is GALA's source folder or wheel"


def require_extra(extra: str, command: str, *, with_atari: bool = True) -> None:
    """Raise UsageError if an extra that `command` needs is not installed. Several extras are separated by commas."""
    from gala.support.installation import find_missing_modules

    found = {
        name: [it for it in find_missing_modules(name) if with_atari or it != "ale_py"] for name in extra.split(",")
    }
    missing = {name: modules for name, modules in found.items() if modules}
    if missing:
        extras, module = ",".join(missing), next(iter(missing.values()))[0]
        raise UsageError(
            f"{command} needs the [{extras}] extra (no module named {module}); {describe_installation(extras)}"
        )


def require_training(command: str) -> None:
    """Raise UsageError if `command` cannot train on this machine: it runs Windows, or lacks the `worker` extra."""
    if sys.platform == "win32":  # the launcher needs process groups, SIGTERM and SO_REUSEPORT
        raise UsageError(
            f"{command} does not work on Windows; run it in WSL 2 or a Linux container, or train in a cluster with "
            "gala submit"
        )
    require_extra("worker", command)


def describe_exception(error: BaseException) -> str:
    """Describe an exception in one line, with the innermost location in user code, or else the innermost of all.

    When a library raises, such as torch for a wrong shape, it is the user's calling line that has to change.
    """
    locations = [
        (f"{frame.f_code.co_filename}:{line}", str(frame.f_globals.get("__name__")).partition(".")[0])
        for frame, line in traceback.walk_tb(error.__traceback__)
    ]
    in_user_code = [
        location
        for location, package in locations
        if package not in _NON_USER_PACKAGES and "site-packages" not in location
    ]
    last = (in_user_code or [location for location, _ in locations])[-1:]
    location = f" ({last[0]})" if last else ""
    text = f"{type(error).__name__}: {' '.join(_read_message(error).split())[:300]}{location}"
    notes = [str(each) for each in getattr(error, "__notes__", ()) if str(each) not in text]
    if blames := [each for each in notes if each.startswith(f"{FAILED_CONNECTION} to ")]:
        return f"{text}, {blames[-1]}"
    return "; ".join([text, *(each for each in notes if each.startswith(ONE_PER_PROCESS))])


def _read_message(error: BaseException) -> str:
    """Return an exception's text. Those of argparse and of a debugger have none, and get one here."""
    if type(error).__name__ == "BdbQuit":
        return f"a debugger has no terminal in this process; {DEBUG_REMEDY}"
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) == ("argparse", "error"):
            return f"argparse: {frame.f_locals.get('message')}; parse_args() gets no arguments here, so give defaults"
    return str(error)
