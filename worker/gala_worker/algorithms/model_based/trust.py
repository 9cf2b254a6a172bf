"""How far GALA-MB trusts its model. An *error* is one of `fitting.measure_errors`: 0 is exact, and 1 is untrained."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from gala_worker.algorithms.model_based.fitting import MIN_ERROR, Examples
from gala_worker.algorithms.model_based.imagination import Imagination
from gala_worker.algorithms.model_based.limits import Allowance

FIRST_PULL: Final = 20.0
ERROR_PULL: Final = 30.0
MAX_ERROR: Final = 3.0
SHARES: Final = (1.0, 0.7, 0.3)
MAX_GAIN: Final = 0.5
"""The most that a rollout's gain over the controller counts, in reward sizes for each step, unless twice the lower
quartile is more, as with a poor controller. Losses count in full. A few huge gains are usually the model's errors."""
OVERFIT: Final = 1.3
"""The ratio of the error on held-out steps to that on the others, above which the weight decay rises."""
DECAY_RANGE: Final = (2e-5, 2e-3)
DECAY_CHANGES: Final = (0.9, 1.15)
LAST_NOISE: Final = 0.3
NOISE_STEPS: Final = 4000
FREEDOM_STEPS: Final = 2000
"""Without a controller, the range of the policy's means widens over these steps. A mean would otherwise run to a bound
for the rewards that the model learns first, and from there its noise would not reach the others."""


def compute_pull(error: float, steps: float) -> float:
    """Return the cost of a correction's mean square, in reward sizes for each step.

        pull = FIRST_PULL / k^2 + ERROR_PULL x error^8 / k,    k = the steps learned from / 1000

    The second term fades too, since an error that lasts is the simulator's own noise, which more steps average out.
    """
    error, thousands = min(error, MAX_ERROR) if math.isfinite(error) else MAX_ERROR, steps / 1000
    return FIRST_PULL / thousands**2 + ERROR_PULL * error**8 / thousands


def count_gains(gains: Tensor, costs: Tensor | float = 0.0) -> Tensor:
    """Return what a correction's gains and costs [E, K, N] from `Imagination.compare` count, for each share [K]."""
    most = (2 * gains.detach()[:, 0].quantile(0.25)).clamp(min=MAX_GAIN)
    return (torch.where(gains > 0, most * torch.tanh(gains / most), gains) - costs).mean((0, 2))


def rate_shares(
    imagination: Imagination, starts: Examples, act: Callable[[Tensor], Tensor], allowance: Allowance | None = None
) -> Tensor:
    """Return what the gains of a correction's `SHARES` count."""
    return count_gains(*imagination.compare(starts, act, *SHARES, allowance=allowance)[1:]).nan_to_num(-math.inf)


def choose_share(counted: Tensor) -> float:
    """Return the best share by `rate_shares`, or 0. Gradients do not lead out of one whose rollouts all fail."""
    return SHARES[int(counted.argmax())] if counted.max() >= 0 else 0.0


def predict_gain(imagination: Imagination, starts: Examples, act: Callable[[Tensor], Tensor]) -> Tensor:
    """Return the correction's gain [] over the controller, in reward sizes for each step.

    That is the mean gain of correcting one stored step and no later one (Kakade and Langford 2002, lemma 6.1). Whole
    rollouts would understate it, since the model's states lack the disturbances that a correction answers.
    """
    first = act(starts.states[0])
    zero, once = torch.zeros_like(first), iter([first])
    corrected, bare = (imagination.play(starts, each) for each in (lambda _: next(once, zero), lambda _: zero))
    return (corrected.returns - bare.returns)[:, 0].mean()


def adapt_decays(decays: Tensor, held_out: Tensor, learned: Tensor) -> Tensor:
    """Return the weight decays for the next round, given the errors of their networks."""
    ratios = ((held_out + MIN_ERROR) / (learned + MIN_ERROR) / OVERFIT).nan_to_num(1.0)
    return (decays * ratios.clamp(*DECAY_CHANGES)).clamp(*DECAY_RANGE)


def narrow_noise(first: float, steps: float) -> float:
    """Return the noise of a policy without a controller. It falls to the share `LAST_NOISE` in `NOISE_STEPS`."""
    return first * math.pow(LAST_NOISE, min(1.0, steps / NOISE_STEPS))
