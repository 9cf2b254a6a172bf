"""Rollouts hold the simulators' transitions and the policy's outputs."""

from collections.abc import Iterator
from contextlib import closing, nullcontext

import gymnasium
import numpy as np
import numpy.typing as npt
import pytest
import torch

from batched_environments import describe, make_collector
from collectors import build_collector
from gala.spec import Hyperparameters, Policy
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.algorithms.updates.returns import compute_targets
from gala_worker.backends.cpu.actors import MlpInputs
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.environments import Transition, make_simulators
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Collector, Hooks
from gala_worker.rollout.rewards import ReturnStatistics, RewardNormalisation
from gala_worker.system import time_shares
from gpu_process import on_gpu
from plain_path import plain_path

T, B, D = 4, 3, 5


@pytest.fixture(autouse=True, params=["numpy", "torch"])
def both_paths(request: pytest.FixtureRequest) -> Iterator[None]:
    with plain_path() if request.param == "torch" else nullcontext():
        yield


class ScriptedSimulators:
    """Returns random transitions in a reused array, and records them and the actions."""

    def __init__(self) -> None:
        self.num_simulators = B
        self.max_episode_steps = None
        self.observation_space = gymnasium.spaces.Box(-10, 10, (D,), np.float32)
        self.action_space = gymnasium.spaces.Discrete(3)
        self.random = np.random.default_rng(3)
        self.actions: list[np.ndarray] = []
        self.transitions: list[Transition] = []
        self.seeds: list[int] = []
        self.reused = np.empty((B, D), np.float32)

    def reset(self, seed: int) -> np.ndarray:
        self.seeds.append(seed)
        self.reused[:] = self.random.normal(size=(B, D))
        return self.reused

    def step(self, actions: np.ndarray) -> Transition:
        self.actions.append(actions.copy())
        self.reused[:] = self.random.normal(size=(B, D))
        flags = self.random.random((4, B)) < 0.3
        rewards = self.random.normal(scale=3, size=B).astype(np.float32)
        self.transitions.append(Transition(self.reused.copy(), rewards, flags[0], flags[1], ~flags[2], flags[3]))
        return Transition(self.reused, rewards, flags[0], flags[1], ~flags[2], flags[3])

    def pop_episodes(self) -> list:  # type: ignore[type-arg]
        return []

    def close(self) -> None:
        pass


def needs_action(step: Transition) -> npt.NDArray[np.bool_]:
    """Return the mask of simulators in which the step's observation still needs an action."""
    return ~step.terminated | step.starts


def make(
    *,
    clip: bool = False,
    normalise_rewards: RewardNormalisation | None = None,
    seed: int = 1,
    recurrent: bool = False,
    normalise: bool = False,
    record: bool = False,
) -> tuple[Collector, ScriptedSimulators, PolicyNetwork]:
    simulators = ScriptedSimulators()
    spec = Policy(normalize_observations=normalise, recurrent=recurrent)
    policy = make_policy(simulators.observation_space, simulators.action_space, spec, seed=1)
    collector = build_collector(
        simulators,
        policy,
        rollout_length=T,
        clip_rewards=clip,
        normalise_rewards=normalise_rewards,
        compute_type=torch.float32,
        seed=seed,
        record=record,
    )
    return collector, simulators, policy


def test_a_rollout_holds_the_simulators_transitions() -> None:
    collector, simulators, _ = make()
    rollout = collector.collect()
    np.testing.assert_array_equal(rollout.rewards, np.stack([s.rewards for s in simulators.transitions]))
    np.testing.assert_array_equal(rollout.terminated, np.stack([s.terminated for s in simulators.transitions]))
    np.testing.assert_array_equal(rollout.truncated, np.stack([s.truncated for s in simulators.transitions]))
    np.testing.assert_array_equal(rollout.valid, np.stack([s.valid for s in simulators.transitions]))
    np.testing.assert_array_equal(rollout.actions, np.stack(simulators.actions))
    assert rollout.num_steps == rollout.valid.sum()
    assert simulators.seeds == [1]


def test_a_rollout_is_not_changed_by_the_next_one() -> None:
    collector, _, _ = make()
    first = collector.collect()
    kept = [t.clone() for t in (first.actions, first.values, first.rewards, first.terminated, first.valid)]
    collector.collect()
    now = (first.actions, first.values, first.rewards, first.terminated, first.valid)
    assert all(torch.equal(a, b) for a, b in zip(kept, now, strict=True))


def test_rewards_are_clipped_only_where_the_run_asks_for_it() -> None:
    raw, clipped = make()[0].collect(), make(clip=True)[0].collect()
    assert raw.rewards.abs().max() > 1
    torch.testing.assert_close(clipped.rewards, raw.rewards.clamp(-1, 1))


@pytest.mark.parametrize("clip", [False, True])
def test_rewards_are_normalised_after_they_are_clipped_and_either_end_ends_a_return(clip: bool) -> None:
    seen = ReturnStatistics()
    normalised = make(clip=clip, normalise_rewards=RewardNormalisation(0.9, seen))[0].collect()
    plain = make(clip=clip)[0].collect()
    over = plain.terminated | plain.truncated
    expected = RewardNormalisation(0.9, ReturnStatistics())(plain.rewards.numpy(), over.numpy(), plain.valid.numpy())
    torch.testing.assert_close(normalised.rewards, torch.from_numpy(expected))
    assert seen.count == normalised.num_steps


@pytest.mark.parametrize("recurrent", [False, True])
def test_replayed_values_are_those_of_acting_and_the_last_is_the_bootstrap(recurrent: bool) -> None:
    collector, simulators, policy = make(recurrent=recurrent)
    for _ in range(3):
        first_state = collector.stepper.actor.state
        rollout = collector.collect()
        if isinstance(rollout.cache, MlpInputs):
            replayed = policy(torch.from_numpy(rollout.cache.inputs)).value.view(T, B)
        else:
            replayed = rollout.cache.replay().values
        torch.testing.assert_close(replayed, rollout.values[:-1])
        assert replayed.requires_grad
    if not recurrent:
        running = needs_action(simulators.transitions[-1])
        last = torch.from_numpy(simulators.transitions[-1].observations)
        torch.testing.assert_close(rollout.values[-1][running], policy(last).value[running])
    else:
        assert first_state is not None


def test_observation_statistics_update_per_step_in_the_first_rollout_and_between_later_ones() -> None:
    """Otherwise the first rollout would be unnormalised, and recomputing a later one would give other outputs.

    Terminal observations are excluded, since no action depends on them.
    """
    collector, simulators, policy = make(normalise=True, record=True)
    statistics = policy.normalisation
    assert statistics is not None
    collector.collect()
    first = sum(needs_action(step).sum() for step in simulators.transitions)
    assert statistics.count == first < T * B
    collector.collect()
    assert statistics.count == first

    recording = collector.collect().recording
    shown = torch.from_numpy(
        np.concatenate([step.observations[needs_action(step)] for step in simulators.transitions[: 2 * T]])
    )
    assert statistics.count == len(shown)
    torch.testing.assert_close(statistics.mean, shown.mean(0))
    torch.testing.assert_close(statistics.variance, shown.var(0, correction=0))
    assert recording is not None
    again = policy(recording.observations[:-1].flatten(0, 1)).parameters
    torch.testing.assert_close(again.reshape(recording.parameters.shape), recording.parameters)


def test_only_the_simulators_steps_count_as_their_time(monkeypatch: pytest.MonkeyPatch) -> None:
    collector, simulators, _ = make()
    # On this clock, a simulator step takes 1 second and the call before it, which is part of acting, 10.
    calls: list[None] = []
    collector.stepper.hooks = Hooks(between_steps=lambda: calls.append(None))
    monkeypatch.setattr(time_shares, "perf_counter", lambda: len(simulators.actions) + 10 * len(calls))
    monkeypatch.setattr(time_shares, "_totals", time_shares._Totals())
    collector.collect()
    calls.append(None)
    assert time_shares.total_seconds() == {"simulators": T, "acting": 10 * T, "learning": 0, "gossip": 0, "other": 10}


def test_equal_seeds_give_equal_actions_and_others_do_not() -> None:
    same = [make(seed=5)[0].collect().actions for _ in range(2)]
    assert torch.equal(*same)
    collectors = [make(seed=seed)[0] for seed in (5, 6)]
    actions = [torch.cat([c.collect().actions for _ in range(8)]) for c in collectors]
    assert not torch.equal(*actions)


def test_an_update_lowers_the_value_error_on_its_own_rollout() -> None:
    collector, _, policy = make()
    flat = FlatState(policy, policy.gossiped_buffers())
    algorithm = A2C(policy, flat, Hyperparameters(discount=0.0, learning_rate=1e-3), CpuBackend())
    rollout = collector.collect()
    losses = [float(algorithm.update(rollout, 0.0).loss.value) for _ in range(30)]
    assert losses[-1] < 0.9 * losses[0]


def test_the_linear_learning_rate_schedule_decays_to_zero() -> None:
    collector, _, policy = make()
    flat = FlatState(policy)
    rollout = collector.collect()
    linear = A2C(policy, flat, Hyperparameters(learning_rate=1e-3, learning_rate_schedule="linear"), CpuBackend())
    assert [linear.update(rollout, p).learning_rate for p in (0.0, 0.25, 1.0, 1.1)] == [1e-3, 7.5e-4, 0.0, 0.0]
    constant = A2C(policy, flat, Hyperparameters(learning_rate=1e-3), CpuBackend())
    assert constant.update(rollout, 0.9).learning_rate == 1e-3


@pytest.mark.parametrize("changed", [{"gae_lambda": 0.5}, {"discount": 0.5}, {"value_coefficient": 2.0}])
def test_the_hyperparameters_reach_the_loss(changed: dict[str, float]) -> None:
    collector, _, policy = make()
    flat, rollout = FlatState(policy), collector.collect()
    losses = [
        A2C(policy, flat, Hyperparameters(**hyper), CpuBackend()).gradient(rollout).total.item()
        for hyper in ({}, changed)
    ]
    assert losses[0] != losses[1]


def check_time_limits(final: str, recurrent: bool, device: str) -> None:
    """Compare the returns of each simulator's first episode with those of the critic's own value at its end."""
    with closing(make_simulators(describe("batched_environments:Clocks", final=final, device=device), 3)) as simulators:
        settings = Policy(recurrent=recurrent, normalize_observations=False)
        policy = make_policy(simulators.observation_space, simulators.action_space, settings, seed=1).to(device)
        rollout = make_collector(simulators, policy, 5, discount=0.5).collect()
    returns = compute_targets(rollout.rewards, rollout.values, rollout.terminated, rollout.truncated, discount=0.5)[0]
    state, values = None, []
    for time in range(5):
        with torch.no_grad():
            _, value, state = policy(torch.full((1, 1), float(time), device=device), state)
        values.append(float(value))
    assert len(set(values)) == 5
    for row, length in enumerate((2, 3, 4)):
        assert float(returns[length - 1, row]) == pytest.approx(
            1 + 0.5 * values[length - (not final)], abs=1e-3 if device == "cuda" else 1e-5
        )
    assert rollout.num_steps == 15


@pytest.mark.parametrize("recurrent", [False, True])
@pytest.mark.parametrize("final", ["final_obs", ""])
def test_a_time_limit_is_bootstrapped_from_the_last_observation_that_is_known(final, recurrent, caplog) -> None:
    check_time_limits(final, recurrent, "cpu")
    assert caplog.text.count("gives no info['final_obs']") == (not final)


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.usefixtures("gpu_processes")
@on_gpu
def test_time_limits_are_bootstrapped_on_a_gpu() -> None:
    check_time_limits("final_obs", True, "cuda")
    check_time_limits("", False, "cuda")
