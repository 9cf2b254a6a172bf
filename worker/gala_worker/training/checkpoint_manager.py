"""Scheduling and writing of a rank's checkpoints, periodic evaluations, best model and final model.

Only stateful ranks have a manager. IMPALA's actors and A3C's actor-learners act with another rank's parameters.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from gala import names
from gala.errors import CheckpointError, GalaError, RunError, SupersededError, UsageError
from gala.formats import complaints
from gala.formats.conventions import widens
from gala.formats.worker_status import Score
from gala.plan import RunPlan
from gala.spec.evaluation import DEFAULT_EVALUATION_SHARE
from gala_worker.algorithms.base import Algorithm, StepKeeper
from gala_worker.checkpointing import best_model, checkpoint, model_file
from gala_worker.checkpointing.declared import start_from
from gala_worker.checkpointing.frozen_weights import FrozenWeights
from gala_worker.checkpointing.model_file import export_model, read_conventions
from gala_worker.checkpointing.state import Counters, capture
from gala_worker.evaluation.background import BackgroundEvaluator
from gala_worker.evaluation.episodes import MAX_PARALLEL_EPISODES
from gala_worker.evaluation.results.result import EvaluationResult
from gala_worker.model.flat import FlatState
from gala_worker.model.networks import encoders
from gala_worker.observability.correction_record import inherit_record
from gala_worker.observability.metrics import MetricsWriter
from gala_worker.observability.telemetry import Telemetry
from gala_worker.players import evaluation_seed
from gala_worker.storage import pretrained
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

DISK_FULL_SECONDS: Final = 600.0
"""Time for which writing the final model is retried, so that a full disk can be cleared."""
FIRST_EVALUATION_SECONDS: Final = 20.0
"""Building a pretrained network for an evaluation may outlast a short run, which would then have no best model."""
RETRY_SECONDS: Final = 5.0


class CheckpointManager:
    """Saves and evaluates one rank's parameters. Runs on the learner thread, except for the evaluation callbacks."""

    def __init__(
        self,
        plan: RunPlan,
        rank: int,
        learner_dir: Path,
        *,
        flat: FlatState,
        algorithm: Algorithm,
        metrics: MetricsWriter,
        telemetry: Telemetry,
        directory: Path | None = None,
        on_saved: Callable[[], None] = lambda: None,
        further_tensors: Callable[[], Mapping[str, Tensor]] = dict,
    ) -> None:
        """Create the manager, before `flat` is restored. `set_plan` schedules checkpoints and evaluations.

        Args:
            directory: the working directory of evaluations; by default the current one.
            on_saved: called after a checkpoint or a greedy evaluation, on the learner's or the evaluation's thread.
            further_tensors: returns the tensors that a checkpoint holds besides the algorithm's.
        """
        self._plan = plan
        self._rank = rank
        self._learner_dir = learner_dir
        self._on_saved = on_saved
        self._further_tensors = further_tensors
        self._flat = flat
        self._algorithm = algorithm
        self._metrics = metrics
        self._telemetry = telemetry
        self._next_checkpoint = self._next_evaluation = math.inf
        self._frozen: FrozenWeights | None = None
        """None until the first `set_plan`, before which the parameters are restored."""
        self._encoders: FrozenWeights | None = None
        """Likewise. A model leaves out only these, so that a copy of one without encoders loads anywhere."""
        self._frozen_loads = -1
        self._is_evaluation_due = False
        self._saved_at, self._saved_steps = time.monotonic(), 0
        metrics.latest.expect("checkpoint")
        environment = plan.spec.environment
        compared = plan.spec.learners * environment.simulators if environment.controller else 0
        self._make_evaluator = partial(
            BackgroundEvaluator,
            schema_hash=flat.schema.hash,
            # All ranks evaluate on the same episodes, so that scores compare. The final evaluation uses other ones,
            # also in a comparison on many tasks or a scene.
            seed=evaluation_seed(plan) + max(MAX_PARALLEL_EPISODES, compared),
            on_result=self._on_evaluation,
            on_failure=lambda reason: self._report_error(complaints.EVALUATION_FAILED, f"evaluation failed: {reason}"),
            device=flat.vector.device,
            directory=directory,
        )
        self._evaluator = self._make_evaluator(plan.spec)

    def load_latest(self) -> checkpoint.LearnerCheckpoint | None:
        """Return this rank's newest readable checkpoint, if any."""
        return checkpoint.load_latest(self._checkpoints, self._flat.schema.hash, self._flat.tensors)

    def report_fallback(self, restored: checkpoint.LearnerCheckpoint) -> None:
        """Publish a notice if the learner resumes from `restored` although it has a newer checkpoint."""
        existing = checkpoint.list_checkpoints(self._checkpoints)
        if len(existing) < 2:
            return
        try:
            checkpoint.load(existing[0], self._flat.schema.hash, self._flat.tensors)
        except CheckpointError as error:
            steps = f"{restored.global_steps:,} steps"
            notify(f"learner {self._rank} fell back to an older checkpoint, at {steps}: {error}")

    def initialize_parameters(self) -> str:
        """Initialise a rank that found no state to restore: load the pretrained model, or keep the seeded parameters.

        Returns: the name of the event to log, `pretrained` or `seeded`.
        Raises: UsageError if this would discard the run's progress, or the pretrained model is unusable.
        """
        self.check_no_progress_is_lost(has_peer_state=False)
        policy = self._plan.spec.policy
        if policy.pretrained is not None:
            try:
                with pretrained.open_locally(policy.pretrained) as path:
                    self._check_conventions(Path(path))
                    start_from(path, self._flat, self._plan.spec, self._algorithm.setup.build_tensors)
                    inherit_record(self._plan, Path(path), self._metrics)
                return "pretrained"
            except UsageError as error:
                self._algorithm.on_state_lost(error)
        return "seeded"

    def _check_conventions(self, model: Path) -> None:
        """Raise RunError if this learner lacks the pretrained model's conventions, since it could not read them."""
        version = self._plan.spec.environment.conventions
        found = read_conventions(model) or version
        if found < version or widens(found) != widens(version):
            raise RunError("spec.policy.pretrained: the model was unreadable when this learner started; restarting")

    def check_no_progress_is_lost(self, *, has_peer_state: bool) -> None:
        """Refuse to start if the run's progress is in unusable checkpoints. Call it if none could be loaded.

        A schema mismatch affects every rank, so only the first stateful rank reports it. It does so even with a peer's
        state, since that peer has started over. Damaged checkpoints are harmless if other ranks have parameters, which
        is not the case when a run resumes and no peer sent a state.

        Raises: UsageError if the run would start over.
        """
        existing = checkpoint.list_checkpoints(self._checkpoints)
        if not existing:
            return
        try:
            checkpoint.load(existing[0])
        except CheckpointError as error:
            starts_over = not has_peer_state and (len(self._plan.stateful_ranks) == 1 or self._plan.epoch > 0)
            reason = f"{error}; restore an intact checkpoint"
        else:
            starts_over = self._rank == self._plan.stateful_ranks[0]
            changed = "environment, tokeniser, policy or trainer have changed"
            reason = f"the checkpoint {existing[0]} is of another network: {changed}; undo that"
        if starts_over:
            self._algorithm.on_state_lost(UsageError(f"{reason}, or train under another name to start over"))

    def set_plan(self, plan: RunPlan, counters: Counters) -> None:
        """Schedule the next checkpoint and evaluation according to `plan`."""
        self._note_frozen_weights()
        before, self._plan = self._plan.spec, plan
        servers = plan.spec.evaluation.servers
        if servers != before.evaluation.servers or (servers and plan.spec.learners != before.learners):
            self._evaluator.close()  # its servers may be the training's now
            self._evaluator = self._make_evaluator(plan.spec)
        self._next_checkpoint = _next_multiple(plan.spec.checkpoint.every_steps, counters.global_steps)
        self._next_evaluation = _next_multiple(plan.spec.evaluation.every_steps, counters.global_steps)

    def _note_frozen_weights(self) -> None:
        """Take their checksums at the start, and again if another rank's have replaced them."""
        if self._frozen_loads != self._flat.frozen_loads:
            self._frozen_loads = self._flat.frozen_loads
            self._frozen = FrozenWeights(self._flat, self._learner_dir.parent)
            self._encoders = FrozenWeights(self._flat, self._learner_dir.parent, encoders.PREFIX)

    def on_update(self, counters: Counters, generator: torch.Generator) -> None:
        """Start an evaluation and write a checkpoint if they are due. Call it after every update."""
        self._note_frozen_weights()
        spec, steps = self._plan.spec, counters.global_steps
        if steps >= self._next_evaluation:
            self._is_evaluation_due |= self._is_own_turn(self._next_evaluation)
            self._next_evaluation = _next_multiple(spec.evaluation.every_steps, steps)
        if self._is_evaluation_due:
            self._submit_evaluation(steps)
        if steps >= self._next_checkpoint or self._is_old():
            self._save_on_schedule(counters, generator)

    def within_update(self, counters: Counters, generator: torch.Generator) -> None:
        """Write a checkpoint if the last one is too old and lacks steps. An update may outlast `everySeconds`."""
        if counters.steps != self._saved_steps and self._is_old():
            self._note_frozen_weights()
            self._save_on_schedule(counters, generator)

    def _is_old(self) -> bool:
        return time.monotonic() - self._saved_at >= (self._plan.spec.checkpoint.every_seconds or math.inf)

    def _save_on_schedule(self, counters: Counters, generator: torch.Generator) -> None:
        self.save(counters, generator)
        self._saved_at, self._saved_steps = time.monotonic(), counters.steps
        self._next_checkpoint = _next_multiple(self._plan.spec.checkpoint.every_steps, counters.global_steps)

    def save(self, counters: Counters, generator: torch.Generator) -> bool:
        """Write a checkpoint. Returns False if the write failed; the error is logged and shown in /status.

        Non-finite parameters are not saved. That is reported too but returns True, because a retry would not help.

        Raises:
            CheckpointError: the process has run out of file descriptors.
        """
        unsaved = None
        try:
            if isinstance(self._algorithm, StepKeeper):
                self._algorithm.before_checkpoint()
        except CheckpointError as error:  # the parameters may still fit on the disk
            unsaved = error
        if not torch.isfinite(self._flat.vector).all():
            message = "skipping the checkpoint: the parameters are not finite; earlier checkpoints are kept"
            self._report_error(complaints.CHECKPOINT_FAILED, message)
            return True
        weight = self._algorithm.stats().weight
        tensors = {**self._algorithm.checkpoint_tensors(), **self._further_tensors()}
        content = capture(self._flat, tensors, counters, generator, weight=weight)
        content.counters[model_file.CHECKPOINT_RECORD] = model_file.make_record(
            self._plan, self._rank, counters, weight
        )
        content.counters[model_file.CHECKPOINT_ORDER] = self._flat.schema.names
        frozen = self._frozen.store(content.tensors[checkpoint.VECTOR]) if self._frozen else None
        try:
            path = checkpoint.save(self._checkpoints, content, self._plan.spec.checkpoint.keep, frozen)
            if unsaved is not None:
                raise unsaved
        except CheckpointError as error:
            if isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.EMFILE:
                raise CheckpointError(
                    f"{error}; exiting to free file descriptors; check whether the environment leaks open files"
                ) from error
            # A full disk must not stop an otherwise healthy learner.
            self._report_error(complaints.CHECKPOINT_FAILED, str(error))
            return False
        self._clear_error(complaints.CHECKPOINT_FAILED)
        self._metrics.event("checkpoint", globalSteps=counters.global_steps, path=path.name)
        self._on_saved()
        return True

    @contextlib.contextmanager
    def saving_on_error(self, counters: Counters, generator: torch.Generator) -> Iterator[None]:
        """Write a checkpoint if the body raises after an update, so that a failing environment costs one rollout."""
        initial_updates = counters.updates
        try:
            yield
        except SupersededError:
            raise
        except Exception, SystemExit:
            if counters.updates > initial_updates:
                with contextlib.suppress(GalaError):  # it must not hide the first error
                    self.save(counters, generator)
            raise

    def finish(self, counters: Counters, generator: torch.Generator, give_up: Callable[[], bool]) -> None:
        """Write the last checkpoint and the final model. No other copy exists, so a failed write is retried.

        Args:
            give_up: called before each retry; True ends the retries.
        Raises:
            OSError: the model could not be written within `DISK_FULL_SECONDS`.
        """
        is_saved = self.save(counters, generator)
        if self._flat.schema.frozen:
            self._evaluator.wait_for_first(FIRST_EVALUATION_SECONDS, give_up)
        self._export(counters, give_up)
        if not is_saved:
            self.save(counters, generator)

    def _export(self, counters: Counters, give_up: Callable[[], bool]) -> None:
        weight, deadline = self._algorithm.stats().weight, time.monotonic() + DISK_FULL_SECONDS
        while True:
            frozen, kept = (it.store(self._flat.gather()) if it else None for it in (self._encoders, self._frozen))
            try:
                export_model(
                    self._learner_dir,
                    self._flat,
                    self._plan,
                    self._rank,
                    counters,
                    weight=weight,
                    frozen=frozen,
                    kept=kept,
                )
            except OSError as error:
                if give_up() or time.monotonic() >= deadline:
                    raise
                self._report_error(
                    complaints.FINAL_MODEL_NOT_SAVED,
                    f"cannot write the final model: {error}; trying again every {RETRY_SECONDS:g} s",
                )
                time.sleep(RETRY_SECONDS)
            else:
                self._clear_error(complaints.FINAL_MODEL_NOT_SAVED)
                return

    def _report_error(self, kind: str, message: str) -> None:
        """Log an error and show it in /status until the same operation succeeds; other operations do not clear it."""
        log.error("%s%s", message, complaints.CONTINUES)
        self._telemetry.set_complaint(kind, message)

    def _clear_error(self, kind: str) -> None:
        self._telemetry.set_complaint(kind, "")

    def close(self) -> None:
        """Stop any running evaluation."""
        self._evaluator.close()

    def _is_own_turn(self, milestone: float) -> bool:
        """Return whether this rank evaluates at these steps. The stateful ranks take turns in round-robin order.

        Reserved servers belong to the first, since the ranks' evaluations may overlap.
        """
        ranks = self._plan.stateful_ranks
        if (servers := self._plan.spec.evaluation.servers) is not None:
            return servers > 0 and ranks[0] == self._rank
        number = int(milestone // (self._plan.spec.evaluation.every_steps or milestone))
        return ranks[number % len(ranks)] == self._rank

    def _submit_evaluation(self, steps: int) -> None:
        """Submit the evaluation that is due, unless evaluations have used up their share of the time."""
        share = self._plan.spec.evaluation.max_time_share or DEFAULT_EVALUATION_SHARE
        if self._evaluator.is_within_share(share):
            self._is_evaluation_due = False
            self._evaluator.submit(self._flat.gather(), global_steps=steps)
        else:
            notify(
                f"periodic evaluations are postponed so that they run for at most {100 * share:g} % of a learner's "
                "time; raise spec.evaluation.maxTimeShare, or lower spec.evaluation.episodes, to get more of them"
            )

    def _save_if_best(self, result: EvaluationResult, global_steps: int, vector: Tensor) -> None:
        """Save `vector` if it has this learner's best score so far. Runs on the evaluation thread."""
        plan = self._plan
        record = {
            "run": plan.run_name,
            "uid": plan.run_uid,
            "rank": self._rank,
            "globalSteps": global_steps,
            "evaluation": result.document(),
        }
        try:
            best_model.save_if_better(self._learner_dir, self._flat, vector, plan, record, self._encoders)
            self._clear_error(complaints.BEST_MODEL_NOT_SAVED)
            self._on_saved()
        except OSError as error:
            self._report_error(complaints.BEST_MODEL_NOT_SAVED, f"cannot write the best model: {error}")

    def _on_evaluation(self, result: EvaluationResult, global_steps: int, vector: Tensor) -> None:
        """Record a finished evaluation. Runs on the evaluation thread."""
        self._clear_error(complaints.EVALUATION_FAILED)
        if result.mode == "greedy":
            self._save_if_best(result, global_steps, vector)  # first, so that the model exists once its score is seen
        self._metrics.evaluation(result.document(), global_steps=global_steps)
        for topic, problem in result.describe_problems().items():
            notify(f"at {global_steps:,} steps, {problem}", topic=topic)
        self._telemetry.evaluation = {
            "globalSteps": global_steps,
            "mode": result.mode,
            "meanReturn": result.mean_return,
            **result.info_summary,
        }
        if result.mode == "greedy" and math.isfinite(result.mean_return):
            self._telemetry.on_score(Score(result.mean_return, global_steps))

    @property
    def _checkpoints(self) -> Path:
        return self._learner_dir / names.CHECKPOINTS_DIRECTORY


def _next_multiple(every: int | None, steps: int) -> float:
    """Return the first multiple of `every` above `steps`; infinity if `every` is None."""
    return math.inf if every is None else (steps // every + 1) * every
