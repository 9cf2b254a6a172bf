"""The one object that turns stored rewards into those that critics learn from.

reward = clip(clip(stored reward, rewardRange), -bound, bound) / scale
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.replay.experience import Experience
from gala_worker.algorithms.replay.rewards.outliers import OUTLIER_RATIO, find_divergence
from gala_worker.algorithms.replay.rewards.sizes import measure_excess
from gala_worker.algorithms.replay.steps.buffer import Steps
from gala_worker.environments.base import Rewards
from gala_worker.system.hardware.backend import Number

SCALE_RATE: Final = 0.05
"""The share by which the ring's reward scale approaches this learner's in one `divide`."""
SCALE_GROWTH: Final = 1.02
"""The growth of the buffer after which its rewards are measured again, or fewer steps if it is full."""
MAX_OUTLIERS: Final = 2
OUTLIER_FACTOR: Final = 1000.0
"""Up to `MAX_OUTLIERS` rewards, such as a diverging simulation's, are clipped to this many times the next largest."""
DIVERGED_FACTOR: Final = 1e6
"""Beyond this many times, they count as that next largest. Unlike the first success in a task with small costs, they
teach nothing, and at `OUTLIER_FACTOR` they would drown all others."""
LONE_FACTOR: Final = 10.0
"""A lone loss of over `OUTLIER_RATIO` times all other rewards counts as this many times them, until there is another.
The critics would otherwise fit it, and the actor would avoid its surroundings for good."""


class RewardScale:
    """One learner's view of the scale. Only `allow_for` waits for a GPU."""

    def __init__(self, shared: Tensor, hyper: Hyperparameters) -> None:
        """`shared` [] is the scale in the policy, which the ring averages."""
        self._shared, self._range = shared, hyper.reward_bounds
        self._normalises = not hyper.reward_clipping if hyper.normalize_rewards is None else hyper.normalize_rewards
        self.compresses_penalties = True
        """False in a run that began without `value_curve`, whose critics are in units of the root mean square."""
        self.excess = 1.0
        """The root mean square of the rewards over their scale. It exceeds 1 where rare penalties dominate."""
        self.own: float | None = None
        """The scale of this learner's experience; None without rewards, or if they are not normalised."""
        self._bound, self._next_measurement, self._max_scale = np.inf, 0.0, max(map(abs, self._range))
        self._measured, self._largest = 0, 0.0
        """`ReplayBuffer.added` at the last `follow`, and the largest magnitude of a reward at the last measurement."""
        self._lacking, self._lacking_scale = 0, 0.0

    def clip(self, rewards: Rewards) -> npt.NDArray[np.float64]:
        """Return stored rewards [N] for `divide`."""
        return self.limit(rewards).clip(-self._bound, self._bound)

    def divide(self, clipped: Tensor, own: Number | None) -> Tensor:
        """Move the ring's scale towards `own`, and return the rewards [N] to learn from. It is a step function."""
        if not self._normalises:
            return clipped.float()
        shared = self._read_shared()
        if own is not None:  # a far smaller scale would give the critics huge targets while it rises
            shared = torch.where(shared == 0, own, shared + SCALE_RATE * (own - shared)).clamp_(min=own / 4)
            self._shared.copy_(shared)
        return (clipped / torch.where(shared == 0, 1.0, shared)).float()

    def limit(self, rewards: Rewards) -> npt.NDArray[np.float64]:
        """Return rewards within `rewardRange`. The buffer keeps the whole ones, so a resume may change the range."""
        return rewards.astype(np.float64).clip(*self._range)

    @property
    def clipped_at(self) -> float | None:
        """The bound on lone outliers, if a reward is beyond it."""
        return self._bound if self._largest > self._bound else None

    def allow_for(self, lacking: int) -> None:
        """Note that the present scale is also that of this many steps, which the buffer lacks.

        A trained policy's rewards alone have another scale, and a quick change to it would spoil the critics.
        """
        self._lacking_scale, self._next_measurement = float(self._read_shared()), 0.0
        self._lacking = lacking if self._lacking_scale else 0

    def follow(self, experience: Experience, drawn: Steps) -> bool:
        """Measure `own` and `excess` again if the experience has changed enough, and return whether it has.

        With hindsight the `drawn` steps count too, since the real ones may have no success to take a scale from.
        """
        if not self._normalises:
            return False
        buffer, relabelled = experience.buffer, [] if experience.hindsight is None else [drawn.rewards]
        new = buffer.read(max(self._measured, buffer.added - len(buffer)), buffer.added).rewards
        largest, self._measured = np.abs(self.limit(np.concatenate([new, *relabelled]))).max(initial=0.0), buffer.added
        if is_due := buffer.added >= self._next_measurement or bool(largest > 2 * self._largest):
            self._measure(experience, relabelled)
            self._next_measurement = buffer.added + (SCALE_GROWTH - 1) * len(buffer)
        return is_due

    def _read_shared(self) -> Tensor:
        """Return the ring's scale. One beyond `rewardRange` is from before that was set."""
        return self._shared.double().clamp_(max=self._max_scale)

    def _measure(self, experience: Experience, relabelled: Sequence[Rewards]) -> None:
        buffer, stored = experience.buffer, list(experience.sources.values())
        sources = [self.limit(each) for each in (*(steps.rewards for steps in stored), *relabelled)]
        ordered = np.abs(np.concatenate([*sources, np.zeros(MAX_OUTLIERS + 1)]))
        ordered.partition(-MAX_OUTLIERS - 1)
        self._largest, usual = float(ordered.max()), float(ordered[-MAX_OUTLIERS - 1])
        self._bound = (usual if self._largest > DIVERGED_FACTOR * usual else OUTLIER_FACTOR * usual) or np.inf
        second, lowest = float(np.sort(ordered[-MAX_OUTLIERS:])[-2]), min(each.min() for each in sources)
        if self.compresses_penalties and -lowest > OUTLIER_RATIO * second > 0:
            self._bound = min(self._bound, LONE_FACTOR * second)
        sources = [each.clip(-self._bound, self._bound) for each in sources]
        squares = np.array([np.square(each).mean() for each in sources])
        self.excess = measure_excess(sources) if self.compresses_penalties else 1.0
        if self.excess > 1 and self._is_excess_of_divergence(stored, sources):
            self.excess = 1.0  # critics that resolve a divergence make the actor flee from it
        squares /= self.excess**2
        lacking = min(self._lacking, buffer.capacity - len(buffer))
        squares[0] += lacking / (lacking + len(buffer)) * (self._lacking_scale**2 - squares[0])
        self.own = float(np.sqrt(squares.mean())) or None

    def _is_excess_of_divergence(self, stored: Sequence[Steps], clipped: Sequence[npt.NDArray[np.float64]]) -> bool:
        """Return whether the `clipped` rewards of the stored steps have no excess without a diverged episode."""
        masks = [find_divergence(each, self.limit(each.rewards)) for each in stored]
        others = [rewards[~mask] for rewards, mask in zip(clipped, masks, strict=False) if not mask.all()]
        return any(map(np.any, masks)) and (not others or measure_excess(others) == 1)
