"""The steps that PPO learns from: each simulator's share, the reach of credit, and users' losses and rewards."""

from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from gymnasium import spaces

from collectors import backend_of, build_collector, collect_segment
from gala.errors import SimulatorError
from gala.spec import Environment, Hyperparameters, Policy
from gala_worker.algorithms.ppo.credit import CreditGuard
from gala_worker.algorithms.ppo.rolling import RollingUpdate
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.algorithms.ppo.window import Window
from gala_worker.environments import make_simulators
from gala_worker.environments.pool.process import Limits
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Hooks, RolloutInterrupted
from gala_worker.rollout.actors import Actor
from gpu_process import on_fake_gpu
from random_learner import NO_RING

ENVIRONMENTS = str(Path(__file__).parents[3] / "support/environments")
RAW = {"normalize_observations": False}
both_updates = pytest.mark.parametrize("rolls", [False, True], ids=["whole rollouts", "window"])


@pytest.fixture(autouse=True)
def find_environments(request, monkeypatch):
    monkeypatch.syspath_prepend(ENVIRONMENTS)


class Trainer:
    """PPO on one of the environments of `unequal`, without a ring."""

    def __init__(self, name, num, *, kwargs=None, processes=None, policy=RAW, device="cpu", **settings):
        environment = Environment(id=f"unequal:{name}", simulators=num, processes=processes, kwargs=kwargs or {})
        options = {"seed": 1, "first_index": 0, "resets_at_once": True}
        if processes:
            self.simulators = PooledSimulators(
                environment, Limits(step_seconds=100, start_seconds=100, max_restarts=0), **options
            )
        else:
            self.simulators = make_simulators(environment, num, **options)
        spaces = self.simulators.observation_space, self.simulators.action_space
        self.policy = make_policy(*spaces, Policy(**policy), seed=1).to(device)
        self.flat = FlatState(self.policy, self.policy.gossiped_buffers())
        self.hyper = hyper = Hyperparameters(**{"rollout_length": 8, "minibatches": 2, "gae_lambda": 0.5} | settings)
        self.ppo = PPO(self.policy, self.flat, hyper, backend_of(self.policy))
        self.collector = build_collector(
            self.simulators,
            self.policy,
            rollout_length=hyper.rollout_length,
            clip_rewards=False,
            compute_type=torch.float32,
            seed=1,
            discount=hyper.discount,
            record=True,
        )
        self.rolling, self.independent = RollingUpdate(self.ppo, hyper, self.collector), bool(processes)

    def update(self, *, rolls):
        if rolls:
            return self.rolling.update(NO_RING, 0.0, independent=self.independent)
        return self.ppo.update(self.collector.collect(), 0)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.simulators.close()


def check_columns(policy, device="cpu"):
    """Assert that every view of the window holds consecutive steps of one simulator, whatever the speeds are."""
    options = {"kwargs": {"slow": [1, 2]}, "processes": 3, "policy": policy | RAW, "device": device}
    with Trainer("Clock", 4, **options) as trainer:
        window, made, views = Window(trainer.hyper.model_copy(update={"discount": 0.0}), 4), np.zeros(4, int), set()
        while made.min() < 12 or made.max() < made.min() + 8:
            segment = collect_segment(trainer.collector, 10, independent=True)
            made += segment.lengths
            held, samples, _ = window.append(segment)
            observations, rewards, actions, valid, ended, samples = (
                each.cpu().numpy()
                for each in (
                    held.recording.observations,
                    held.rewards,
                    held.actions,
                    held.valid,
                    held.terminated,
                    samples,
                )
            )
            assert samples.tolist() == np.flatnonzero(valid).tolist()
            for column, (index, end) in enumerate(observations[-1, :, :2].astype(int).tolist()):
                count = min(end, 8)
                views.add((index, end))
                assert valid[:, column].sum() == count
                rows, steps = slice(len(valid) - count, len(valid)), np.arange(end - count, end + 1)
                seen, ends = observations[rows.start :, column], ended[rows, column]
                assert (seen[:, 0].tolist(), seen[:, 1].tolist()) == ([index] * (count + 1), steps.tolist())
                assert ends.tolist() == (steps[1:] % (3 + index) == 0).tolist()
                assert actions[rows, column][~ends].tolist() == seen[1:, 2][~ends].tolist()
                bootstrapped = rewards[rows, column] != 100 * index + steps[1:]
                assert bootstrapped.tolist() == (ends & (index % 2 == 1)).tolist()
        assert views == {(index, end) for index in range(4) for end in range(2, made[index] + 1, 2)}
        assert not trainer.update(rolls=True).is_skipped
        assert trainer.collector.collect().valid.all(), "whole rollouts take over, as when a run shrinks to one learner"


@pytest.mark.slow
@pytest.mark.parametrize("policy", [{}, {"activation": "elu"}, {"network": "unequal:Forecaster"}], ids=str)
def test_independent_simulators_each_keep_their_own_last_steps(policy):
    check_columns(policy)


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.usefixtures("gpu_processes")
@on_fake_gpu
def test_independent_simulators_do_so_on_a_gpu():
    import sys

    sys.path.append(ENVIRONMENTS)
    check_columns({}, "cuda")


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.usefixtures("gpu_processes")
@on_fake_gpu
def test_acting_on_a_gpu_uses_few_batch_sizes():
    policy = make_policy(spaces.Box(-1, 1, (3,)), spaces.Box(-1, 1, (1,)), Policy(**RAW), seed=1).to("cuda")
    actor, sizes = Actor(policy, backend_of(policy), torch.Generator("cuda"), num_simulators=32), set()
    observations, starts = torch.rand(32, 3).cuda(), np.zeros(32, bool)
    policy.trunk.register_forward_pre_hook(lambda module, inputs: sizes.add(len(inputs[0])))
    actor.begin(is_fixed=False)
    expected = actor.act(observations, starts, np.arange(32))[0].parameters.cpu()
    for num in range(1, 32):
        found = actor.act(observations[:num], starts[:num], np.arange(num))[0].parameters.cpu()
        torch.testing.assert_close(found, expected[:num])
    assert sizes == {*range(1, 9), 10, 12, 14, 16, 20, 24, 28, 32}


@pytest.mark.slow
def test_an_update_has_its_rows_and_a_stop_does_not_wait_for_a_simulator(tmp_path):
    kwargs = {"slow": [1], "gate": str(tmp_path / "gate")}
    with Trainer("Clock", 2, kwargs=kwargs, processes=2, epochs=3) as trainer:
        while min(trainer.rolling._window._end) < 8:
            trainer.update(rolls=True)
        rows = trainer.rolling._window._end.sum()
        for _ in range(10):
            trainer.update(rolls=True)
        assert trainer.rolling._window._end.sum() - rows == pytest.approx(10 * 8 * 2, abs=1)
        gates = [tmp_path / f"gate-{index}" for index in range(2)]
        for gate in gates:
            gate.touch()
        trainer.collector.stepper.hooks = Hooks(while_waiting=mock.Mock(side_effect=RolloutInterrupted))
        with pytest.raises(RolloutInterrupted):
            trainer.update(rolls=True)
        for gate in gates:
            gate.unlink()


def test_each_simulator_keeps_its_state_dependent_noise_for_its_own_steps():
    exploration = {"state_dependent_exploration": {"sample_every_steps": 3}}
    with Trainer("Aim", 2, policy=RAW | exploration) as trainer:
        parameters, generator = trainer.policy(torch.ones(1, 1)).parameters, torch.Generator()
        order = [0, 1, 0, 0, 0, 0, 1, 0, 1, 1]
        distribution = trainer.policy.actions
        noises = (distribution.advance_noise(np.array([row]), 2, generator) for row in order)
        actions = [float(distribution.sample_with(parameters, noise, generator)) for noise in noises]
    for row, changes in ((0, [False, False, True, False, False]), (1, [False, False, True])):
        assert (
            np.diff([action for action, each in zip(actions, order, strict=True) if each == row]) != 0
        ).tolist() == changes


@pytest.mark.parametrize("name", ["Loan", "make_loans"])
@pytest.mark.parametrize("length", [5, 10, 6, 12, 30, 7])
def test_a_rollout_counts_real_steps(name, length):
    with Trainer(name, 2, kwargs={"days": 5}, rollout_length=length) as trainer:
        for index in range(3):
            rollout = trainer.collector.collect()
            assert rollout.valid[:, 0].tolist() == [True] * length
            days = rollout.recording.observations[:length, 0, 1] * 5
            assert days.round().tolist() == [(index * length + t) % 5 for t in range(length)]


@pytest.mark.parametrize(
    ("trace", "episodes", "ready"),
    [
        pytest.param(0.9, [4] * 5, {9: 8, 11: 8, 12: 12}, id="short episodes wait for their end"),
        pytest.param(0.1, [8] * 3, {10: 10, 15: 14, 16: 16}, id="only as far as credit reaches"),
        pytest.param(0.9, [16] * 2, {24: 24, 31: 24, 32: 32}, id="so does the last rollout of a long one"),
        pytest.param(0.9, [20] * 2, {39: 39}, id="out of phase with rollouts"),
        pytest.param(0.9, [4, 6, 5, 7], {13: 13, 18: 18}, id="varying lengths"),
        pytest.param(0.9, [4, 4, 9], {11: 8, 12: 12, 15: 15}, id="an episode outlasts the others"),
        pytest.param(1.0, [100], {15: 8, 16: 16, 23: 16}, id="long credit waits for the rollout's end"),
    ],
)
def test_steps_wait_for_rewards_that_whole_rollouts_would_credit_to_them(trace, episodes, ready):
    guard, ends, found = CreditGuard(8, 1, trace), np.cumsum(episodes), {}
    for step in range(max(ready)):
        guard.add(np.array([step]), np.array([[step + 1 in ends]]))
        found[step + 1] = int(guard.count_ready(np.array([step + 1]))[0])
    assert {step: found[step] for step in ready} == ready


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rolls", "length", "decay"), [(True, 31, 1.0), (True, 30, 0.97), (False, 30, 1), (False, 60, 1)]
)
def test_a_bill_at_the_end_of_an_episode_reaches_its_first_action(rolls, length, decay):
    settings = {
        "rollout_length": length,
        "gae_lambda": decay,
        "discount": 1.0,
        "learning_rate": 3e-3,
        "clip_range": 0.2,
    }
    with Trainer("Loan", 16, epochs=4, **settings) as trainer:
        for _ in range(14):
            trainer.update(rolls=rolls)
        refuse, borrow = trainer.policy(torch.tensor([[1.0, 0.0]])).parameters[0].detach().softmax(0)
    assert refuse > borrow


@both_updates
@pytest.mark.slow
def test_an_auxiliary_loss_trains_its_parameters_on_real_transitions_and_is_recorded(rolls):
    policy = RAW | {"network": "unequal:Forecaster"}
    with Trainer("Clock", 2, policy=policy, auxiliary_coefficient=1e6, learning_rate=0.05) as trainer:
        losses = [trainer.update(rolls=rolls).record()["measures"]["auxiliaryLoss"] for _ in range(12)]
        network = trainer.policy.trunk.body
    assert losses[-1] < 0.1 * losses[0]
    assert float(network.forecast.bias.detach()) == pytest.approx(1, abs=0.2)
    assert trainer.flat.gradient_of(network.forecast.bias).shape == (1,), "it is in the vector that is gossiped"
    before, actions, after, ended = map(torch.cat, zip(*network.batches, strict=True))
    assert torch.equal(after[~ended], torch.stack([before[:, 0], before[:, 1] + 1, actions], 1)[~ended])
    assert ended.any()
    assert torch.equal(after[ended], before[ended])


def test_the_gradient_of_an_auxiliary_loss_scales_with_its_coefficient():
    def differentiate(coefficient):
        policy = RAW | {"network": "unequal:Forecaster"}
        with Trainer("Clock", 2, policy=policy, auxiliary_coefficient=coefficient, epochs=1, minibatches=1) as trainer:
            trainer.update(rolls=False)
            return float(trainer.flat.gradient_of(trainer.policy.trunk.body.forecast.bias))

    assert differentiate(3.0) == pytest.approx(6 * differentiate(0.5), rel=1e-4)
    assert differentiate(0.5) != 0


@pytest.mark.parametrize(
    ("policy", "message"),
    [
        ({}, "auxiliaryCoefficient.*no method auxiliary_loss"),
        ({"network": "unequal:Forecaster", "kwargs": {"result": "vector"}}, r"scalar.*shape \[\d+, 1\].*mean"),
        ({"network": "unequal:Forecaster", "kwargs": {"result": "number"}}, "scalar.*got float"),
        ({"network": "unequal:Forecaster", "kwargs": {"result": "other"}}, "auxiliary_loss has failed: KeyError"),
    ],
)
def test_a_wrong_auxiliary_loss_is_refused(policy, message):
    with pytest.raises(SimulatorError, match=message):
        Trainer("Clock", 2, policy=policy, auxiliary_coefficient=1).update(rolls=False)


@both_updates
def test_training_rewards_replace_those_of_the_environment_but_not_the_scores(rolls):
    def compute(transitions, rewards):
        assert torch.equal(rewards, transitions.observations[:, 1] + 1), "raw, and in the environment's units"
        return -transitions.observations[:, 1]

    with Trainer("Clock", 1, policy={}, rollout_length=7) as trainer:
        trainer.collector.stepper.hooks = Hooks(training_rewards=compute)
        trainer.update(rolls=rolls)
        learned_from = trainer.rolling._loaded.rollout if rolls else trainer.collector._last
        assert learned_from.rewards[:, 0].tolist() == [-step for step in range(7)]
        assert [each.return_ for each in trainer.collector.stepper.simulators.pop_episodes()] == [1 + 2 + 3, 4 + 5 + 6]
