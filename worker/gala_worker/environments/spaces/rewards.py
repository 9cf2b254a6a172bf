"""The conversion of an environment's rewards to the learner's type."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt

_LARGEST: Final = float(np.finfo(np.float32).max)


def narrow_rewards(rewards: npt.NDArray[Any]) -> npt.NDArray[np.float32]:
    """Return them as float32. A finite one beyond that type's range stays finite, so `rewardRange` can bound it."""
    if np.count_nonzero(np.abs(rewards) > _LARGEST):
        rewards = np.where(np.isinf(rewards), rewards, rewards.clip(-_LARGEST, _LARGEST))
    return rewards.astype(np.float32)
