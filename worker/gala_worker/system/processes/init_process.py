"""The duties of a container's first process, which the kernel makes the parent of all orphans."""

from __future__ import annotations

import os
import signal
import sys
from typing import Final

from gala.processes.guarded import describe_signal_exit

_FORWARDED: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


def fork_from_init() -> None:
    """If this is PID 1, return in a child process. The parent forwards signals, reaps orphans, and exits as it does.

    A learner cannot reap them itself: it would also take the exit codes that a simulator's `subprocess` waits for.
    """
    if os.getpid() != 1:
        return
    signal.pthread_sigmask(signal.SIG_BLOCK, _FORWARDED)
    if child := os.fork():
        for number in _FORWARDED:
            signal.signal(number, lambda number, frame: os.kill(child, number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _FORWARDED)
    while child:
        pid, status = os.wait()
        if pid == child:
            signal.pthread_sigmask(signal.SIG_BLOCK, _FORWARDED)
            code = os.waitstatus_to_exitcode(status)
            if code < 0 and -code not in (signal.SIGKILL, signal.SIGABRT):  # Kubernetes or the log has their cause
                print(f"the worker {describe_signal_exit(code)}", file=sys.stderr, flush=True)  # noqa: T201
            os._exit(code if code >= 0 else 128 - code)
