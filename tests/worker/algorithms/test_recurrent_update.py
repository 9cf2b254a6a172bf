"""Updates of a recurrent policy, from plain Gymnasium environments to the parameters, against loops in float64.

The oracle uses neither vector environments nor masks: it plays each simulator's episodes one after another.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import gymnasium
import numpy as np
import pytest
import torch
from torch import Tensor

from collectors import build_collector
from gala.spec import Hyperparameters, Policy
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from toy_environments import Make

pytestmark = pytest.mark.slow

T, B, SEED = 6, 3, 5
DISCOUNT, LAMBDA, CLIP = 0.9, 0.8, 0.1
INITIAL_STATE = torch.zeros(4).double()
"""The recurrent state at the start of an episode."""


class RandomEndings(gymnasium.Env[np.ndarray, int]):
    """Random observations and rewards; episodes terminate or are truncated at random."""

    observation_space = gymnasium.spaces.Box(-math.inf, math.inf, (3,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        return self._observe(), {}

    def step(self, action: int) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        reward, end = self.np_random.normal() + action, self.np_random.random()
        return self._observe(), reward, end < 0.15, end > 0.8, {}

    def _observe(self) -> np.ndarray:
        return self.np_random.normal(size=3).astype(np.float32)


class OracleStep(NamedTuple):
    observation: np.ndarray
    is_first: bool
    action: int
    log_prob: Tensor
    target: Tensor
    advantage: Tensor


class OracleSimulator:
    """One environment with its recurrent state."""

    def __init__(self, seed: int) -> None:
        self.env = RandomEndings()
        self.observation, self.is_first, self.is_over = self.env.reset(seed=seed)[0], True, False
        self.state = INITIAL_STATE

    @torch.no_grad()
    def play(self, net: dict[str, Tensor], actions: list[int]) -> None:
        """Replay `actions`. The action after an episode end only resets the environment."""
        self.state_before, self.history, steps = self.state, list[OracleStep](), []
        for action in actions:
            if self.is_over:
                self.observation, self.is_first, self.is_over = self.env.reset()[0], True, False
                continue
            observation, is_first = self.observation, self.is_first
            logits, value, self.state = forward(net, observation, INITIAL_STATE if is_first else self.state)
            self.observation, reward, terminated, truncated, _ = self.env.step(action)
            self.is_first, self.is_over = False, terminated or truncated
            after = 0.0 if terminated else DISCOUNT * forward(net, self.observation, self.state)[1]
            steps.append(
                (observation, is_first, action, logits.log_softmax(0)[action], value, reward + after, self.is_over)
            )
        advantage = torch.zeros(())
        for observation, is_first, action, log_prob, value, earned, is_over in reversed(steps):
            advantage = earned - value + DISCOUNT * LAMBDA * advantage * (not is_over)
            self.history.insert(0, OracleStep(observation, is_first, action, log_prob, advantage + value, advantage))


def loss_of(oracles: list[OracleSimulator], net: dict[str, Tensor], mean: float, deviation: float) -> Tensor:
    """Return PPO's loss, which has A2C's gradient while the policy equals the behaviour policy."""
    losses = []
    for oracle in oracles:
        state = oracle.state_before
        for observation, is_first, action, log_prob, target, advantage in oracle.history:
            logits, value, state = forward(net, observation, INITIAL_STATE if is_first else state)
            log_probs, weight = logits.log_softmax(0), (advantage - mean) / deviation
            ratio = (log_probs[action] - log_prob).exp()
            gain = torch.minimum(ratio * weight, ratio.clamp(1 - CLIP, 1 + CLIP) * weight)
            entropy = -(log_probs.exp() * log_probs).sum()
            losses.append(-gain + 0.5 * (target - value) ** 2 - 0.01 * entropy)
    return torch.stack(losses).mean()


def forward(net: dict[str, Tensor], observation: np.ndarray, state: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the logits, the value and the next recurrent state."""

    def layer(name: str, inputs: Tensor, kind: str = "") -> Tensor:
        return net[f"{name}.weight{kind}"] @ inputs + net[f"{name}.bias{kind}"]

    seen = torch.tanh(layer("trunk.layers.0", torch.from_numpy(observation).double()))
    new, old = layer("memory", seen, "_ih").view(3, 4), layer("memory", state, "_hh").view(3, 4)
    reset, keep = torch.sigmoid(new[:2] + old[:2])
    state = keep * state + (1 - keep) * torch.tanh(new[2] + reset * old[2])
    return layer("policy_head", state), layer("value_head", state)[0], state


@pytest.mark.parametrize("algorithm", ["A2C", "PPO"])
def test_updates_are_those_of_one_episode_after_another(make: Make, algorithm: str) -> None:
    hyper = Hyperparameters(
        rollout_length=T,
        discount=DISCOUNT,
        gae_lambda=LAMBDA,
        learning_rate=0.01,
        rms_prop_epsilon=0.01,
        adam_epsilon=0.01,
        clip_range=CLIP,
        epochs=2,
        minibatches=2,
    )
    gymnasium.register("GalaEnds-v0", entry_point=RandomEndings)
    simulators = make("GalaEnds-v0", B)
    spec = Policy(recurrent=True, hidden_sizes=(4,), normalize_observations=False)
    policy = make_policy(simulators.observation_space, simulators.action_space, spec, seed=1)
    flat = FlatState(policy, policy.gossiped_buffers())
    net = {name: tensor.double().requires_grad_() for name, tensor in flat.tensors().items()}
    is_ppo, learner, optimizer = (
        algorithm == "PPO",
        A2C(policy, flat, hyper, CpuBackend()),
        torch.optim.RMSprop(net.values(), eps=0.01),
    )
    if is_ppo:
        learner = PPO(policy, flat, hyper, CpuBackend(), seed=SEED)
        optimizer = torch.optim.Adam(net.values(), lr=0.01, eps=0.01)
    collector = build_collector(
        simulators,
        policy,
        rollout_length=T,
        clip_rewards=False,
        compute_type=torch.float32,
        seed=SEED,
        record=is_ppo,
    )
    oracles = [OracleSimulator(SEED + i) for i in range(B)]
    order = torch.Generator().manual_seed(SEED)
    start, variances, steps = flat.vector.clone(), [], []
    for _ in range(4):
        rollout = collector.collect()
        learner.update(rollout, 0.0)
        for oracle, actions in zip(oracles, rollout.actions.T.tolist(), strict=True):
            oracle.play(net, actions)
        assert rollout.num_steps == sum(len(oracle.history) for oracle in oracles)
        batches, scale = [torch.arange(B)], (0.0, 1.0)
        if is_ppo:
            advantages = np.array([float(step.advantage) for oracle in oracles for step in oracle.history])
            variances.append(advantages.var(ddof=1))
            steps.append(len(advantages))
            scale = advantages.mean(), np.average(variances, weights=steps) ** 0.5
            batches = [part for _ in range(2) for part in torch.randperm(B, generator=order).tensor_split(2)]
        for batch in batches:
            optimizer.zero_grad()
            loss_of([oracles[i] for i in batch], net, *scale).backward()
            torch.nn.utils.clip_grad_norm_(net.values(), hyper.max_gradient_norm)
            optimizer.step()
        expected = torch.cat([tensor.detach().flatten() for tensor in net.values()]).float()
        torch.testing.assert_close(flat.vector, expected, atol=1e-5, rtol=0)
    assert float((flat.vector - start).abs().max()) > 0.02
