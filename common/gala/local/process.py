"""The subprocesses of `gala run`, which log to files, and the removal of those that a killed launcher has left."""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from gala.local.forks import ForkServer
from gala.pickled.code_file import ENV_CODE_DIRECTORY
from gala.processes.guarded import LOG_TAIL, GuardedProcess, kill_group

POLL_SECONDS: Final = 0.02
"""The polling interval for a process that is not a child. A pidfd would avoid polling, but conda's Python lacks it."""


class WorkerProcess(GuardedProcess):
    """A subprocess that logs to a file."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
        *,
        stdin: Path | None = None,
        stdout: Path | None = None,
        fork_server: ForkServer | None = None,
        is_launcher: bool = False,
    ) -> None:
        """Start `command`. By default it has no input, and both of its output streams go to `log`.

        A `fork_server` starts it if it can. It takes no `stdin` or `stdout`. Its descendants are killed once it has
        exited, unless it `is_launcher`, whose workers then write their checkpoints.
        """
        log.parent.mkdir(parents=True, exist_ok=True)
        self._log, environment = log, environment if is_launcher else self._add_mark(environment)
        with contextlib.ExitStack() as files:
            output = files.enter_context(log.open("ab"))
            self._log_start = output.tell()
            cwd = choose_directory(environment, log.parent)
            if fork_server is not None and (fork := fork_server.fork(command, environment, output, cwd)):
                self._process = fork
                return
            super().__init__(
                command,
                environment,
                stdin=subprocess.DEVNULL if stdin is None else files.enter_context(stdin.open("rb")),
                stdout=output if stdout is None else files.enter_context(stdout.open("wb")),
                stderr=output,
                cwd=cwd,
            )

    def log_tail(self) -> str:
        try:
            with self._log.open("rb") as log:
                end = log.seek(0, os.SEEK_END)
                log.seek(max(self._log_start, end - LOG_TAIL))
                return log.read().decode(errors="replace")
        except OSError:
            return ""


def kill_orphans(pids: Sequence[int], marker: Mapping[str, str], grace_seconds: float) -> None:
    """Make sure that no process in `pids` is still running as a worker of a killed launcher.

    Such a worker received SIGTERM when its launcher died, so it gets `grace_seconds` to write a checkpoint, unless it
    is stopped by a signal. Pids are reused, so a process counts only if its environment contains `marker`.
    """
    import psutil

    def wait_for_exit(process: psutil.Process, deadline: float) -> bool:
        with contextlib.suppress(psutil.NoSuchProcess):
            while process.status() != psutil.STATUS_ZOMBIE:  # its new parent may never reap it
                if time.monotonic() >= deadline:
                    return False
                time.sleep(POLL_SECONDS)
        return True

    deadline = time.monotonic() + grace_seconds
    for pid in pids:
        with contextlib.suppress(psutil.Error, OSError):
            process = psutil.Process(pid)
            is_stopped = process.status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
            if marker.items() <= process.environ().items() and (is_stopped or not wait_for_exit(process, deadline)):
                kill_group(pid)
                wait_for_exit(process, time.monotonic() + 10.0)


def choose_directory(environment: Mapping[str, str], fallback: Path) -> Path | str | None:
    """Return a subprocess's working directory, or None for this process's."""
    if folder := environment.get(ENV_CODE_DIRECTORY):  # the run's code finds its data files as in a pod
        return folder
    try:
        Path.cwd()
    except FileNotFoundError:  # removed since this process started, and torch cannot start without one
        return fallback
    return None
