"""Environments that use what a learner uses too: its seed for torch, its signal handlers and its GPU."""

from __future__ import annotations

import ctypes
import os
import signal
from pathlib import Path
from typing import Any, ClassVar

import gymnasium
import numpy as np
import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, VectorEnv

NUMBER = spaces.Box(-np.inf, np.inf, (1,))
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


class Noise(VectorEnv):
    """Shows a normal number, and pays its product with the action: 0 on average if the action ignores it."""

    metadata: ClassVar = {"autoreset_mode": AutoresetMode.SAME_STEP}
    single_observation_space = single_action_space = NUMBER

    def __init__(self, num_envs: int, is_global: bool = False) -> None:
        self.num_envs = num_envs
        self.generator = torch.default_generator if is_global else torch.Generator()

    def show(self) -> torch.Tensor:
        self.numbers = torch.randn(self.num_envs, 1, generator=self.generator)
        return self.numbers

    def reset(self, *, seed: Any = None, options: Any = None) -> Any:
        if seed is not None:
            self.generator.manual_seed(seed)
        self.time = 0
        return self.show(), {}

    def step(self, actions: torch.Tensor) -> Any:
        rewards, self.time = (actions * self.numbers)[:, 0], self.time + 1
        over = torch.full((self.num_envs,), self.time % 200 == 0)
        return self.show(), rewards, over, torch.zeros_like(over), {}


class SingleNoise(gymnasium.Env):
    """`Noise` as a single environment."""

    observation_space = action_space = NUMBER

    def __init__(self, is_global: bool = False) -> None:
        self.noise = Noise(1, is_global)
        if not is_global:
            self.generator = self.noise.generator

    def reset(self, *, seed: Any = None, options: Any = None) -> Any:
        return self.noise.reset(seed=seed)[0][0].numpy(), {}

    def step(self, action: Any) -> Any:
        numbers, rewards, over, *_ = self.noise.step(torch.tensor(action)[None])
        return numbers[0].numpy(), float(rewards[0]), bool(over[0]), False, {}


def take_signals(natively: bool = False) -> None:
    """Make SIGTERM and SIGINT end the process at once."""
    for number in STOP_SIGNALS:
        if natively:
            libc = ctypes.CDLL(None)
            libc.signal(number, libc._exit)
        else:
            signal.signal(number, lambda *_: os._exit(0))


class Launcher(Noise):
    """Takes the stop signals in its constructor, `reset` and `step`. Its step 50 sends `number` to its own process."""

    def __init__(self, num_envs: int, number: int, marker: str) -> None:
        super().__init__(num_envs)
        self.number, self.marker = number, Path(marker)
        take_signals()

    def reset(self, *, seed: Any = None, options: Any = None) -> Any:
        take_signals(natively=True)
        return super().reset(seed=seed)

    def step(self, actions: torch.Tensor) -> Any:
        take_signals()
        if self.time == 50:
            self.marker.touch()
            signal.raise_signal(self.number)
        return super().step(actions)


class HiddenGpu(SingleNoise):
    """Keeps a tensor on `device`, as a learned simulator does, and returns arrays."""

    def __init__(self, device: str) -> None:
        super().__init__()
        self.weights = torch.ones(8, device=device)
