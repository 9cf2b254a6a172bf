"""Native Atari emulators in groups that take turns, so that some step while a GPU acts for the others, or learns."""

from __future__ import annotations

import itertools
from collections import deque
from dataclasses import fields, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from gala.spec import Environment
from gala_worker.environments.atari.simulators import AtariSimulators
from gala_worker.environments.base import Episode, Flags, Observations, Transition, WithoutAttributes


class EmulatorGroups(WithoutAttributes):
    """Implements `Simulators`, with the games that one `AtariSimulators` of the same size would play."""

    def __init__(self, environment: Environment, num: int, *, threads: int, groups: int) -> None:
        """Each group has that many `threads`."""
        self.rows = [slice(*pair) for pair in itertools.pairwise(num * index // groups for index in range(groups + 1))]
        self._groups = [AtariSimulators(environment, each.stop - each.start, threads=threads) for each in self.rows]
        self._idle, self._stepping = (
            deque(zip(self.rows, self._groups, strict=True)),
            deque[tuple[slice, AtariSimulators]](),
        )
        first, self.num_simulators = self._groups[0], num
        self.observation_space, self.max_episode_steps = first.observation_space, first.max_episode_steps
        self.action_space = self.environment_action_space = first.action_space

    def send(self, actions: npt.NDArray[Any]) -> None:
        """Start a step of the group that has been idle the longest; after a reset, of each in the order of `rows`."""
        self._idle[0][1].send(actions)
        self._stepping.append(self._idle.popleft())

    def receive(self) -> tuple[slice, Transition]:
        """Wait for the step that began first, and return its rows and its results."""
        rows, group = self._stepping.popleft()
        self._idle.append((rows, group))
        return rows, group.receive()

    def _settle(self) -> None:
        while self._stepping:
            self.receive()
        self._idle = deque(zip(self.rows, self._groups, strict=True))

    def reset(self, seed: int) -> Observations:
        """See `Simulators.reset`."""
        self._settle()
        return np.concatenate([group.reset(seed + rows.start) for rows, group in self._idle])

    def step(self, actions: npt.NDArray[Any]) -> Transition:
        """Step all groups, none of which may be stepping."""
        for rows in self.rows:
            self.send(actions[rows])
        steps = [self.receive()[1] for _ in self.rows]
        parts: list[Any] = [np.concatenate([getattr(each, it.name) for each in steps]) for it in fields(Transition)[:6]]
        return Transition(*parts)

    def dismiss(self, which: Flags) -> None:
        """Do nothing: these are not for evaluations."""

    def pop_episodes(self) -> list[Episode]:
        """Return the full episodes that ended since the last call, group by group."""
        ended = (
            (rows, each) for rows, group in zip(self.rows, self._groups, strict=True) for each in group.pop_episodes()
        )
        return [replace(each, simulator=rows.start + (each.simulator or 0)) for rows, each in ended]

    def close(self) -> None:
        """End the emulators' threads, once their steps have ended."""
        self._settle()
        for group in self._groups:
            group.close()
