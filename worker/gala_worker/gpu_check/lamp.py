"""An image environment that a convolutional network learns within seconds, an encoder, and a form on the GPU."""

from __future__ import annotations

from typing import Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt
import torch
from gymnasium import spaces
from torch import Tensor, nn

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


class Lamps:
    """A batch of lamps on the GPU. An observation is the side, as 0 or 1."""

    is_vector_env = True

    def __init__(self, num_envs: int) -> None:
        self.single_observation_space, self.single_action_space = spaces.Box(0, 1, (1,)), spaces.Discrete(2)
        self.num_envs, self._steps, self._sides = num_envs, 0, torch.zeros(num_envs, 1, device="cuda")

    def reset(self, **_: Any) -> tuple[Tensor, dict[str, Any]]:
        """Start all episodes."""
        self._steps, self._sides = 0, torch.rand_like(self._sides).round()
        return self._sides, {}

    def step(self, actions: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor, dict[str, Any]]:
        """Reward the actions as `Lamp` does."""
        rewards = (actions == self._sides[:, 0]).float()
        self._steps, self._sides = self._steps + 1, torch.rand_like(self._sides).round()
        ended = torch.full_like(rewards, self._steps % EPISODE_STEPS == 0, dtype=torch.bool)
        return self._sides, rewards, ended, torch.zeros_like(ended), {}

    def close(self) -> None:
        """Do nothing."""


class Eye(nn.Module):
    """An encoder of the lamp's images, which moves itself to the GPU as the loaders of many pretrained models do."""

    def __init__(self, space: spaces.Box) -> None:
        super().__init__()
        layers = nn.Conv2d(space.shape[2], 4, 4, 2), nn.BatchNorm2d(4), nn.ReLU(), nn.AdaptiveMaxPool2d((1, 2))
        self.layers = nn.Sequential(*layers, nn.Flatten()).to("cuda" if torch.cuda.is_available() else "cpu")

    def forward(self, images: Tensor) -> Tensor:
        """Map uint8 images [B, H, W, 3] to features [B, 8], four for each side."""
        features: Tensor = self.layers(images.permute(0, 3, 1, 2) / 255)
        return features
