"""An `Evaluator` in a child process, so that a simulator's process-wide state, crash or hang cannot reach the caller.

    caller                                              child
    start()                                             make the evaluator
                <-- Schema and EpisodeLayout | EvaluationFailed --
    play()      -- parameters, request, outcomes -->    load the parameters and play
                <-- EvaluationProgress, Attempt, PlayedEpisode, FailedEpisode, _Ended ... --
                <-- Results | EvaluationFailed --
    (any time)  <-- None --                             it waits for a simulator, within a timeout of its own
    close()     closes the connection                   close the simulator and exit

The child is a new interpreter, unless the caller allows a fork, which saves the seconds that importing torch takes.
"""

from __future__ import annotations

import contextlib
import logging
import math
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from gala.errors import CheckpointError, GalaError
from gala.processes.child import CLOSE_SECONDS, ChildDied, ChildTimedOut, receive_from_parent, send_to_parent
from gala.spec import RunSpec
from gala_worker.environments.creation.readiness import allow_waiting
from gala_worker.evaluation.episodes import EvaluationInterrupted
from gala_worker.evaluation.evaluators import Evaluator, Player, make_standalone_evaluator
from gala_worker.evaluation.match import MatchListener
from gala_worker.evaluation.results.outcomes import (
    CONTROLLER,
    MODEL,
    Attempt,
    EpisodeId,
    EvaluationFailed,
    FailedEpisode,
    Outcome,
    PlayedEpisode,
    describe_error,
    require_score,
    require_tasks,
)
from gala_worker.evaluation.results.progress import EvaluationProgress, ProgressCallback, throttle
from gala_worker.evaluation.results.result import EvaluationResult, Mode, Results
from gala_worker.evaluation.scheduling.episode_list import EpisodeLayout, PlayRequest
from gala_worker.evaluation.scheduling.retries import Failure, Streak, choose_retry
from gala_worker.evaluation.scheduling.scheduler import EvaluationContext, Scheduler
from gala_worker.evaluation.scheduling.slots import find_start_seconds
from gala_worker.model.flat import Schema
from gala_worker.model.guard import Guard
from gala_worker.system.lifecycle import stop_signals
from gala_worker.system.processes.child_process import UserCodeChild
from gala_worker.system.user_code import user_program

log = logging.getLogger(__name__)

HUNG_SECONDS: Final = 300.0
"""Time without a step after which the child counts as hung and is killed."""
PROGRESS_SECONDS: Final = 0.1

Parameters = Tensor | Mapping[str, Tensor]
"""A flat vector [N], or named tensors."""


class _Ended(NamedTuple):
    """An episode for the caller's `on_episode`. Unlike an outcome, it is played again if its scene or vector fails."""

    episode: PlayedEpisode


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
        is_periodic: bool = False,
    ) -> None:
        """Store the settings.

        Args:
            threads: compute threads of a custom trainer.
            device: the learner's device; see `make_standalone_evaluator`.
            endless_steps: see `Player`.
            fork: fork the caller, which must have used neither gRPC, CUDA nor several compute threads.
            directory: the working directory of a child that is not forked; by default the caller's.
            is_periodic: see `EvaluationContext`. Unless it has `spec.evaluation.servers`, it then waits for no server,
                since one that training occupies may refuse a second client. A custom trainer may then take any time for
                a score.
        """
        self._spec, self._timeout_seconds = spec, math.inf if is_periodic and spec.trainer else HUNG_SECONDS
        serve = partial(_serve, is_fork=fork, is_periodic=is_periodic, device=device, endless_steps=endless_steps)
        options: dict[str, Any] = {"fork": fork, "directory": directory, "import_path": list(sys.path)}
        self._launch = partial(UserCodeChild, serve, spec, threads, **options)
        self._child: UserCodeChild | None = None
        self._schema: Schema | None = None
        """The schema of the child's model; None until the child has made its evaluator."""
        self.guard: Guard | None = None
        """That of the parameters in later calls."""
        self.layout = EpisodeLayout(1)
        """That of the child's evaluator, after `start`."""

    def start(self, stop: threading.Event | None = None, earlier: Sequence[Outcome] = ()) -> Schema:
        """Start the child unless it is running, and return the schema of its model.

        Raises:
            EvaluationFailed: the environment or the trainer cannot be made.
            EvaluationInterrupted: `stop` was set.
        """
        if self._schema is None:
            try:
                self._child = self._launch(earlier)
                self._schema, self.layout = self._receive(stop)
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
        """Score `parameters` on the episodes that follow from `seed`. Raises as `play` does."""
        self.start(stop)
        request = PlayRequest(self.layout.list_episodes(seed), mode=mode)
        return self.play(parameters, request, MatchListener(stop, on_progress))[MODEL]

    def play(self, parameters: Parameters, request: PlayRequest, listener: MatchListener) -> Results:
        """Call `Evaluator.play`. An episode that kills the child counts as failed, and a new child plays the rest.

        Raises:
            EvaluationFailed: none of the model's episodes has succeeded, or the child hangs or cannot be started.
            EvaluationInterrupted: `stop` was set.
        """
        outcomes: list[Outcome] = []
        streak, is_over, attempt = Streak(), False, Attempt(request.episodes[0][0].seed, 0)
        while not is_over:
            self.start(listener.stop, outcomes)
            assert self._child is not None
            try:
                self._child.send((parameters, self.guard, request, outcomes))
                while not isinstance(message := self._receive(listener.stop), dict):
                    if isinstance(message, EvaluationProgress):
                        if listener.on_progress is not None:
                            listener.on_progress(message)
                    elif isinstance(message, _Ended):
                        listener.on_episode(message.episode)
                    elif isinstance(message, Attempt):
                        attempt = message
                    else:
                        outcomes.append(message)
                        streak = Streak() if isinstance(message, PlayedEpisode) and message.player == MODEL else streak
                return message
            except (_ChildDied, EvaluationHung) as error:
                failed = FailedEpisode(attempt.seed, str(error), job=attempt.job, player=attempt.player, is_fatal=True)
                failed = failed._replace(id=EpisodeId(attempt.task, attempt.seed))
                if attempt.player == CONTROLLER:
                    outcomes.append(failed)
                    attempt = attempt._replace(player=MODEL)
                    continue
                if self._spec.trainer is not None or isinstance(error, EvaluationHung):
                    raise
                log.warning("the evaluation episode with seed %d failed: %s", attempt.seed, error)
                outcomes.append(failed._replace(earned=0.0))
                _, streak, is_over = choose_retry(Failure("death"), streak)
        by_player = {who: [each for each in outcomes if each.player == who] for who in (MODEL, *request.players)}
        require_score(by_player[MODEL])
        require_tasks({} if attempt.task is None else {attempt.task: failed.error})
        summarise = partial(EvaluationResult.from_outcomes, self._spec.environment.id, request.mode)
        return {who: summarise(by_player[who]) for who in request.players}

    def close(self, timeout_seconds: float = CLOSE_SECONDS) -> None:
        """Let the child close its simulator, and kill it if it is still starting or takes longer than the timeout."""
        if self._child is not None:
            self._child.close(0 if self._schema is None else timeout_seconds)
        self._child = self._schema = None

    def _receive(self, stop: threading.Event | None) -> Any:
        """Return the child's next message that is more than a sign of life."""

        def check_stop() -> None:
            if stop is not None and stop.is_set():
                raise EvaluationInterrupted

        assert self._child is not None
        try:
            while (message := self._child.receive(self._timeout_seconds, check_stop)) is None:
                pass
        except ChildDied as error:
            self.close()
            raise _ChildDied(f"the evaluation's process ended with {error.reason}") from None
        except ChildTimedOut:
            self.close()
            raise EvaluationHung(f"the evaluation made no progress for {HUNG_SECONDS:g} s and was stopped") from None
        if isinstance(message, EvaluationFailed):
            raise message
        return message


def _serve(
    spec: RunSpec, threads: int, earlier: Sequence[Outcome], *, is_fork: bool, is_periodic: bool, **options: Any
) -> None:
    """Make the evaluator in the child, and answer requests until the connection is closed."""
    if not is_fork:
        user_program.configure_logging(logging.WARNING, "%(asctime)s %(levelname)s evaluation: %(message)s")
    logging.getLogger(Scheduler.__module__).setLevel(logging.INFO)  # the tracebacks of failed episodes
    torch.set_num_threads(threads)
    shown = {""}

    def on_wait(awaited: str) -> None:
        send_to_parent(None)
        if awaited not in shown:
            shown.add(awaited)
            log.warning("%s", awaited)

    waits = not is_periodic or bool(spec.evaluation.servers)
    with stop_signals.reserve(), contextlib.ExitStack() as stack:
        if waits and spec.trainer is not None:  # it has no scheduler
            stack.enter_context(allow_waiting(find_start_seconds(spec), on_wait))
        with _send_errors():
            context = EvaluationContext(is_periodic, on_wait, waits, earlier)
            evaluator = make_standalone_evaluator(spec, spec.evaluation.usual_episodes, context=context, **options)
            send_to_parent((stack.enter_context(evaluator).schema, evaluator.layout))
            while True:
                _answer(evaluator, *receive_from_parent())


def _answer(
    evaluator: Evaluator, parameters: Parameters, guard: Guard | None, request: PlayRequest, earlier: list[Outcome]
) -> None:
    with _send_errors():
        if isinstance(parameters, Tensor):
            evaluator.load_vector(parameters)
        elif difference := evaluator.schema.describe_mismatch(parameters):
            raise CheckpointError(f"the model is of another network than the evaluation's: {difference}")
        else:
            evaluator.load(parameters)
        if isinstance(evaluator, Player):
            evaluator.policy.set_guard(guard)
        listener = MatchListener(
            None, _thin_out(send_to_parent), lambda each: send_to_parent(_Ended(each)), send_to_parent
        )
        send_to_parent(evaluator.play(request, listener, earlier))


@contextlib.contextmanager
def _send_errors() -> Iterator[None]:
    try:
        yield
    except (Exception, SystemExit) as error:  # custom code can raise anything
        if not isinstance(error, GalaError):
            log.error("the evaluation failed", exc_info=error)
        message = str(error) if isinstance(error, GalaError) else describe_error(error)
        send_to_parent(EvaluationFailed(message, not isinstance(error, EvaluationFailed) or error.has_stepped))


def _thin_out(send: ProgressCallback) -> ProgressCallback:
    """Return a callback that sends the start, each episode's end, and enough steps to show that the child is alive."""
    send_some, ended = throttle(PROGRESS_SECONDS, send), -1

    def on_progress(progress: EvaluationProgress) -> None:
        nonlocal ended
        (send_some if progress.ended == ended else send)(progress)
        ended = progress.ended

    return on_progress
