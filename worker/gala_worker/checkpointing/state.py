"""A learner's counters, and the conversion between its live state and a `LearnerCheckpoint`.

The worker restores a state at start-up, from its checkpoint or from a peer. It captures one for every checkpoint and
for every joining peer.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import astuple, dataclass, field
from typing import Any, Final

import torch
from torch import Tensor

from gala import names
from gala.errors import CheckpointError
from gala.support.safe_json import number
from gala_worker.checkpointing.checkpoint import NUM_FROZEN, VECTOR, LearnerCheckpoint
from gala_worker.model.flat import FlatState
from gala_worker.rollout.rewards import ReturnStatistics
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

ACTION_GENERATOR = "generator.actions"
EPISODES_IN_MEAN: Final = 100
"""The number of recent episodes in the mean training return."""


@dataclass(slots=True)
class Counters:
    """A learner's training counters. Owned by the learner thread."""

    updates: int = 0
    """Parameter updates; also the version of the parameters that it sends to its peers."""
    steps: int = 0
    """Environment steps of this rank, across restarts."""
    skipped_updates: int = 0
    """Updates in which a non-finite gradient was discarded; see `training.checks.skipped_updates`."""
    episodes: int = 0
    returns: deque[float] = field(default_factory=lambda: deque(maxlen=EPISODES_IN_MEAN))
    """Undiscounted returns of this rank's last complete episodes; with many simulators, only their mean."""
    return_statistics: ReturnStatistics = field(default_factory=ReturnStatistics)
    """Running statistics of the discounted return, for reward normalisation."""
    wall_seconds: float = 0.0
    """Training time since the run's first start, without downtime."""
    epoch: int = 0
    progress: dict[int, int] = field(default_factory=dict)
    """Steps of every rank, as far as this learner knows."""
    adopted: int = 0
    """The part of `steps` that was taken over from other ranks' records, and not made by this process."""
    uncounted: int = 0
    """Gossip: the part of `progress` that these parameters lack. It was discarded, or has not arrived yet."""
    missed: int = 0
    """The part of `global_steps` that these parameters lack, because the run has ended without them."""
    history: dict[int, int] = field(default_factory=dict)
    """Gossip: the steps of every rank that have gone into the parameters. Not in checkpoints."""
    tolerated: int = 0
    """Gossip: `History.final_tolerance`."""
    discarded: int = 0
    """Gossip: the part of `steps` that went into parameters which were lost or replaced."""
    lost: int = 0
    """The steps that its replay buffer lacks, with those of the ranks that have left it theirs. Not in checkpoints."""
    repeated: int = 0
    """With a replay buffer: the steps that it has made besides `steps`, which a kill has turned back. Likewise."""

    def adopt_steps(self, steps: int) -> None:
        """Continue from the step count that other ranks recorded for this rank before its restart."""
        self.adopted += steps - self.steps
        self.steps = steps

    @property
    def global_steps(self) -> int:
        """Environment steps of all learners together, as far as this learner knows."""
        return sum(self.progress.values()) - self.uncounted


def capture(
    flat: FlatState,
    optimizer_state: Mapping[str, Tensor],
    counters: Counters,
    generator: torch.Generator | None = None,
    *,
    weight: float = 1.0,
) -> LearnerCheckpoint:
    """Return a copy of the learner's state. Pass `generator` for a checkpoint, and omit it for a joining peer.

    Args:
        weight: the push-sum weight, stored for averaging checkpoints. A restarted learner begins with 1.0.
    """
    kept = {VECTOR: flat.gather(), **optimizer_state}
    tensors = {name: tensor.detach().to("cpu", copy=True) for name, tensor in kept.items()}
    if flat.num_frozen:
        tensors[NUM_FROZEN] = torch.tensor(flat.num_frozen)
    for_peer = {}
    if generator is not None:
        tensors[ACTION_GENERATOR] = generator.get_state()
    elif counters.history:
        for_peer["history"] = {str(rank): steps for rank, steps in counters.history.items()}
    return LearnerCheckpoint(
        tensors=tensors,
        counters={
            "updates": counters.updates,
            "steps": counters.steps,
            "skippedUpdates": counters.skipped_updates,
            "episodes": counters.episodes,
            "returns": [value for value in counters.returns if math.isfinite(value)],
            "earned": astuple(counters.return_statistics),
            "wallSeconds": counters.wall_seconds,
            "epoch": counters.epoch,
            "progress": {str(rank): steps for rank, steps in counters.progress.items()},
            "weight": weight,
            **for_peer,
        },
        schema_hash=flat.schema.hash,
        global_steps=counters.global_steps - counters.missed,
    )


def restore(
    candidates: Iterable[LearnerCheckpoint | None], rank: int, flat: FlatState, optimizer_state: Mapping[str, Tensor]
) -> tuple[LearnerCheckpoint, Counters] | None:
    """Load the candidate that was trained for the most steps, and return it with its counters.

    Unusable candidates are skipped with a warning. The steps of the other candidates are discarded with their
    parameters. A peer's state, recognised by having no RNG state, contributes no episodes and no skipped updates: those
    come from the local checkpoint.

    Returns None and changes nothing if no candidate is usable.
    """
    usable = []
    for candidate in filter(None, candidates):
        try:
            usable.append((candidate, *_read(candidate, flat, optimizer_state)))
        except CheckpointError as error:
            notify(f"cannot restore a state: {error}", source=log.name)
    if not usable:
        return None
    furthest, tensors, counters = max(usable, key=lambda found: found[0].global_steps)
    counters.missed = max(0, counters.global_steps - max(0, furthest.global_steps))
    counters.steps = counters.progress.get(rank, 0)
    if ACTION_GENERATOR not in furthest.tensors:
        local_counters = next((known for found, _, known in usable if ACTION_GENERATOR in found.tensors), Counters())
        counters.episodes, counters.skipped_updates = local_counters.episodes, local_counters.skipped_updates
        counters.returns = local_counters.returns
    flat.scatter(furthest.tensors[VECTOR])
    for local, found in tensors:
        local.copy_(found)
    return furthest, counters


def restore_training_state(
    state: LearnerCheckpoint, flat: FlatState, optimizer_state: Mapping[str, Tensor], counters: Counters
) -> None:
    """Take the optimiser's state, the reward scale and the training time from a peer, but not its parameters.

    Raises: CheckpointError if the state does not fit; nothing is changed then.
    """
    tensors, found = _read(state, flat, optimizer_state)
    for local, tensor in tensors:
        local.copy_(tensor)
    statistics = counters.return_statistics  # the collector holds this object
    statistics.count, statistics.mean, statistics.variance = astuple(found.return_statistics)
    counters.wall_seconds = max(counters.wall_seconds, found.wall_seconds)


def _read(
    checkpoint: LearnerCheckpoint, flat: FlatState, optimizer_state: Mapping[str, Tensor]
) -> tuple[list[tuple[Tensor, Tensor]], Counters]:
    """Return the optimiser's (destination, source) tensor pairs and the counters.

    Raises: CheckpointError if they or the stored vector do not fit.
    """
    stored = torch.empty(flat.schema.num_stored, dtype=torch.float32, device="meta")
    _check_tensor(checkpoint.tensors.get(VECTOR), VECTOR, stored)
    found = {
        name: flat.fit_optimizer_state(tensor) for name, tensor in checkpoint.tensors.items() if name in optimizer_state
    }
    pairs = [(tensor, _check_tensor(found.get(name), name, tensor)) for name, tensor in optimizer_state.items()]
    return pairs, _parse_counters(checkpoint.counters)


def _check_tensor(tensor: Tensor | None, name: str, like: Tensor) -> Tensor:
    if tensor is None or tensor.shape != like.shape or tensor.dtype != like.dtype:
        found = "nothing" if tensor is None else f"{tensor.dtype} {list(tensor.shape)}"
        raise CheckpointError(f"{name} should be {like.dtype} {list(like.shape)}, found {found}")
    return tensor


def _parse_counters(document: Mapping[str, object]) -> Counters:
    try:
        progress, history = document["progress"], document.get("history", {})
        if not (isinstance(progress, Mapping) and isinstance(history, Mapping)):
            raise TypeError("progress is not a map")
        counters = Counters(
            updates=int(document["updates"]),  # type: ignore[call-overload]
            steps=int(document["steps"]),  # type: ignore[call-overload]
            skipped_updates=int(document.get("skippedUpdates", 0)),  # type: ignore[call-overload]
            episodes=int(document["episodes"]),  # type: ignore[call-overload]
            returns=deque(_finite_numbers(document.get("returns")), EPISODES_IN_MEAN),
            return_statistics=_parse_return_statistics(document.get("earned")),
            wall_seconds=float(document["wallSeconds"]),  # type: ignore[arg-type]
            epoch=int(document["epoch"]),  # type: ignore[call-overload]
            progress={int(rank): int(steps) for rank, steps in progress.items()},
            history={int(rank): int(steps) for rank, steps in history.items()},
        )
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise CheckpointError(f"its counters cannot be read: {error}") from error
    local = (counters.updates, counters.skipped_updates, counters.steps, counters.episodes, counters.epoch)
    amounts = (*local, *counters.progress.values(), *counters.history.values())
    if not all(0 <= amount < names.COUNT_LIMIT for amount in amounts):
        raise CheckpointError("its counters are negative or impossibly large")
    if not all(0 <= rank < names.MAX_LEARNERS for rank in (*counters.progress, *counters.history)):
        raise CheckpointError(f"its progress has a rank outside 0 to {names.MAX_LEARNERS - 1}")
    if not (math.isfinite(counters.wall_seconds) and counters.wall_seconds >= 0):
        raise CheckpointError(f"its wallSeconds cannot be {counters.wall_seconds}")
    return counters


def _parse_return_statistics(document: Any) -> ReturnStatistics:
    """Parse the return statistics; empty if they are missing or invalid, as in runs without reward normalisation."""
    found = tuple(_finite_numbers(document))
    if len(found) != 3 or min(found[0], found[2]) < 0:
        return ReturnStatistics()
    return ReturnStatistics(int(found[0]), *found[1:])


def _finite_numbers(document: Any) -> Iterable[float]:
    """Return the finite numbers in a JSON list; none if `document` is not a list."""
    found = map(number, document if isinstance(document, list) else ())
    return (value for value in found if value is not None)
