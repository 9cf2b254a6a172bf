"""A learner's mode, as its log and /status show it. `gala.spec.mode` decides it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

Mixing = Literal["average", "by-steps", "plain-average", "push-sum"]
_UPDATES: Final = {
    "rollouts": "whole rollouts",
    "window": "rolling window",
    "replay": "replay buffer",
    "custom": "custom trainer",
}


class Batch(NamedTuple):
    """A learner's part of the batch that PPO's learners share; see `gala.spec.batch`."""

    rollout_length: int
    minibatches: int
    """Those of one learner, in each epoch."""
    steps: int
    """The steps of an update, summed over all learners."""
    rate_weight: float = 1.0
    """The factor on the learning rate that makes up for the rounding of `minibatches`."""
    horizon: int = 0
    """The rollout that one learner would have. A rolling window replays a memory as far."""
    is_split: bool = False
    """Whether a learner has only a part of each minibatch."""

    def __str__(self) -> str:
        return (
            f"{self.steps:,} steps per update: each learner has rollouts of {self.rollout_length:,} and"
            f" {self.minibatches:,} minibatch{'es' * (self.minibatches > 1)}"
        )


@dataclass(frozen=True, kw_only=True, slots=True)
class Mode:
    """How a learner trains at present."""

    update: Literal["rollouts", "window", "replay", "custom"]
    stepping: Literal["lockstep", "independent"] | None
    """None for a custom trainer."""
    mixing: Mixing | None
    """The rule in effect; None without a ring."""
    relay: bool
    """Whether a late learner forwards the ring's messages."""
    boosts_late_steps: bool = False
    """Whether a late learner lengthens its steps, because its data may differ from the others'."""
    batch: Batch | None = None
    """None if each learner has the spec's `rolloutLength` and `minibatches`."""
    acting_share: float = 1.0
    """The measured share of the batch that is filled with steps. Absent agents and resets leave the rest empty."""
    reasons: tuple[str, ...] = ()
    """The cause of each fallback."""
    device: str = ""
    """The use of a GPU and of its graphs, with the cause of each fallback; empty without a GPU."""

    @property
    def is_interleaved(self) -> bool:
        """Whether the learner makes optimiser steps and exchanges between the environment steps of an update."""
        return self.update in ("window", "replay")

    @property
    def _true_batch(self) -> Batch | None:
        return self.batch and self.batch._replace(steps=round(self.batch.steps * self.acting_share))

    def to_json(self) -> dict[str, Any]:
        """Return the value of `mode` in /status."""
        fields: dict[str, Any] = {"update": self.update, "stepping": self.stepping, "mixing": self.mixing}
        if batch := self._true_batch:
            fields |= zip(("rolloutLength", "minibatches", "stepsPerUpdate"), batch[:3], strict=True)
        return {**fields, "relay": self.relay and self.mixing is not None, "description": str(self)}

    def __str__(self) -> str:
        parts = [
            _UPDATES[self.update],
            self.stepping and {"lockstep": "lockstep", "independent": "independent simulators"}[self.stepping],
            self.mixing and f"mixing {self.mixing}, {'relay' if self.relay else 'no relay'}",
        ]
        reasons = f" ({'; '.join(self.reasons)})" if self.reasons else ""
        return "; ".join(
            filter(None, (", ".join(filter(None, parts)) + reasons, str(self._true_batch or ""), self.device))
        )
