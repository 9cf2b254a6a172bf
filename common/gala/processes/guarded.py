"""A subprocess that runs in a separate process group, is stopped by signals, and does not outlive its parent.

It does not get a separate session. Linux (`sched_autogroup`) divides CPU time among sessions first, and does so poorly
when there are more sessions than cores: in measurements, half as many messages were mixed.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Final

from gala.processes import descendants

GUARD: Final = Path(__file__).with_name("guard.py")
ENV_MARK: Final = "GALA_PROCESS_MARK"
"""A random value that a worker's descendants inherit, and by which they are found once it has exited."""
CONTAINMENT: Final = "with spec.environment.processes, a simulator that fails is restarted alone"
LOG_TAIL: Final = 16_384
"""The number of bytes at the end of a log that `last_line` searches."""


class GuardedProcess(ABC):
    """A running or exited subprocess. A restart creates a new instance. Subclasses decide where its output goes.

    Must be created by the launcher's main thread: the kernel ties PR_SET_PDEATHSIG to the thread that forked.
    """

    _has_exited = False
    _mark = ""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        stdin: IO[bytes] | int,
        stdout: IO[bytes] | int,
        stderr: IO[bytes] | int,
        cwd: Path | str | None = None,
    ) -> None:
        """Start `command`, with `environment` added to this process's. The other arguments are those of `Popen`."""
        if ENV_MARK in os.environ:  # a worker's tracker gets SIGTERM instead, and time to send its last records
            environment = {ENV_MARK: "", **environment}
        self._process: Any = subprocess.Popen(
            [sys.executable, "-I", "-S", str(GUARD), str(os.getpid()), *command],
            env=complete_environment(environment),
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            process_group=0,  # Ctrl-C in a terminal is for the launcher
            cwd=cwd,
        )

    @property
    def pid(self) -> int:
        """The worker's process id, which is also the id of its process group."""
        return int(self._process.pid)

    def exit_code(self) -> int | None:
        """Return the exit code, which is negative after a signal as in `subprocess`, or None if it is running."""
        code = self._process.poll()
        return None if code is None else self._on_exit(code)

    def terminate(self) -> None:
        """Send SIGTERM, which makes a worker write a checkpoint, notify its peers and exit."""
        if self._process.poll() is None:
            self._process.terminate()

    def kill(self) -> None:
        """Send SIGKILL to the whole process group. This also ends a process that is stopped by SIGSTOP."""
        if self._process.poll() is None:
            kill_group(self._process.pid)

    def wait(self) -> int:
        return self._on_exit(self._process.wait())

    def _add_mark(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Return the variables for a process whose descendants must end with it even if they leave its group."""
        self._mark = secrets.token_hex(8)
        return {**environment, ENV_MARK: self._mark}

    def _on_exit(self, code: int) -> int:
        # Simulator subprocesses may hang and would then outlive a killed worker.
        if not self._has_exited:
            self._has_exited = True
            kill_group(self._process.pid)
            if self._mark:
                descendants.send_signal(descendants.list_marked(ENV_MARK, self._mark))
        return code

    def last_line(self, beginning: str = "") -> str:
        """Return this process's last log line that starts with `beginning`; empty if there is none or no log."""
        lines = (line.strip() for line in reversed(self.log_tail().split("\n")))
        return next((line for line in lines if line and line.startswith(beginning)), "")

    def last_lines(self) -> list[str]:
        """Return the complete lines near the end of this process's log."""
        return self.log_tail().split("\n")[:-1]

    @abstractmethod
    def log_tail(self) -> str:
        """Return the last `LOG_TAIL` bytes of this process's log."""


def complete_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return all variables of a subprocess that is given `environment`."""
    # Unbuffered, or an environment's output could follow the error message, which must be the last line.
    return {"PYTHONUNBUFFERED": "1", **os.environ, **environment}


def set_variables(changes: Mapping[str, str | None]) -> dict[str, str | None]:
    """Set this process's environment variables, remove those that are None, and return the changes that undo it."""
    before = {name: os.environ.pop(name, None) for name in changes}
    os.environ.update({name: value for name, value in changes.items() if value is not None})
    return before


def describe_signal_exit(code: int) -> str:
    """Describe an exit caused by a signal. SIGKILL often comes from the kernel's out-of-memory killer."""
    if -code in (signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE, signal.SIGABRT):
        return f"was killed by signal {-code} ({signal.Signals(-code).name}; {CONTAINMENT})"
    return f"was killed by signal {-code}" + (" (was there enough memory?)" if code == -signal.SIGKILL else "")


def kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses a group that has only zombies
        os.killpg(pid, signal.SIGKILL)
