"""The comparison of two outputs of a policy, with a tolerance for rounding."""

from __future__ import annotations

from typing import Final, NamedTuple

import torch
from torch import Tensor

from gala_worker.model.distributions import MASKED_LOGIT, ActionDistribution

MAX_KL: Final = 1e-3
"""The mean KL divergence that is tolerated, in nats: a tenth of the usual step of a PPO update."""
MAX_RELATIVE_ERROR: Final = 0.02
"""The tolerated error of the policy head's outputs, whatever the divergence: a narrow Gaussian magnifies rounding, and
a network may compute in bfloat16 or TF32 by itself."""
SAMPLES: Final = 16
"""Actions for each observation from which the divergence is estimated."""


class Difference(NamedTuple):
    """The difference between two outputs of a policy."""

    kl: float
    relative_error: float

    @property
    def is_significant(self) -> bool:
        """Whether it is more than rounding, and changes the actions."""
        return self.kl > MAX_KL and self.relative_error > MAX_RELATIVE_ERROR

    def __str__(self) -> str:
        return f"a KL divergence of {self.kl:.2g}, and outputs that differ by {self.relative_error:.0%}"


def compare_outputs(actions: ActionDistribution, expected: Tensor, found: Tensor) -> Difference:
    """Compare action parameters [N, A'] on the CPU. Rows that are not finite, as at an episode's end, are left out."""
    rows = expected.isfinite().all(1) & found.isfinite().all(1)
    if not rows.any():
        return Difference(0.0, 0.0)
    expected, found = (each[rows].repeat(SAMPLES, 1) for each in (expected, found))
    chosen = actions.sample_independently(expected, torch.Generator().manual_seed(0))
    log_ratio = (actions.log_prob(found, chosen) - actions.log_prob(expected, chosen)).double().clamp(max=10.0)
    heads = [each[:, : actions.num_outputs].double() for each in (expected, found)]
    one, other = (head.masked_fill(head.abs() >= -MASKED_LOGIT / 2, 0.0) for head in heads)
    error = (one - other).norm() / torch.maximum(one.norm(), other.norm()).clamp(min=1e-12)
    return Difference(float((log_ratio.expm1() - log_ratio).mean()), float(error))
