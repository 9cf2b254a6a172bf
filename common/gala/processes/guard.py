"""Executes a command that gets SIGTERM when the launcher dies: `guard.py LAUNCHER_PID COMMAND...`.

A launcher killed with SIGKILL cannot stop its workers, and Ctrl-C does not reach them because they run in separate
process groups. PR_SET_PDEATHSIG closes this gap; it survives exec and has no run-time cost. It is set here rather than
in a `preexec_fn`, which would run Python between fork and exec in a multi-threaded process. The signal is SIGTERM so
that the worker writes a checkpoint before it exits.

SIGHUP is ignored. When the launcher's death orphans a stopped worker's process group, the kernel sends SIGHUP and
SIGCONT; the worker should then exit through SIGTERM, with a checkpoint.

This script uses only the standard library and runs with `-I -S`. It adds about 15 ms to a worker's start.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36


def exit_with_parent(launcher: int) -> None:
    """Arrange for SIGTERM when the parent dies, and exit now unless the parent is `launcher`."""
    if sys.platform == "linux":
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    if os.getppid() != launcher:  # the launcher died before prctl took effect
        sys.exit(128 + signal.SIGTERM)


def adopt_orphans() -> None:
    """Become the parent of orphaned descendants, as PID 1 is."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


if __name__ == "__main__":
    exit_with_parent(int(sys.argv[1]))
    os.execvp(sys.argv[2], sys.argv[2:])
