"""The processes that send a run to its experiment trackers (`python -m gala_worker.tracking`), one for each tracker."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from gala.errors import UsageError, require_extra
from gala.spec import RunSpec
from gala.spec.hooks import Mlflow, Tracking
from gala.support.safe_json import json_object, text

COMMAND: Final = (sys.executable, "-P", "-m", "gala_worker.tracking")
TITLES: Final = {"mlflow": "MLflow", "wandb": "Weights & Biases"}
LOG_FILE: Final = "tracking.log"
RESULT_SECONDS: Final = 120.0
"""Time allowed for the last records and the final model. A tracker that refuses connections takes none of it."""
STOP_SECONDS: Final = 10.0
"""Time allowed for the last records of a run or a learner that is stopped."""
RESTART_SECONDS: Final = 30.0


def find_mlflow_uri(section: Mlflow) -> str:
    """Return the tracking URI. Raises: UsageError without one, where MLflow would write into the working directory."""
    if uri := section.uri or os.environ.get("MLFLOW_TRACKING_URI"):
        return uri
    raise UsageError("spec.tracking.mlflow.uri: must be set, unless MLFLOW_TRACKING_URI is; write http://HOST:PORT")


def check_trackers(spec: RunSpec) -> None:
    """Raise UsageError if this machine lacks a tracker's client or address. No tracker is contacted."""
    if spec.tracking is None:
        return
    if spec.code is None or not (spec.code.requirements or spec.code.requirements_file):  # they may have the client
        require_extra(",".join(spec.tracking.trackers), "spec.tracking")
    if spec.tracking.mlflow is not None:
        find_mlflow_uri(spec.tracking.mlflow)


class Trackers:
    """Runs the processes of a run's trackers from its creation until `close`, and restarts one that crashes."""

    def __init__(
        self,
        tracking: Tracking | None,
        arguments: Sequence[str | Path],
        *,
        on_message: Callable[[str, bool], None],
        environment: Mapping[str, str] | None = None,
        log: Path | None = None,
    ) -> None:
        """Start the processes; none without `tracking`.

        Args:
            arguments: the run's folder, and the program's options.
            on_message: called on other threads with a line for the user, and whether it reports a problem.
            environment: additional environment variables.
            log: the file for the clients' output. Default: this process's standard error.
        """
        self._arguments, self._on_message, self._log = arguments, on_message, log
        self._environment = {**os.environ, **(environment or {})}
        self._ending, self._lock = threading.Event(), threading.Lock()
        self._is_closed = False
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._unsent = set(tracking.trackers if tracking else ())
        self._threads = [
            threading.Thread(target=self._supervise, args=(name,), name=name, daemon=True) for name in self._unsent
        ]
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        """Tell the processes to send what is left and exit. Returns at once."""
        with self._lock:
            self._ending.set()
            for process in self._processes.values():
                _send_end(process)

    def close(self, seconds: float, give_up: Callable[[], bool] = lambda: False) -> list[str]:
        """End the processes, and kill those that take longer. Return the trackers that lack a part of the run, once."""
        self.end()
        deadline = time.monotonic() + seconds
        for thread in self._threads:
            while thread.is_alive() and time.monotonic() < deadline and not give_up():
                thread.join(0.1)
        with self._lock:
            self._is_closed = True
            for process in self._processes.values():
                _kill(process)
        for thread in self._threads:
            thread.join(1.0)
        unsent, self._unsent = self._unsent, set()
        return sorted(unsent)

    def _supervise(self, tracker: str) -> None:
        while True:
            was_ending = self._ending.is_set()
            try:
                code = self._run_process(tracker)
            except OSError as error:
                self._on_message(f"the process for {TITLES[tracker]} cannot run: {error.strerror}", True)
                code = -1
            if code == 0:
                self._unsent.discard(tracker)
            if code in (0, UsageError.exit_code) or was_ending or (code > 0 and self._ending.is_set()):
                return
            self._ending.wait(RESTART_SECONDS)

    def _run_process(self, tracker: str) -> int:
        with self._lock, self._log.open("ab") if self._log else contextlib.nullcontext() as log:
            if self._is_closed:
                return -signal.SIGKILL
            # In a session of its own, so that it outlives a Ctrl-C, and a kill also reaches the client's children.
            process = self._processes[tracker] = subprocess.Popen(
                [*COMMAND, tracker, *self._arguments, "--follow"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=self._environment,
                bufsize=0,
                start_new_session=True,
            )
            if self._ending.is_set():
                _send_end(process)
        assert process.stdout is not None
        for message in filter(None, map(json_object, process.stdout)):
            self._on_message(text(message, "text"), message.get("isProblem") is True)
        code = process.wait()
        with self._lock, self._processes.pop(tracker):  # closes its pipes
            return code


def _send_end(process: subprocess.Popen[bytes]) -> None:
    """Write a line. Closing the pipe would not do, since forked simulators hold copies of it."""
    assert process.stdin is not None
    with contextlib.suppress(OSError):
        process.stdin.write(b"\n")


def _kill(process: subprocess.Popen[bytes]) -> None:
    if process.returncode is None:
        with contextlib.suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)
