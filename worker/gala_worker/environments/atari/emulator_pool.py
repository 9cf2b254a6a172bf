"""A pool of Atari emulators that can be deactivated individually, for evaluations and for emulators in Python.

ale-py's vector environment always steps all of its emulators. A Breakout episode whose ball is stuck in a loop lasts
fifteen times as long as the others of its evaluation, and emulating those meanwhile would be wasted work.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import numpy.typing as npt

from gala_worker.environments.atari.python_emulator import PythonEmulator
from gala_worker.environments.base import Flags, Observations

with suppress(ModuleNotFoundError):  # other models load under a Python for which it has no wheel
    from ale_py.vector_env import AtariVectorEnv

Info = dict[str, npt.NDArray[np.int32]]
"""The key `lives`, with an array [B]."""


class EmulatorPool:
    """B vector environments of one emulator each, with the interface of a single vector environment."""

    def __init__(self, emulators: Sequence[AtariVectorEnv | PythonEmulator]) -> None:
        """Native emulators have a thread each and run concurrently; taking turns costs 10 to 15 % more CPU."""
        self._emulators = emulators
        self._active = list(range(len(emulators)))
        self._restarting: list[int] = []
        self.ale: Any = emulators[0].ale
        self.single_observation_space = emulators[0].single_observation_space
        self.single_action_space = emulators[0].single_action_space

    def reset(self, *, seed: npt.NDArray[Any]) -> tuple[Observations, Info]:
        """Activate all emulators and start their episodes with the seeds [B]."""
        self._active, self._restarting = list(range(len(self._emulators))), []
        observations, infos = zip(*(self._emulators[i].reset(seed=seed[i : i + 1]) for i in self._active), strict=True)
        return np.concatenate(observations), {"lives": np.concatenate([info["lives"] for info in infos])}

    def deactivate(self, which: Flags) -> None:
        """Stop stepping the emulators in the mask [B]. Their rows are zeros until the next `reset`."""
        self._active = [i for i in self._active if not which[i]]

    def restart(self, which: Flags) -> None:
        """Make the next step of the emulators in the mask [B] start a new episode, as after an episode's end."""
        self._restarting = np.flatnonzero(which).tolist()

    def step(self, actions: npt.NDArray[Any]) -> tuple[Observations, npt.NDArray[np.int32], Flags, Flags, Info]:
        """Execute the actions [B, ...]; return observations, rewards, terminated, truncated and info in new arrays."""
        restarting, self._restarting = self._restarting, []
        for i in self._active:
            if i not in restarting:
                self._emulators[i].send(actions[i : i + 1])
        num = len(self._emulators)
        observations = np.zeros((num, *(self.single_observation_space.shape or ())), np.uint8)
        rewards, lives = np.zeros((2, num), np.int32)
        terminated, truncated = np.zeros((2, num), np.bool_)
        for i in self._active:
            row = slice(i, i + 1)
            if i in restarting:
                observations[row], info = self._emulators[i].reset()
            else:
                observations[row], rewards[row], terminated[row], truncated[row], info = self._emulators[i].recv()
            lives[row] = info["lives"]
        return observations, rewards, terminated, truncated, {"lives": lives}

    def close(self) -> None:
        """Close the emulators. Their threads end when this object is freed."""
        for emulator in self._emulators:
            emulator.close()
