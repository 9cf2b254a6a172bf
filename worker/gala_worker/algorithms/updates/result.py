"""The result of an update from a rollout, as A2C, PPO and IMPALA report it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, SupportsFloat

from gala_worker.algorithms.optimizers.rmsprop import Step
from gala_worker.algorithms.updates.losses import A2CLoss


@dataclass(frozen=True, slots=True)
class Update:
    """The loss, optimiser step and learning rate of one update."""

    loss: A2CLoss
    step: Step
    learning_rate: float
    details: Mapping[str, SupportsFloat] = field(default_factory=dict)
    """PPO's further fields for metrics.jsonl. They may be on a GPU, so they are only read when they are logged."""
    measures: Mapping[str, SupportsFloat] = field(default_factory=dict)
    """The same for numbers from the user's code, which go into the record's `measures`."""

    @property
    def update_norm(self) -> float | None:
        """Euclidean norm of the parameter change; None unless it was measured."""
        return self.step.update_norm

    @property
    def is_skipped(self) -> bool:
        """Whether an optimiser step was skipped for a non-finite gradient.

        PPO's other steps may still have been made.
        """
        return not self.step.gradient_norm < math.inf

    def record(self) -> dict[str, Any]:
        """Return the update's fields for metrics.jsonl."""
        return {
            "policyLoss": float(self.loss.policy),
            "valueLoss": float(self.loss.value),
            "entropy": float(self.loss.entropy),
            "gradientNorm": self.step.gradient_norm,
            "learningRate": self.learning_rate,
            **{name: float(value) for name, value in self.details.items()},
            **({"measures": {name: float(each) for name, each in self.measures.items()}} if self.measures else {}),
        }
