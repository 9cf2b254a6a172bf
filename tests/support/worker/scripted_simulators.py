"""Simulators with scripted episode lengths, and policies for them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import gymnasium
import numpy as np

from gala.spec import GalaRun, RunSpec, parse
from gala_worker.environments import Episode, Transition
from gala_worker.model import PolicyNetwork, make_policy


class Scripted:
    """Simulator i runs episodes of `lengths[i]` steps in turn, with a reward of 1 for each step."""

    observation_space = gymnasium.spaces.Box(-10, 10, (1,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(
        self,
        lengths: Sequence[Sequence[int]],
        *,
        truncate: bool = False,
        invalid_at: Sequence[int] = (),
        limit: int | None = None,
    ) -> None:
        self.num_simulators = len(lengths)
        self.max_episode_steps = limit
        self.actions: list[np.ndarray] = []
        self.dismissals: list[tuple[int, list[bool]]] = []
        """For each `dismiss` call: the steps so far, and the mask."""
        self._lengths = lengths
        self._truncate = truncate
        self._invalid_at = invalid_at

    def reset(self, seed: int) -> np.ndarray:
        self._episodes = [0] * self.num_simulators
        self._steps = [0] * self.num_simulators
        self._over = [False] * self.num_simulators
        self.actions.clear()
        return np.zeros((self.num_simulators, 1), np.float32)

    def step(self, actions: np.ndarray) -> Transition:
        self.actions.append(actions.copy())
        n = self.num_simulators
        rewards = np.ones(n, np.float32)
        ended, valid, starts = np.zeros(n, bool), np.ones(n, bool), np.zeros(n, bool)
        for i in range(n):
            if self._over[i]:
                self._over[i], self._steps[i] = False, 0
                rewards[i], valid[i], starts[i] = 9.0, False, True  # the reward of a reset step, which must not count
                continue
            self._steps[i] += 1
            valid[i] = self._steps[i] not in self._invalid_at
            if self._steps[i] == self._lengths[i][min(self._episodes[i], len(self._lengths[i]) - 1)]:
                self._episodes[i] += 1
                self._over[i] = ended[i] = True
        nothing = np.zeros(n, bool)
        observations = np.array(self._steps, np.float32)[:, None]
        return Transition(
            observations,
            rewards,
            nothing if self._truncate else ended,
            ended if self._truncate else nothing,
            valid,
            starts,
        )

    def dismiss(self, which: np.ndarray) -> None:
        self.dismissals.append((len(self.actions), which.tolist()))

    def pop_episodes(self) -> list[Episode]:
        return []

    def close(self) -> None:
        pass


def policy_for(simulators: Any, **options: Any) -> PolicyNetwork:
    return make_policy(simulators.observation_space, simulators.action_space, spec(**options).policy, seed=1).eval()


def spec(environment: str = "CartPole-v1", *, episodes: int = 2, **policy: Any) -> RunSpec:
    run: GalaRun = parse(
        {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {"name": "test"},
            "spec": {
                "algorithm": "GALA-A2C",
                "environment": {"id": environment},
                "learners": 2,
                "policy": policy,
                "evaluation": {"episodes": episodes},
            },
        }
    )
    return run.spec
