"""Periodic evaluation on a background thread.

`CheckpointManager` submits a snapshot of the parameters when an evaluation is due. The thread passes it to a child
process, so that the evaluation shares no simulator state and no RNG with the training. Environments without
process-wide state (`isolation`) are evaluated on the thread itself, since a child takes seconds to start.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from gala.errors import GalaError, RunError, describe_exception
from gala.spec import RunSpec
from gala_worker.environments.creation import connections
from gala_worker.environments.creation.registry import list_indices
from gala_worker.evaluation.episodes import EvaluationInterrupted
from gala_worker.evaluation.evaluators import CPU, Evaluator, evaluation_modes, make_evaluator
from gala_worker.evaluation.process import EvaluationProcess
from gala_worker.evaluation.results.outcomes import EvaluationFailed
from gala_worker.evaluation.results.result import EvaluationResult
from gala_worker.evaluation.scheduling.choice import Traits, choose_evaluation
from gala_worker.model.flat import Schema
from gala_worker.system.notices import notify
from gala_worker.system.user_code.seeding import disable_global_seeding

log = logging.getLogger(__name__)

CLOSE_SECONDS: Final = 3.0
"""Time for the child process to close its simulator before it is killed."""
FREE_SECONDS: Final = 30.0
"""Evaluation time that a learner always has, so that short runs keep all of their evaluations."""


def describe_occupied(spec: RunSpec) -> str:
    """Return the reason and the remedy if evaluations could drive a server of this learner's training; else ""."""
    used = list(connections.list_servers()) if spec.evaluation.servers is None else []
    if used and list_indices(spec.environment) == {"simulator_index"}:  # evaluations get other ones, for own ports
        used = [server for server in used if not server.startswith(connections.THIS_MACHINE)]
    if not used:
        return ""
    return (
        f"periodic evaluations could drive the training's server {min(used)}; set spec.evaluation.servers to the "
        "number of further servers that they may use, or to 1 if each client gets its own world, or to 0"
    )


class BackgroundEvaluator:
    """Evaluates parameter snapshots without ever blocking the training.

    At most one evaluation runs and one is queued; a newer snapshot replaces the queued one.
    """

    def __init__(
        self,
        spec: RunSpec,
        *,
        schema_hash: str,
        seed: int,
        on_result: Callable[[EvaluationResult, int, Tensor], None],
        on_failure: Callable[[str], None] = lambda reason: None,
        device: torch.device = CPU,
        directory: Path | None = None,
    ) -> None:
        """Store the settings. The thread and its evaluator are created after the first `submit`.

        A failed evaluation is logged, and the next one uses a new evaluator. If a run with one simulator cannot start
        a second one, as with a single licence, periodic evaluations are skipped from then on.

        Args:
            schema_hash: the schema of the vectors that will be submitted.
            seed: the seed of every evaluation, so that their scores are comparable.
            on_result: called on the evaluation thread with the result, the snapshot's global steps and the snapshot.
            on_failure: called on the evaluation thread with the error message.
            device: the learner's device.
            directory: the working directory of the child process; by default the current one.
        """
        self._spec = spec
        self._schema_hash = schema_hash
        self._seed = seed
        self._on_result = on_result
        self._on_failure = on_failure
        self._device = device
        self._has_succeeded = False
        self._process: EvaluationProcess | None = None
        if choose_evaluation(spec, spec.evaluation.usual_episodes, Traits.guess(spec)).needs_child:
            self._process = EvaluationProcess(
                spec, threads=torch.get_num_threads(), device=device, directory=directory, is_periodic=True
            )
        self._stop = threading.Event()
        self._waiting: queue.SimpleQueue[tuple[Tensor, int] | None] = queue.SimpleQueue()
        """At most one snapshot, followed by None after `close`."""
        self._thread: threading.Thread | None = None
        self._evaluator: Evaluator | None = None
        self._created_at = time.monotonic()
        self._time_spent: tuple[float, float | None] = (0.0, None)
        """The seconds of finished evaluations, and the start of the running one; a pair, to be replaced atomically."""

    def is_within_share(self, share: float) -> bool:
        """Return whether evaluations, a running one included, have taken at most this share of the time so far.

        This is wall-clock time, which also covers emulator threads, a simulator's server and a trainer's GPU.
        """
        (seconds, since), now = self._time_spent, time.monotonic()
        return seconds + (0.0 if since is None else now - since) <= max(FREE_SECONDS, share * (now - self._created_at))

    def submit(self, vector: Tensor, *, global_steps: int) -> None:
        """Queue a copy of `vector` [N] for evaluation and return at once."""
        if self._thread is None and not self._stop.is_set() and (occupied := describe_occupied(self._spec)):
            self._stop.set()
            notify(f"only the final model is evaluated, since {occupied}")
        if self._stop.is_set():
            return
        snapshot = vector.detach().to("cpu", copy=True)
        with contextlib.suppress(queue.Empty):
            if missed := self._waiting.get_nowait():
                log.warning("skipping the snapshot at %s steps: a newer evaluation is due", f"{missed[1]:,}")
        self._waiting.put((snapshot, global_steps))
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="evaluation", daemon=True)
            self._thread.start()

    def wait_for_first(self, seconds: float, give_up: Callable[[], bool]) -> None:
        """Wait at most this long for the end of the first evaluation, if one has been submitted."""
        deadline = time.monotonic() + seconds
        while self._thread is not None and not self._time_spent[0] and time.monotonic() < deadline and not give_up():
            time.sleep(0.1)  # `give_up` can only be polled

    def close(self, timeout_seconds: float = 5.0) -> bool:
        """Interrupt the running evaluation and wait for the thread. Returns False if the timeout expires first."""
        self._stop.set()
        self._waiting.put(None)
        if self._thread is None:
            return True
        self._thread.join(timeout_seconds)
        if self._thread.is_alive():
            log.warning("the evaluation thread did not stop; abandoning it")
        return not self._thread.is_alive()

    def _run(self) -> None:
        disable_global_seeding()
        for vector, global_steps in iter(self._waiting.get, None):
            if self._stop.is_set():
                break
            seconds, since = self._time_spent[0], time.monotonic()
            self._time_spent = seconds, since
            try:
                self._evaluate(vector, global_steps)
            except EvaluationInterrupted:
                log.debug("evaluation interrupted")
            except (Exception, SystemExit) as error:  # no evaluation error may stop the training
                self._close_evaluator()
                self._report_failure(error, global_steps)
            self._time_spent = seconds + time.monotonic() - since, None
        self._close_evaluator()

    def _report_failure(self, error: BaseException, global_steps: int) -> None:
        reason = str(error) if isinstance(error, GalaError) else describe_exception(error)
        has_started = self._has_succeeded or not isinstance(error, EvaluationFailed) or error.has_stepped
        if has_started or self._spec.trainer is not None or self._spec.environment.simulators > 1:
            trace = None if isinstance(error, GalaError) else error
            log.error("the evaluation at %s steps failed; training continues", f"{global_steps:,}", exc_info=trace)
            self._on_failure(reason)
            return
        self._stop.set()
        limits = {"stopAtReturn": self._spec.evaluation.stop_at_return, "patience": self._spec.evaluation.patience}
        unused = "".join(f", so {name} has no effect" for name, limit in limits.items() if limit is not None)
        notify(
            f"periodic evaluations are skipped{unused}: a second simulator cannot be started during training; the "
            f"final model is evaluated after the learner has closed its simulator; the error was: {reason}"
        )

    def _evaluate(self, vector: Tensor, global_steps: int) -> None:
        if self._process is None:
            if self._evaluator is None:
                self._evaluator = make_evaluator(self._spec, self._spec.evaluation.usual_episodes, device=self._device)
            self._check_schema(self._evaluator.schema)
            self._evaluator.load_vector(vector)
            evaluate = self._evaluator.evaluate
        else:
            self._check_schema(self._process.start(self._stop))
            evaluate = partial(self._process.evaluate, vector)
        for mode in evaluation_modes(self._spec):
            result = evaluate(mode=mode, seed=self._seed, stop=self._stop)
            self._has_succeeded = True
            connections.add_servers(result.servers)
            self._on_result(result, global_steps, vector)

    def _check_schema(self, schema: Schema) -> None:
        if schema.hash != self._schema_hash:
            raise RunError(
                "schema mismatch between the evaluation's model and the learner's; the environment must have the same "
                "spaces in both, also with spec.evaluation.kwargs"
            )

    def _close_evaluator(self) -> None:
        if self._process is not None:
            self._process.close(CLOSE_SECONDS)
        if self._evaluator is not None:
            self._evaluator.close()
            self._evaluator = None
