"""An image environment that a convolutional network learns within seconds."""

from __future__ import annotations

from typing import Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium import spaces

SIZE: Final = 36
"""The side of the smallest image that nature-32 takes."""
LAMP_SIZE: Final = 8
EPISODE_STEPS: Final = 10

Image = npt.NDArray[np.uint8]


class Lamp(gymnasium.Env[Image, np.int64]):
    """Each step shows a lamp on the left or the right, and rewards the action for that side with 1."""

    def __init__(self) -> None:
        self.observation_space = spaces.Box(0, 255, (SIZE, SIZE, 3), np.uint8)
        self.action_space = spaces.Discrete(2)
        self._steps = self._side = 0

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Image, dict[str, Any]]:
        super().reset(seed=seed)
        self._steps = 0
        return self._move_lamp(), {}

    def step(self, action: np.int64) -> tuple[Image, float, bool, bool, dict[str, Any]]:
        reward = float(action == self._side)
        self._steps += 1
        return self._move_lamp(), reward, self._steps == EPISODE_STEPS, False, {}

    def _move_lamp(self) -> Image:
        self._side, row, column = map(int, self.np_random.integers((2, SIZE - LAMP_SIZE, SIZE // 2 - LAMP_SIZE)))
        column += self._side * SIZE // 2
        image = np.zeros((SIZE, SIZE, 3), np.uint8)
        image[row : row + LAMP_SIZE, column : column + LAMP_SIZE] = 255
        return image
