"""A2C and PPO learners with seeded random policies, settings and transitions."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from gymnasium import spaces

from collectors import build_collector
from gala.spec import Hyperparameters, Policy
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.algorithms.updates.result import Update
from gala_worker.backends.cpu.actors import MlpInputs
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.environments import Transition
from gala_worker.environments.spaces.packing import MaskedSpace
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Rollout
from gala_worker.rollout.rewards import ReturnStatistics, RewardNormalisation
from plain_path import plain_path

ACTIONS: dict[str, spaces.Space[Any]] = {
    "discrete": spaces.Discrete(3, start=1),
    "masked": spaces.Discrete(4),
    "multi-discrete": spaces.MultiDiscrete([2, 3]),
    "masked multi-discrete": spaces.MultiDiscrete([3, 2]),
    "continuous": spaces.Box(-2.0, 3.0, (3,), np.float32),
    "binary": spaces.MultiBinary(3),
}
VECTOR = spaces.Box(-np.inf, np.inf, (5,), np.float32)
IMAGE = spaces.Box(0, 3, (1, 2, 3), np.uint8)
NO_RING = SimpleNamespace(
    num_contributors=1,
    retention=1.0,
    slowness=1.0,
    find_progress=lambda update_steps: 0.0,
    is_complete=False,
    add_steps=lambda steps, update_steps, rate_factor: None,
    end_update=lambda: None,
    exchange=lambda is_due: None,
)
"""The ring of a single learner, for a `RollingUpdate`."""


class RandomSimulators:
    """Returns seeded random transitions whatever the actions. Terminal vectors are NaN, which must not matter."""

    max_episode_steps = None

    def __init__(self, actions: str, inner: spaces.Box, num: int) -> None:
        self.num_simulators, self._inner = num, inner
        self.action_space = ACTIONS[actions]
        mask_size = {"masked": 4, "masked multi-discrete": 5}.get(actions)
        self.observation_space = MaskedSpace(inner, mask_size) if mask_size else inner
        self.actions: list[np.ndarray] = []
        self.end_rate = 0.15
        self.spoil: Any = lambda step: None

    def reset(self, seed: int) -> np.ndarray:
        self._random, self._ended = np.random.default_rng(seed), np.zeros(self.num_simulators, np.bool_)
        return self._observe(self._ended)

    def step(self, actions: np.ndarray) -> Transition:
        self.actions.append(actions.copy())
        starts = self._ended
        self._ended = (self._random.random(len(starts)) < self.end_rate) & ~starts
        terminated = self._ended & (self._random.random(len(starts)) < 0.5)
        rewards = (self._random.normal(size=len(starts)) * ~starts).astype(np.float32)
        step = Transition(self._observe(terminated), rewards, terminated, self._ended & ~terminated, ~starts, starts)
        self.spoil(step)
        return step

    def _observe(self, terminated: np.ndarray) -> np.ndarray:
        shape = (self.num_simulators, *self._inner.shape)
        if self._inner is IMAGE:
            rows = self._random.integers(0, 4, shape, np.uint8)
        else:
            rows = (0.5 + self._random.standard_t(3, shape)).astype(np.float32)
            rows[terminated] = np.nan
        if not isinstance(self.observation_space, MaskedSpace):
            return rows
        masks = self._random.random((len(rows), self.observation_space.mask_size)) < 0.5
        masks[:, 1] = masks[:, 3] = True
        return self.observation_space.join(rows, masks)


class Learner:
    """A policy, its simulators and its update rule. All settings follow from `seed`, unless `changes` has them."""

    def __init__(self, algorithm: str, actions: str, seed: int, *, plain: bool, **changes: Any) -> None:
        random = np.random.default_rng([seed, list(ACTIONS).index(actions), algorithm == "PPO"])

        def pick(*options: Any) -> Any:
            return options[random.integers(len(options))]

        inner = changes.pop("inner", pick(VECTOR, VECTOR, IMAGE))
        self.simulators = RandomSimulators(actions, inner, changes.pop("simulators", pick(3, 8, 16)))
        network = Policy(
            recurrent=changes.pop("recurrent", False),
            hidden_sizes=pick([7], [16, 8], [5, 6, 7], [96, 96]),  # the last has products that go to torch
            activation=pick("tanh", "relu"),
            normalize_observations=seed % 2 == 0,
            initial_log_std=pick(0.0, -0.5),
        )
        settings = {
            "rollout_length": pick(2, 5, 12),
            "learning_rate": 3e-3,
            "discount": pick(0.9, 0.99),
            "gae_lambda": pick(None, 0.8),
            "value_coefficient": pick(0.25, 1.0),
            "entropy_coefficient": pick(0.0, 0.1),
            "loss_reduction": pick("mean", "sum"),
            "max_gradient_norm": pick(0.5, 100.0),
            "normalize_advantages": pick(True, False),
            "epochs": pick(2, 3),
            "minibatches": pick(1, 3),
            "clip_range": pick(0.02, 0.2),
            # Small epsilons would magnify the rounding of gradients that are nearly zero.
            "adam_epsilon": 1e-3,
            "rms_prop_epsilon": 1e-2,
        }
        hyper = self.hyper = Hyperparameters(**settings | changes)
        self.policy = make_policy(self.simulators.observation_space, ACTIONS[actions], network, seed=seed)
        self.flat = FlatState(self.policy, self.policy.gossiped_buffers())
        # A new policy is nearly uniform and has no biases, which would hide mistakes.
        self.flat.trainable.add_(torch.from_numpy(random.normal(0, 0.05, len(self.flat.trainable))))
        with plain_path() if plain else nullcontext():
            self.rule: A2C | PPO = A2C(self.policy, self.flat, hyper, CpuBackend())
            if algorithm == "PPO":
                self.rule = PPO(self.policy, self.flat, hyper, CpuBackend(), seed=seed)
            self.collector = build_collector(
                self.simulators,
                self.policy,
                rollout_length=hyper.rollout_length,
                clip_rewards=False,
                normalise_rewards=RewardNormalisation(hyper.discount, ReturnStatistics()),
                compute_type=torch.float32,
                seed=seed,
                record=algorithm == "PPO",
            )
        self.is_plain = plain

    def train(self) -> tuple[Rollout, Update]:
        rollout = self.collector.collect()
        assert isinstance(rollout.cache, MlpInputs) != self.is_plain
        update = self.rule.update(rollout, 0.25, measure_update=True)
        return rollout, update
