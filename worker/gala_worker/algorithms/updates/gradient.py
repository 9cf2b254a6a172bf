"""The interface through which A2C and PPO get gradients. `torch_gradient` and `numpy_gradient` implement it."""

from __future__ import annotations

import math
from typing import NamedTuple, Protocol, SupportsFloat

from torch import Tensor

from gala_worker.algorithms.updates.losses import A2CLoss
from gala_worker.rollout import Rollout


class Objective(NamedTuple):
    """The scheduled settings of PPO's loss."""

    clip_range: float
    entropy_coefficient: float
    advantage_scale: float | None = None
    """The divisor of normalised advantages; None for each minibatch's standard deviation."""
    advantage_centre: float | None = None
    """The number that is subtracted from them; None for each minibatch's mean."""
    outlier: float = math.inf
    """The clip range of a larger advantage, before normalisation, is wider in proportion to it."""
    kl_coefficient: float = 0.0
    """The weight in the loss of the KL from the policy that acted."""


class Terms(NamedTuple):
    """The measures of one PPO minibatch: numbers, or scalar tensors on the learner's device."""

    total: SupportsFloat
    policy: SupportsFloat
    value: SupportsFloat
    entropy: SupportsFloat
    kl: SupportsFloat
    """The approximate KL divergence from the policy that acted, on `Rollout.recent` steps; 0 without any."""
    clip_fraction: SupportsFloat
    steps: SupportsFloat
    """The number of valid transitions."""
    auxiliary: SupportsFloat = 0.0
    """A custom network's auxiliary loss, without its coefficient."""


class Gradient(Protocol):
    """Computes one policy's losses, and writes their gradient to `flat.gradient` [P]."""

    def differentiate_rollout(self, rollout: Rollout, entropy_coefficient: float) -> A2CLoss:
        """Differentiate A2C's loss on a whole rollout, with the inputs and activations that acting has cached."""

    def load(self, rollout: Rollout, *, recompute_values: bool) -> int:
        """Make a recorded rollout the source of minibatches, and compute its returns and advantages.

        Args:
            recompute_values: use the present critic's values instead of those from acting.

        Returns: the number of samples: transitions, time first; or columns, for a whole rollout with memory.
        """

    def differentiate(self, chosen: Tensor, objective: Objective) -> Terms:
        """Differentiate PPO's loss on the loaded samples with the indices `chosen` (int64, on the learner's device)."""

    def explain_variance(self) -> SupportsFloat:
        """Return the share of the loaded returns' variance that the values explain."""

    def measure_advantages(self) -> tuple[float, float]:
        """Return the mean and the variance of the loaded advantages, or 0 twice without any. This waits for a GPU."""

    def average(self, terms: list[Terms]) -> Terms:
        """Return the means of at least one result of `differentiate`, as tensors."""
