"""Batched environments in torch, in the forms that robotics libraries give them, and a short training loop."""

from __future__ import annotations

import json
import sys
from contextlib import closing
from typing import Any, ClassVar

import gymnasium
import numpy as np
import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, VectorEnv

from collectors import backend_of, build_collector
from gala.spec import Environment, RunSpec
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.environments import Simulators, make_simulators
from gala_worker.evaluation.evaluators import make_evaluator
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Collector

PPO_SETTINGS = {
    "rolloutLength": 32,
    "learningRate": 3e-3,
    "clipRange": 0.2,
    "discount": 0.5,
    "entropyCoefficient": 0,
    "epochs": 4,
    "minibatches": 4,
}


def describe(name: str, fields: dict[str, Any] | None = None, **kwargs: Any) -> Environment:
    return Environment.model_validate({"id": name, "kwargs": kwargs, **(fields or {})})


def make_spec(environment: dict[str, Any], **fields: Any) -> RunSpec:
    document = {"algorithm": "GALA-PPO", "learners": 1, "hyperparameters": PPO_SETTINGS, "worker": {"gpus": 0}}
    return RunSpec.model_validate({"environment": environment, **document, **fields})


def make_collector(simulators: Simulators, policy: Any, length: int, **options: Any) -> Collector:
    options = {"clip_rewards": False, "compute_type": torch.float32, "seed": 1, "record": True, **options}
    return build_collector(simulators, policy, rollout_length=length, **options)


def train_and_score(spec: RunSpec, updates: int = 15, device: str = "cpu") -> float:
    """Train with PPO in this process, and return the greedy score."""
    hyper = spec.hyperparameters
    with closing(make_simulators(spec.environment, spec.environment.simulators, seed=1)) as simulators:
        policy = make_policy(simulators.observation_space, simulators.action_space, spec.policy, seed=1).to(device)
        flat = FlatState(policy, policy.gossiped_buffers())
        rule = PPO(policy, flat, hyper, backend_of(policy))
        collector = make_collector(simulators, policy, hyper.rollout_length, discount=hyper.discount)
        for _ in range(updates):
            assert not rule.update(collector.collect(), 0.0).is_skipped
    with make_evaluator(spec, 10) as player:
        player.load_vector(flat.vector.cpu())
        return player.evaluate(mode="greedy", seed=5).mean_return


class Echo(VectorEnv):
    """Repeat the shown bit ten times. A process can hold one such scene or, with `once`, ever create one."""

    metadata: ClassVar = {"autoreset_mode": AutoresetMode.SAME_STEP}
    single_observation_space = spaces.Box(0.0, 1.0, (1,))
    single_action_space = spaces.Discrete(2)
    is_taken = False

    def __init__(self, num_envs: int, device: str = "cpu", once: bool = False) -> None:
        if Echo.is_taken:
            raise RuntimeError("this process has a scene already")
        Echo.is_taken, self.num_envs, self.device, self.once = True, num_envs, device, once
        self.time = torch.zeros(num_envs, dtype=torch.long, device=device)

    def show(self) -> torch.Tensor:
        self.bits = torch.randint(2, (self.num_envs,), device=self.device)
        return self.bits[:, None].float()

    def reset(self, *, seed: Any = None, options: Any = None) -> Any:
        self.time.zero_()  # fails if a step has replaced it in inference mode
        return self.show(), {}

    def step(self, actions: torch.Tensor) -> Any:
        rewards = actions.eq(self.bits).float()
        over = self.time == 9
        self.time = torch.where(over, 0, self.time + 1)
        return self.show(), rewards, over, torch.zeros_like(over), {}

    def close_extras(self, **options: Any) -> None:
        Echo.is_taken = self.once


class _Clocks:
    """Simulator i shows its step count in a buffer that it reuses, and meets a time limit after 2 + i steps.

    Args:
        final: the info key of the last observations, if any. `ended` gives only those of the episodes that ended.
        shapes: by key, the shape and dtype of further entries of the observation.
    """

    def __init__(self, num_envs: int, final: str = "final_obs", device: str = "cpu", shapes: Any = None) -> None:
        self.num_envs, self.final, self.device = num_envs, final, device
        more = {key: spaces.Box(0, 255, tuple(shape), dtype) for key, (shape, dtype) in (shapes or {}).items()}
        self.single_observation_space = spaces.Dict(policy=spaces.Box(0.0, 1e6, (1,)), **more)
        self.single_action_space = spaces.Box(2.0, 6.0, (2,))
        self.limits = torch.arange(num_envs, device=device) + 2
        self.time = torch.zeros(num_envs, 1, device=device)
        rng = np.random.default_rng(0)
        self.more = {
            key: torch.tensor(rng.integers(255, size=(num_envs, *space.shape)).astype(space.dtype), device=device)
            for key, space in more.items()
        }

    def reset(self, *, seed: Any = None, options: Any = None) -> Any:
        return {"policy": self.time.zero_(), **self.more}, {}

    def step(self, actions: torch.Tensor) -> Any:
        assert (actions.shape, actions.device.type) == ((self.num_envs, 2), self.device)
        self.actions = actions
        self.time += 1
        last, over = self.time.clone(), self.time[:, 0] >= self.limits
        self.time.masked_fill_(over[:, None], 0)
        info: dict[str, Any] = {"terms": {"time": last[:, 0]}, "log": {"Reward/all": last.new_full((), 7.0)}}
        if self.final == "ended":
            info["final_obs"] = {"policy": last[over]}
        elif self.final:
            info[self.final] = {"policy": last, **self.more}
        return {"policy": self.time, **self.more}, torch.ones_like(last[:, 0]), torch.zeros_like(over), over, info


class Clocks(_Clocks, VectorEnv):
    """Like ManiSkill's vector environment, it declares no autoreset mode."""


class IsaacClocks(_Clocks, gymnasium.Env):
    """Like Isaac Lab's environments, it is no `VectorEnv`."""

    is_vector_env = True


def make_wrapped_clocks(num_envs: int, **options: Any) -> Any:
    """Return a scene as `gymnasium.make` does, in a wrapper that hides its attributes."""
    return gymnasium.wrappers.OrderEnforcing(IsaacClocks(num_envs, **options))


def make_envpool(num_envs: int, simulator_seed: int) -> Any:
    import envpool

    return envpool.make_gymnasium("CartPole-v1", num_envs=num_envs, seed=simulator_seed, num_threads=1)


def make_jax(num_envs: int) -> Any:
    """Return `Echo` in JAX, with NEXT_STEP autoreset, behind Gymnasium's wrapper for torch."""
    import jax
    from gymnasium.wrappers.vector import JaxToTorch

    @jax.jit
    def advance(key, bits, time, actions):
        key, drawn = jax.random.split(key)
        rewards, time = (actions == bits) * 1.0, (time + 1) % 11
        return key, jax.random.randint(drawn, bits.shape, 0, 2), time, rewards

    class JaxEcho(VectorEnv):
        metadata: ClassVar = {"autoreset_mode": AutoresetMode.NEXT_STEP}
        single_observation_space, single_action_space = Echo.single_observation_space, Echo.single_action_space

        def reset(self, *, seed=None, options=None):
            self.key = jax.random.key(seed)
            self.bits = self.time = jax.numpy.zeros(num_envs, int)
            return self.bits[:, None] * 1.0, {}

        def step(self, actions):
            assert isinstance(actions, jax.Array)
            self.key, self.bits, self.time, rewards = advance(self.key, self.bits, self.time, actions)
            return self.bits[:, None] * 1.0, rewards, self.time == 10, self.time < 0, {}

    env = JaxEcho()
    env.num_envs = num_envs
    return JaxToTorch(env)


def try_libraries() -> None:
    """Print as JSON EnvPool's first observations for three seeds, and the scores with EnvPool and with JAX."""
    torch.set_num_threads(1)
    pool, starts = f"{__name__}:make_envpool", []
    for seed in (1, 1, 3):
        with closing(make_simulators(describe(pool), 2, seed=seed)) as simulators:
            starts.append(simulators.reset(seed).tolist())
    cartpole = make_spec({"id": pool, "simulators": 32}, hyperparameters=PPO_SETTINGS | {"discount": 0.98})
    in_jax = make_spec({"id": f"{__name__}:make_jax"})
    json.dump({"starts": starts, "envpool": train_and_score(cartpole), "jax": train_and_score(in_jax, 8)}, sys.stdout)
