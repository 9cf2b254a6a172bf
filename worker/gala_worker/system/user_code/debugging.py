"""Breakpoints in a process without a terminal, and the state of one that is being debugged."""

import contextlib
import mmap
import os
import sys
from collections.abc import Iterator
from typing import Any, Final

from gala.errors import DEBUG_REMEDY
from gala.formats.notices import Kind
from gala_worker.system.notices import notify

MAX_LOCATION_BYTES: Final = 400

_is_active = _stands_for_ring = False
_last_location: mmap.mmap | None = None
"""Shared with the simulators' subprocesses, of which only the pool's have a channel for notices."""
_reported: set[str] = set()


def is_active() -> bool:
    """Return whether this process runs the learner of `gala run --debug`, which may pause for any time."""
    return _is_active


def stands_for_ring() -> bool:
    """Return whether that learner's document asks for several, so that it must make their kind of update."""
    return _stands_for_ring


@contextlib.contextmanager
def activate(*, for_ring: bool = False) -> Iterator[None]:
    """Make `is_active` true inside the context."""
    global _is_active, _stands_for_ring
    _is_active, _stands_for_ring = True, for_ring
    try:
        yield
    finally:
        _is_active = _stands_for_ring = False


def warn_of_shared_process(num_simulators: int) -> None:
    """Tell the user that simulators which would have a process each are in the debugged one."""
    notify(
        f"spec.environment: asks for a process for each simulator, but under the debugger all {num_simulators} share "
        "one; if the environment has global state, this run's results are wrong, so set spec.environment.simulators "
        "to 1",
        Kind.SHARED_PROCESS,
        source=__name__,
    )


def skip_breakpoints() -> None:
    """Turn `breakpoint()` and `pdb.set_trace()` into one warning for each line. Remote debuggers still work."""
    import pdb

    global _last_location
    shared = _last_location = _last_location or mmap.mmap(-1, MAX_LOCATION_BYTES)

    def skip(*arguments: Any, **options: Any) -> None:
        caller = sys._getframe(1)
        location = f"{caller.f_code.co_filename}:{caller.f_lineno}"
        shared[:] = os.fsencode(location)[-MAX_LOCATION_BYTES:].ljust(MAX_LOCATION_BYTES, b"\0")
        report_breakpoint()

    pdb.set_trace = skip


def report_breakpoint() -> None:
    """Warn of the last breakpoint that this process or a fork of it has skipped, unless that has been done."""
    location = "" if _last_location is None else os.fsdecode(_last_location[:].rstrip(b"\0"))
    if location and location not in _reported:
        _reported.add(location)
        notify(
            f"skipped the breakpoint at {location}, because this process has no terminal; {DEBUG_REMEDY}",
            Kind.BREAKPOINT_SKIPPED,
            source=__name__,
        )
