"""An `Evaluator` in a child process, so that a simulator's process-wide state, crash or hang cannot reach the caller.

    caller                                    child
    start()     -- _Setup -->                 make the evaluator
                <-- Schema | _Error --
    evaluate()  -- _Request -->               load the parameters and evaluate them
                <-- EvaluationProgress, Attempt, PlayedEpisode, FailedEpisode ... --
                <-- EvaluationResult | _Error --
    (any time)  <-- None --                   it waits for a simulator, within a timeout of its own
    close()     closes the connection         close the simulator and exit

The child is a new interpreter, unless the caller allows a fork, which saves the seconds that importing torch takes.
On Linux it is killed when the thread that started it ends.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

import torch
from torch import Tensor

from gala.errors import CheckpointError, GalaError
from gala.processes import descendants
from gala.spec import RunSpec
from gala_worker.environments.creation.readiness import allow_waiting
from gala_worker.evaluation.episodes import EvaluationInterrupted, EvaluationResult, Mode
from gala_worker.evaluation.evaluators import Evaluator, Player, make_standalone_evaluator
from gala_worker.evaluation.outcomes import (
    Attempt,
    EvaluationFailed,
    FailedEpisode,
    Outcome,
    PlayedEpisode,
    describe_error,
    require_score,
)
from gala_worker.evaluation.progress import EvaluationProgress, ProgressCallback, throttle
from gala_worker.evaluation.scheduler import Occasion, Scheduler
from gala_worker.evaluation.slots import find_start_seconds
from gala_worker.model.flat import Schema
from gala_worker.system.lifecycle import stop_signals
from gala_worker.system.lifecycle.slow_imports import exit_now
from gala_worker.system.user_code import user_program

if TYPE_CHECKING:
    import psutil

log = logging.getLogger(__name__)

HUNG_SECONDS: Final = 300.0
"""Time without a step after which the child counts as hung and is killed."""
CLOSE_SECONDS: Final = 25.0
"""Time for the child to close its simulator before it is killed."""
MAX_DEATHS: Final = 3
"""Deaths of the child in a row, with no episode finished between them, after which an evaluation is given up."""
POLL_SECONDS: Final = 0.1
PR_SET_PDEATHSIG: Final = 1

Parameters = Tensor | Mapping[str, Tensor]
"""A flat vector [N], or named tensors."""


class _Setup(NamedTuple):
    spec: RunSpec
    endless_steps: int | None
    device: torch.device | None
    threads: int
    module_path: list[str]
    is_beside_training: bool


class _Request(NamedTuple):
    parameters: Parameters
    mode: Mode
    seed: int
    earlier: list[Outcome]


class _Error(NamedTuple):
    message: str
    has_stepped: bool


class _ChildDied(EvaluationFailed):
    """The child has exited or was killed by a signal."""


class EvaluationHung(EvaluationFailed):
    """The child has made no progress within the timeout, and was killed."""


def can_fork() -> bool:
    """Return whether a process that only evaluates may fork. A learner, which has gRPC threads, calls from a thread."""
    is_main = threading.current_thread() is threading.main_thread()
    return sys.platform == "linux" and is_main and not torch.cuda.is_initialized()  # type: ignore[no-untyped-call]


class EvaluationProcess:
    """Evaluates parameters in a child process, which is started when it is needed. Used by one thread."""

    def __init__(
        self,
        spec: RunSpec,
        *,
        threads: int = 1,
        device: torch.device | None = None,
        endless_steps: int | None = None,
        fork: bool = False,
        directory: Path | None = None,
        has_timeout: bool = True,
        is_beside_training: bool = False,
    ) -> None:
        """Store the settings.

        Args:
            threads: compute threads of a custom trainer.
            device: the learner's device; see `make_standalone_evaluator`.
            endless_steps: see `Player`.
            fork: fork the caller, which must have used neither gRPC, CUDA nor several compute threads.
            directory: the working directory of a child that is not forked; by default the caller's.
            has_timeout: whether the child is killed after `HUNG_SECONDS` without progress.
            is_beside_training: see `Occasion`. Unless it has `spec.evaluation.servers`, it then waits for no server,
                since one that training occupies may refuse a second client.
        """
        self._setup = _Setup(spec, endless_steps, device, threads, list(sys.path), is_beside_training)
        self._fork, self._directory, self._has_timeout = fork, directory, has_timeout
        self._child: subprocess.Popen[bytes] | BaseProcess | None = None
        self._connection: Connection | None = None
        self._schema: Schema | None = None
        """The schema of the child's model; None until the child has made its evaluator."""

    def start(self, stop: threading.Event | None = None) -> Schema:
        """Start the child unless it is running, and return the schema of its model.

        Raises:
            EvaluationFailed: the environment or the trainer cannot be made.
            EvaluationInterrupted: `stop` was set.
        """
        if self._schema is None:
            try:
                self._launch()
                self._send(self._setup)
                self._schema = self._receive(stop)
            except EvaluationFailed as error:
                error.has_stepped = False
                self.close()
                raise
            except OSError as error:
                self.close()
                raise EvaluationFailed(f"cannot start the evaluation's process: {error}") from error
        assert self._schema is not None
        return self._schema

    def evaluate(
        self,
        parameters: Parameters,
        *,
        mode: Mode,
        seed: int,
        stop: threading.Event | None = None,
        on_progress: ProgressCallback | None = None,
    ) -> EvaluationResult:
        """Score `parameters`. An episode that kills the child counts as failed, and a new child plays the rest.

        Raises:
            EvaluationFailed: no episode has succeeded, or the child hangs or cannot be started.
            EvaluationInterrupted: `stop` was set.
        """
        spec = self._setup.spec
        outcomes: list[Outcome] = []
        deaths, attempt = 0, Attempt(seed, 0)
        while deaths < MAX_DEATHS:
            self.start(stop)
            try:
                self._send(_Request(parameters, mode, seed, outcomes))
                while not isinstance(message := self._receive(stop), EvaluationResult):
                    if isinstance(message, EvaluationProgress):
                        if on_progress is not None:
                            on_progress(message)
                    elif isinstance(message, Attempt):
                        attempt = message
                    else:
                        outcomes.append(message)
                        deaths = 0 if isinstance(message, PlayedEpisode) else deaths
                return message
            except _ChildDied as error:
                if spec.trainer is not None:
                    raise
                log.warning("the evaluation episode with seed %d failed: %s", attempt.seed, error)
                outcomes.append(FailedEpisode(attempt.seed, str(error), row=attempt.row))
                deaths += 1
        require_score(outcomes)
        return EvaluationResult.from_outcomes(spec.environment.id, mode, outcomes)

    def close(self, timeout_seconds: float = CLOSE_SECONDS) -> None:
        """Let the child close its simulator, and kill it if it is still starting or takes longer than the timeout."""
        if self._connection is not None:
            self._connection.close()
        if self._child is not None:
            deadline = time.monotonic() + (0 if self._schema is None else timeout_seconds)
            while self._exit_code() is None and time.monotonic() < deadline:
                time.sleep(0.01)
            if self._exit_code() is None:
                descendants.send_signal(self.list_processes())  # a simulator's server may hold a licence
            if isinstance(self._child, BaseProcess):
                self._child.join()
            else:
                self._child.wait()
        self._child = self._connection = self._schema = None

    def list_processes(self) -> list[psutil.Process]:
        """Return the child and its descendants."""
        return [] if self._child is None or self._child.pid is None else descendants.list_tree(self._child.pid)

    def _launch(self) -> None:
        self._connection, theirs = multiprocessing.Pipe()
        with theirs:
            if self._fork:
                arguments = (theirs, os.getpid(), self._connection)
                forked = multiprocessing.get_context("fork").Process(target=_serve, args=arguments, name="evaluation")
                forked.start()
                self._child = forked
            else:
                program = f"from {__name__} import serve_descriptor as serve; serve({theirs.fileno()}, {os.getpid()})"
                self._child = subprocess.Popen(
                    [sys.executable, "-P", "-c", program],
                    pass_fds=[theirs.fileno()],
                    stdin=subprocess.DEVNULL,
                    cwd=self._directory,
                )

    def _exit_code(self) -> int | None:
        assert self._child is not None
        return self._child.exitcode if isinstance(self._child, BaseProcess) else self._child.poll()

    def _send(self, message: _Setup | _Request) -> None:
        assert self._connection is not None
        with contextlib.suppress(ConnectionError):  # `_receive` reports the child's death
            _send(self._connection, message)

    def _receive(self, stop: threading.Event | None) -> Any:
        """Return the child's next message. Polls are counted instead of seconds, which a suspension would add to."""
        assert self._connection is not None
        polls = 0
        while True:
            if stop is not None and stop.is_set():
                raise EvaluationInterrupted
            # Processes that the environment has started may keep the connection open after the child's death.
            code = self._exit_code()
            try:
                if self._connection.poll(POLL_SECONDS if code is None else 0):
                    message = pickle.loads(self._connection.recv_bytes())
                    if isinstance(message, _Error):
                        raise EvaluationFailed(*message)
                    if message is not None:
                        return message
                    polls = 0
            except (EOFError, OSError):
                time.sleep(POLL_SECONDS)
            if code is not None:
                self.close()
                how = f"exit code {code}" if code >= 0 else f"signal {-code} ({signal.strsignal(-code)})"
                raise _ChildDied(f"the evaluation's process ended with {how}")
            polls += 1
            if self._has_timeout and polls * POLL_SECONDS > HUNG_SECONDS:
                self.close(0)
                raise EvaluationHung(f"the evaluation made no progress for {HUNG_SECONDS:g} s and was stopped")


def _send(connection: Connection, message: object) -> None:
    # Not `Connection.send`, whose pickler moves tensors to shared memory, of which a pod has little.
    connection.send_bytes(pickle.dumps(message))


def serve_descriptor(descriptor: int, parent: int) -> NoReturn:
    """Run the child in a new interpreter, on the connection that it has inherited."""
    user_program.configure_logging(logging.WARNING, "%(asctime)s %(levelname)s evaluation: %(message)s")
    os.set_inheritable(descriptor, False)
    _serve(Connection(descriptor), parent)


def _serve(connection: Connection, parent: int, parents_end: Connection | None = None) -> NoReturn:
    """Run the child until the connection is closed."""
    if parents_end is not None:
        parents_end.close()
    logging.getLogger(Scheduler.__module__).setLevel(logging.INFO)  # the tracebacks of failed episodes
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, lambda number, frame: None)  # the caller handles Ctrl-C
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    user_program.host()
    if os.getppid() == parent:
        with (
            contextlib.suppress(EOFError, ConnectionError, EvaluationInterrupted),
            stop_signals.reserve(),
            contextlib.ExitStack() as stack,
        ):
            _answer_requests(connection, stack)
    exit_now(0)


def _answer_requests(connection: Connection, stack: contextlib.ExitStack) -> None:
    def send(message: object) -> None:
        try:
            _send(connection, message)
        except ConnectionError:
            raise EvaluationInterrupted from None

    def send_error(error: BaseException) -> None:
        if not isinstance(error, GalaError):
            log.error("the evaluation failed", exc_info=error)
        message = str(error) if isinstance(error, GalaError) else describe_error(error)
        send(_Error(message, not isinstance(error, EvaluationFailed) or error.has_stepped))

    setup: _Setup = pickle.loads(connection.recv_bytes())
    sys.path[:] = setup.module_path
    torch.set_num_threads(setup.threads)
    spec, shown = setup.spec, {""}

    def on_wait(awaited: str) -> None:
        send(None)
        if awaited not in shown:
            shown.add(awaited)
            log.warning("%s", awaited)

    waits = not setup.is_beside_training or bool(spec.evaluation.servers)
    if waits and spec.trainer is not None:  # it has no scheduler
        stack.enter_context(allow_waiting(find_start_seconds(spec), on_wait))
    try:
        evaluator = make_standalone_evaluator(
            spec,
            spec.evaluation.episodes,
            device=setup.device,
            endless_steps=setup.endless_steps,
            occasion=Occasion(setup.is_beside_training, on_wait, waits),
        )
    except (Exception, SystemExit) as error:  # custom code can raise anything
        send_error(error)
        return
    with evaluator:
        send(evaluator.schema)
        while True:
            request: _Request = pickle.loads(connection.recv_bytes())
            try:
                _load(evaluator, request.parameters)
                options: dict[str, Any] = {"on_progress": _thin_out(send)}
                if isinstance(evaluator, Player):
                    options |= {"earlier": request.earlier, "on_outcome": send}
                send(evaluator.evaluate(mode=request.mode, seed=request.seed, **options))
            except EvaluationInterrupted:
                raise
            except (Exception, SystemExit) as error:
                send_error(error)


def _thin_out(send: ProgressCallback) -> ProgressCallback:
    """Return a callback that sends the start, each episode's end, and enough steps to show that the child is alive."""
    send_some, ended = throttle(POLL_SECONDS, send), -1

    def on_progress(progress: EvaluationProgress) -> None:
        nonlocal ended
        (send_some if progress.ended == ended else send)(progress)
        ended = progress.ended

    return on_progress


def _load(evaluator: Evaluator, parameters: Parameters) -> None:
    if isinstance(parameters, Tensor):
        evaluator.load_vector(parameters)
    elif difference := evaluator.schema.describe_mismatch(parameters):
        raise CheckpointError(f"the model is of another network than the evaluation's: {difference}")
    else:
        evaluator.load(parameters)
