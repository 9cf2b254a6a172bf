"""GALA with a custom trainer: the user's code makes the updates, and this module gossips the parameters.

    one update by the trainer -> offer the parameters -> mix what the neighbours sent

This is stochastic gradient push (Assran et al. 2019, arXiv 1811.10792) without a common clock. `gala_worker.trainer`
defines the trainer's interface.
"""

from __future__ import annotations

import logging
import operator
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor

from gala.errors import CheckpointError, RunError, SimulatorError, describe_exception
from gala_worker.algorithms.base import Setup, UpdateResult
from gala_worker.algorithms.gossiping import LATE_JOIN_SECONDS, GossipAlgorithm
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.checkpointing import trainer_state
from gala_worker.checkpointing.checkpoint import MAX_STATE_BYTES
from gala_worker.checkpointing.state import ACTION_GENERATOR, Counters
from gala_worker.environments import Episode
from gala_worker.system import time_shares
from gala_worker.system.notices import notify
from gala_worker.trainer import FIELD, RNG_LOCK, CustomTrainer, iter_floats, to_float
from gala_worker.transport.codec import is_finite

log = logging.getLogger(__name__)

STEPS: Final = "steps"
RETURNS: Final = "returns"


@dataclass(frozen=True, slots=True)
class CustomUpdate:
    """The result of one update by a custom trainer."""

    measures: Mapping[str, Any]
    """Scalars by name. They may be on a GPU, so they are only read when they are logged."""
    update_norm: float | None = None
    is_skipped: bool = False

    def record(self) -> dict[str, Any]:
        """Return the update's fields for metrics.jsonl.

        Raises:
            SimulatorError: a measure is not a scalar.
        """
        return {"measures": {str(name): to_float(f"its {name}", value) for name, value in self.measures.items()}}


class CustomLearner(GossipAlgorithm):
    """A gossip learner whose updates come from a custom trainer."""

    acts = False
    max_state_bytes = MAX_STATE_BYTES
    """A trainer's state may be much larger than its model: a replay buffer, or a large base model that it adapts."""

    def __init__(self, setup: Setup, trainer: CustomTrainer) -> None:
        super().__init__(setup)
        self._trainer = trainer
        self._episodes: list[Episode] = []
        has_weight = setup.plan.spec.hyperparameters.momentum_weight
        self._momentum = OuterMomentum(setup.flat.trainable) if has_weight else None

    def fetch_state(self, seconds: float, *, is_behind: bool = False) -> bytes | None:
        # The neighbour may be in a long update, and needs seconds to serialise a large model with its optimiser.
        return super().fetch_state(max(seconds, LATE_JOIN_SECONDS), is_behind=is_behind)

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        tensors = {} if self._momentum is None else self._momentum.checkpoint_tensors()
        if not hasattr(self._trainer, "state_dict"):
            return tensors
        return {**tensors, **trainer_state.pack(self._trainer.state_dict())}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        if self._momentum is not None:
            self._momentum.resume(tensors)
        if trainer_state.TREE not in tensors or not hasattr(self._trainer, "load_state_dict"):
            return
        try:
            state = trainer_state.unpack(tensors)
        except CheckpointError as error:
            notify(f"{error}; continuing without the trainer's saved state", source=__name__)
            return
        try:
            self._trainer.load_state_dict(state)
        except Exception as error:  # user code may raise anything
            if ACTION_GENERATOR not in tensors:  # a neighbour's state must not end the run
                notify(f"load_state_dict() rejected a neighbour's state: {describe_exception(error)}", source=__name__)
                return
            raise SimulatorError(
                f"{FIELD}: load_state_dict() rejected the state saved from state_dict(): {describe_exception(error)}; "
                "has the trainer changed? Revert the change, or train under another name to start over"
            ) from error

    def learn(self, counters: Counters, *, measure: bool) -> UpdateResult:
        time_shares.switch(time_shares.LEARNING)
        flat = self.setup.flat
        if measure or self._momentum is not None:
            flat.gradient.copy_(flat.trainable)
        result = self._update(self.fraction_done(counters))
        if self._momentum is not None:
            self._momentum.prepare(self.plan.spec)
            self._momentum.extend_(flat.trainable, before=flat.gradient)
        if not is_finite(flat.vector):  # checked after every update, since any may become the final model
            raise RunError(
                f"update {counters.updates + 1:,} of the trainer produced non-finite parameters; try a lower "
                "learning rate or gradient clipping"
            )
        norm = self._measure_update() if measure else None
        if not isinstance(result, Mapping):
            raise SimulatorError(f"{FIELD}: update() returned {result!r:.80}; return a dictionary with {STEPS!r}")
        measures = dict(result)
        steps = _parse_steps(measures.pop(STEPS, None))
        self._episodes += (Episode(value, 0) for value in iter_floats("a return", measures.pop(RETURNS, ())))
        self.ring.add_steps(steps)
        self.ring.end_update()
        self.ring.exchange()
        return CustomUpdate(measures, norm)

    def _update(self, progress: float) -> Any:
        """Call the trainer's `update` and return its result.

        Raises:
            SimulatorError: the run's first update fails, or the trainer's state cannot be checkpointed. Later failures
                propagate unchanged, since a restart or a neighbour may recover from them.
        """
        try:
            with RNG_LOCK:
                result = self._trainer.update(progress)
            if progress == 0:
                self.checkpoint_tensors()
        except SimulatorError:
            raise
        except (Exception, SystemExit) as error:  # user code may raise anything
            if progress > 0:
                raise
            log.exception("the first update has failed")
            raise SimulatorError(f"{FIELD}: the first update has failed: {describe_exception(error)}") from error
        return result

    def _measure_update(self) -> float:
        """Return the norm of the update, and leave the negated update in `flat.gradient` as a proxy for the gradient.

        Raises:
            SimulatorError: a trained parameter is not in the flat vector, so gossip does not reach it.
        """
        flat = self.setup.flat
        if (name := flat.find_detached_tensor(self._trainer.model)) is not None:
            raise SimulatorError(
                f"{FIELD}: the trainer replaced the tensor {name} or unfroze it after __init__, so it would be neither "
                "averaged nor saved; update the original tensors in place, for example with copy_(), and do not freeze "
                "a parameter in __init__ that is trained later"
            )
        return float(torch.linalg.vector_norm(flat.gradient.sub_(flat.trainable)))

    def pop_episodes(self) -> Sequence[Episode]:
        episodes, self._episodes = self._episodes, []
        return episodes


def _parse_steps(result: Any) -> int:
    """Validate the step count that an update returned. NumPy and torch integers are accepted."""
    try:
        steps = 0 if isinstance(result, bool) else operator.index(result)
    except TypeError:
        steps = 0
    if steps < 1:
        raise SimulatorError(
            f"{FIELD}: update() returned {STEPS!r}: {result!r:.80}; it must be a whole number of at least 1, which "
            "counts towards spec.totalSteps"
        )
    return steps
