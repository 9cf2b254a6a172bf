"""PPO on a rolling window: which samples it uses, how often and against which policy, and its learning rate."""

import collections
import dataclasses
import math
import types

import pytest
import torch

from collectors import collect_segment
from gala.spec import Hyperparameters
from gala_worker.algorithms.ppo.rate_factor import MAX_RATE_FACTOR, adapt_rate_factor, choose_nominal_factor
from gala_worker.algorithms.ppo.rolling import RollingUpdate
from gala_worker.algorithms.ppo.window import Window, split_rollout
from gala_worker.algorithms.updates.returns import compute_targets
from gala_worker.model.batch import forward_batch
from gala_worker.rollout import Hooks
from random_learner import ACTIONS, VECTOR, Learner

both_paths = pytest.mark.parametrize("plain", [False, True], ids=["numpy", "torch"])


class Roller(Learner):
    """A learner that is its own ring. `on_exchange` stands for the neighbours, and returns whether they replace it."""

    def __init__(self, actions="continuous", seed=1, *, plain=False, **changes):
        settings = {"inner": VECTOR, "simulators": 4, "rollout_length": 12, "epochs": 4, "minibatches": 3}
        settings |= {"discount": 0.9, "gae_lambda": 0.8}
        super().__init__("PPO", actions, seed, plain=plain, **settings | changes)
        self.rolling = RollingUpdate(self.rule, self.hyper, self.collector)
        self.steps = self.exchanges = self.due = 0
        self.on_exchange = lambda: False

    is_complete, retention, slowness = False, 1.0, 1.0

    def add_steps(self, steps, update_steps, rate_factor):
        self.steps += steps

    def find_progress(self, update_steps):
        return 0.0

    def end_update(self):
        pass

    def exchange(self, *, is_due):
        self.due += is_due
        self.exchanges += 1
        return types.SimpleNamespace(is_replacement=self.on_exchange())

    def roll(self, learners=1, progress=0.0):
        self.num_contributors = learners
        return self.rolling.update(self, progress, independent=False, measure_update=True)

    @property
    def optimizer_steps(self):
        return int(self.rule.optimizer.state["optimizer.steps"])

    def watch(self, observe):
        """Call `observe` with the window and the indices of every minibatch, before its step."""
        differentiate = self.rule.gradient.differentiate

        def watched(chosen, *rest):
            observe(self.rolling._loaded.rollout, chosen.indices)
            return differentiate(chosen, *rest)

        self.rule.gradient.differentiate = watched


@pytest.mark.parametrize(("length", "epochs", "count"), [(128, 10, 10), (32, 20, 8), (24, 1, 4), (5, 10, 4)])
def test_a_rollout_is_split_evenly_into_a_segment_for_each_epoch(length, epochs, count):
    segments = split_rollout(Hyperparameters(rollout_length=length, epochs=epochs))
    assert (len(segments), sum(segments)) == (count, length)
    assert max(segments) - min(segments) <= 1


@both_paths
def test_the_window_holds_what_one_rollout_of_its_last_steps_would(plain):
    whole = Learner("PPO", "masked", 1, plain=plain, inner=VECTOR, rollout_length=60).collector.collect()
    learner = Learner("PPO", "masked", 1, plain=plain, inner=VECTOR, rollout_length=7, discount=0.0)
    collector, end = learner.collector, 0
    window = Window(learner.hyper, len(collector.observations))
    for length in split_rollout(learner.hyper) * 8:
        segment = collect_segment(collector, window.next_rows, independent=False)
        (held, samples, _), end = window.append(segment), end + length
        start = max(0, end - 7)
        assert samples.tolist() == list(range((end - start) * len(collector.observations)))
        for name in ("actions", "terminated", "truncated", "valid"):
            assert torch.equal(getattr(held, name), getattr(whole, name)[start:end])
        assert torch.equal(held.rewards[-length:], segment.rollout.rewards)  # their scale follows the segments
        assert torch.equal(held.recording.observations, whole.recording.observations[start : end + 1])
        assert torch.equal(held.recording.starts, whole.recording.starts[start : end + 1])
        torch.testing.assert_close(held.values, whole.values[start : end + 1])
        torch.testing.assert_close(held.recording.parameters, whole.recording.parameters[start:end])


@pytest.mark.parametrize(("epochs", "minibatches"), [(4, 3), (6, 8), (12, 1)])
def test_every_sample_is_used_epochs_times(epochs, minibatches):
    learner, uses = Roller(rollout_length=24, epochs=epochs, minibatches=minibatches), collections.Counter()
    learner.simulators.end_rate = 0.0
    learner.roll()
    learner.watch(lambda window, chosen: uses.update(window.actions.flatten(0, 1)[chosen, 0].tolist()))
    learner.roll()
    second = learner.rolling._loaded.rollout.actions[..., 0].flatten().tolist()  # an action's first number names it
    learner.roll()
    assert {uses[name] for name in second} == {epochs}


@pytest.mark.parametrize(("epochs", "minibatches"), [(1, 1), (2, 3), (5, 7), (10, 16)])
def test_an_update_has_the_optimiser_steps_of_a_whole_rollout_and_fewer_while_the_window_fills(epochs, minibatches):
    learner, counts, rollouts = Roller(epochs=epochs, minibatches=minibatches), [], []
    learner.simulators.end_rate = 0.0
    learner.collector.stepper.hooks = Hooks(after_rollout=lambda: rollouts.append(len(learner.simulators.actions)))
    for _ in range(3):
        before = learner.optimizer_steps
        learner.roll()
        counts.append(learner.optimizer_steps - before)
    assert 0 < counts[0] <= math.ceil(epochs * minibatches / 2)
    assert counts[1:] == [epochs * minibatches] * 2
    assert (rollouts, learner.steps) == ([12, 24, 36], 3 * 12 * 4)


@both_paths
@pytest.mark.parametrize("recomputes", [False, True])
def test_a_step_follows_the_gradient_of_the_objective_clipped_against_the_policy_that_acted(plain, recomputes):
    settings = {"clip_range": 0.02, "normalize_advantages": False, "loss_reduction": "mean", "gae_lambda": 0.8}
    settings |= {"minibatches": 1, "recompute_advantages": recomputes, "learning_rate": 0.01}
    learner = Roller(plain=plain, **settings)
    policy, hyper, acted, expected, clipped, compared = learner.policy, learner.hyper, [], [], [], []

    def note_acting_policy(step):  # no optimiser step comes between a step's end and the next action
        with torch.no_grad():
            acted.append(policy(torch.from_numpy(step.observations).nan_to_num()).parameters)

    def differentiate_by_hand(window, chosen):  # one minibatch per segment, so the critic is that of the admission
        parameters, values = forward_batch(policy, window.recording.observations)
        baseline = values.detach() if recomputes else window.values
        ends = window.terminated, window.truncated
        returns, advantages = compute_targets(window.rewards, baseline, *ends, discount=hyper.discount, gae_lambda=0.8)
        behaviour = policy.actions.log_prob(
            torch.stack(acted[: (len(acted) - 2) // 3 * 3][-len(window.valid) :]), window.actions
        )
        ratio = (policy.actions.log_prob(parameters[:-1], window.actions) - behaviour).exp()
        gain = torch.minimum(ratio * advantages, ratio.clamp(0.98, 1.02) * advantages)
        gain = gain + hyper.entropy_coefficient * policy.actions.entropy(parameters[:-1])
        learner.flat.differentiate((hyper.value_coefficient * (returns - values[:-1]) ** 2 - gain)[window.valid].mean())
        expected.append(learner.flat.gradient.clone())
        clipped.append(bool(((ratio - 1).abs() > 0.02)[window.valid].any()))

    def compare():
        if len(compared) == len(expected):
            return False
        compared.append(None)
        torch.testing.assert_close(learner.flat.gradient, expected[-1], rtol=1e-3, atol=1e-5)
        return False

    acted.append(policy(learner.collector.observations).parameters.detach())
    learner.rolling._window._guard._reach = 0
    learner.simulators.spoil, learner.on_exchange = note_acting_policy, compare
    learner.watch(differentiate_by_hand)
    for _ in range(3):
        learner.roll()
    assert len(compared) == len(expected) >= 9
    assert sum(clipped) >= 5


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("actions", ACTIONS)
def test_numpy_and_torch_roll_alike(actions, seed):
    changes = {"recompute_advantages": seed == 0, "value_clip_range": [None, 0.01][seed], "clip_range": 0.2}
    fast, plain = (Roller(actions, seed, plain=plain, **changes) for plain in (False, True))
    for _ in range(2):
        assert fast.roll(2).record() == pytest.approx(plain.roll(2).record(), rel=5e-3, abs=1e-5)
    torch.testing.assert_close(fast.flat.vector, plain.flat.vector, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(
    ("factor", "kl", "learners", "mixes", "expected"),
    [
        (4, 0.001, 4, 30, 4),
        (8, 0.001, 100, 30, MAX_RATE_FACTOR),
        (2, 0.0, 8, 30, 4),  # a run that has grown
        (8, 0.001, 8, 3, 3),
        (8, 0.001, 8, 0, math.sqrt(2)),
        (8, 0.001, 1, 0, 1),
        (6, 0.09, 8, 30, 4),
        (8, 10.0, 8, 30, 4),
        (8, math.nan, 8, 30, 4),
        (1.5, 10.0, 8, 30, 1),
    ],
)
def test_the_rate_factor_is_the_number_of_learners_within_its_limits(factor, kl, learners, mixes, expected):
    nominal = choose_nominal_factor(learners, mixes)
    assert adapt_rate_factor(factor, kl, 0.04, nominal=nominal, retention=1.0) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("factor", "kl", "retention", "expected"),
    [
        (4, 0.001, 0.8, 5),
        (4, 0.001, 1.5, 4),
        (4, 0.001, 0.1, 8),
        (12, 0.001, -1.0, 16),
        (5, 0.04, 0.5, 5),
        (4, 0.16, 0.5, 2),
    ],
)
def test_the_correction_for_mixing_is_bounded_and_under_the_kl_control(factor, kl, retention, expected):
    assert adapt_rate_factor(factor, kl, 0.04, nominal=4, retention=retention) == pytest.approx(expected)


def test_the_scheduled_rate_is_scaled_and_follows_the_number_of_learners():
    learner = Roller(learning_rate=1e-5, learning_rate_schedule="linear", clip_range=0.2)
    rates = [learner.roll(learners, progress=0.5).learning_rate for learners in (4, 4, 2, 8, 8, 8)]
    assert rates == pytest.approx([0.5e-5 * factor for factor in (4, 4, 2, 2, 4, 8)])


@pytest.mark.parametrize(("schedule", "share"), [("constant", 1.0), ("linear", 0.1), ("settling", 0.2)])
def test_the_rate_falls_during_an_update_in_which_the_others_near_the_end(schedule, share):
    learner = Roller(learning_rate=1e-5, learning_rate_schedule=schedule)
    learner.find_progress = lambda update_steps: 0.9
    assert learner.roll(4, progress=0.0).learning_rate == pytest.approx(4e-5 * share)


def test_a_rate_that_is_high_already_returns_to_the_users():
    learner = Roller(learning_rate=0.03, clip_range=0.02)
    assert [learner.roll(8).learning_rate for _ in range(5)] == pytest.approx([0.24, 0.12, 0.06, 0.03, 0.03])


def test_no_step_starts_beyond_the_target_kl():
    limited, free = Roller(target_kl=1e-5, learning_rate=0.01), Roller(learning_rate=0.01)
    taken, descend = [], limited.rule.descend

    def watched(minibatches, state, guidance):
        goes_on = descend(minibatches, state, guidance)
        taken.append((goes_on, float(state.terms[-1].kl)))
        return goes_on

    limited.rule.descend = watched
    for learner in (limited, free) * 3:
        learner.roll()
    assert all(goes_on == (kl <= 1.5e-5) for goes_on, kl in taken)
    assert 0 < limited.optimizer_steps == sum(goes_on for goes_on, _ in taken) < free.optimizer_steps


@pytest.mark.parametrize(("target", "change"), [(1e-12, 1.5**-2), (10, 1.5**2)])
def test_an_adaptive_rate_is_not_scaled_and_changes_slowly(target, change):
    learner = Roller(target_kl=target, learning_rate_schedule="adaptive", learning_rate=1e-3)
    first, second = (learner.roll(8).learning_rate for _ in range(2))
    assert 1e-3 / 1.5 < first < 1e-3 * 1.5
    assert second == pytest.approx(first * change)


@both_paths
def test_a_non_finite_reward_skips_one_update_and_is_found(plain):
    learner = Roller(plain=plain)
    learner.simulators.end_rate = 0.0
    learner.roll()
    learner.simulators.spoil = lambda step: len(learner.simulators.actions) == 14 and step.rewards.put(2, math.nan)
    assert learner.roll().is_skipped
    assert learner.collector.find_bad_data() == "a reward of simulator 2 is not finite"
    assert learner.flat.vector.isfinite().all()
    assert not learner.roll().is_skipped


def test_parameters_may_be_replaced_before_the_first_optimiser_step():
    learner = Roller()
    learner.on_exchange = lambda: learner.exchanges == 1
    assert not learner.roll().is_skipped


def test_parameters_that_replace_the_learners_start_with_an_empty_window():
    learner, sizes = Roller(), []
    learner.simulators.end_rate = 0.0
    learner.roll()
    learner.watch(lambda window, chosen: sizes.append(len(window.valid)))
    replace_at = learner.exchanges + 1
    learner.on_exchange = lambda: learner.exchanges == replace_at
    assert not learner.roll().is_skipped
    assert list(dict.fromkeys(sizes)) == [12, 3, 6], "the segment that began with the old parameters is dropped too"


@both_paths
def test_the_value_loss_is_clipped_around_the_values_from_acting(plain):
    learner = Learner("PPO", "discrete", 1, plain=plain, inner=VECTOR, epochs=1, minibatches=1, value_clip_range=0.1)
    rollout = learner.collector.collect()
    present = rollout.values
    offsets = torch.linspace(-0.31, 0.33, present.numel()).view_as(present)
    rollout = dataclasses.replace(rollout, values=present + offsets)
    ends, hyper = (rollout.terminated, rollout.truncated), learner.hyper
    targets = compute_targets(
        rollout.rewards, rollout.values, *ends, discount=hyper.discount, gae_lambda=hyper.gae_lambda
    )
    errors = (targets.returns - (rollout.values - offsets.clamp(-0.1, 0.1))[:-1])[rollout.valid]
    assert float(learner.rule.update(rollout, 0.0).loss.value) == pytest.approx(float(errors.square().mean()), rel=1e-4)
    weight = hyper.value_coefficient / (1 if hyper.loss_reduction == "sum" else len(errors))
    of_bias = -2 * weight * errors[offsets[:-1][rollout.valid].abs() < 0.1].sum()
    assert float(learner.flat.gradient_of(learner.policy.value_head.bias)) == pytest.approx(float(of_bias), rel=1e-3)


def test_the_observation_statistics_follow_the_window():
    learner = Roller(seed=2)
    learner.simulators.end_rate = 0.0
    for updates in (1, 2):
        learner.roll()
        assert float(learner.policy.normalisation.moments.weight) == pytest.approx(updates * 12 * 4, abs=0.1)


def test_four_exchanges_of_an_update_are_due_whatever_they_cost():
    learner = Roller(rollout_length=24)
    learner.roll()
    learner.due = learner.exchanges = 0
    learner.roll()
    assert (learner.due, learner.exchanges) == (4, 24)


def test_an_update_ends_with_the_run():
    learner = Roller()
    learner.simulators.end_rate = 0.0
    learner.roll()
    learner.on_exchange = lambda: setattr(learner, "is_complete", learner.steps >= 17 * 4) or False
    assert learner.roll().record()["approxKl"] > 0
    assert learner.steps == 17 * 4
