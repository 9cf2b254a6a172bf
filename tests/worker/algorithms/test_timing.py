"""Timing may change when a step is learned from, but neither its weight nor the rewards that it is credited with.

The real collector, window and PPO run on independent simulators in virtual time, and are compared with lockstep.
"""

import collections
import types
from pathlib import Path

import gymnasium
import numpy as np
import pytest
import torch

from collectors import build_collector
from doubles.simulators import VirtualSimulators
from gala.spec import Hyperparameters, Policy
from gala_worker.algorithms.ppo.gradient import Terms
from gala_worker.algorithms.ppo.rolling import RollingUpdate
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.rollout.rewards import ReturnStatistics, RewardNormalisation
from random_learner import NO_RING

pytestmark = pytest.mark.slow

B, T, EPOCHS = 4, 8, 32


@pytest.fixture
def tasks(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")
    import timed_tasks

    return timed_tasks


class Trainer:
    """PPO with the window on virtual simulators."""

    def __init__(self, environments, *, independent, policy=(), **settings):
        self.now, self.independent, self.updates = 0.0, independent, []
        simulators = VirtualSimulators(environments, lambda: self.now, self.sleep)
        spaces, hyper = (simulators.observation_space, simulators.action_space), Hyperparameters(**settings)
        self.policy = make_policy(*spaces, Policy(**dict(policy)), seed=3)
        flat = FlatState(self.policy, self.policy.gossiped_buffers())
        self.ppo = PPO(self.policy, flat, hyper, CpuBackend())
        collector = build_collector(
            simulators,
            self.policy,
            rollout_length=hyper.rollout_length,
            clip_rewards=False,
            normalise_rewards=RewardNormalisation(hyper.discount, ReturnStatistics()),
            compute_type=torch.float32,
            seed=300,
            discount=hyper.discount,
            record=True,
        )
        self.rolling = RollingUpdate(self.ppo, hyper, collector)

    def sleep(self, seconds):
        self.now += seconds

    def train(self, updates):
        self.updates += [self.rolling.update(NO_RING, 0.0, independent=self.independent) for _ in range(updates)]
        return self


Step = collections.namedtuple("Step", "episode scene action is_last")


class Random(gymnasium.Env):
    """Shows its index and its steps so far. Its episodes do not depend on the actions, so lockstep has the same."""

    observation_space = gymnasium.spaces.Box(0, np.inf, (2,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)
    owed_seconds = 0.0

    def __init__(self, index, lengths, seconds, restarts):
        self.restarts = restarts
        self.index, self.lengths, self.seconds, self.steps, self.episode = index, lengths, seconds, [], -1

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.episode, self.scene = self.episode + 1, self.np_random.random() < 0.3
        self.left = self.np_random.integers(self.lengths[0], self.lengths[1] + 1)
        return np.float32([self.index, len(self.steps)]), {}

    def step(self, action):
        self.left -= 1
        is_restarted = self.np_random.random() < self.restarts
        self.steps.append(step := Step(self.episode, self.scene, action, is_restarted or not self.left))
        self.owed_seconds += self.seconds(self.index, len(self.steps), step) + 50.0 * is_restarted
        return np.float32([self.index, len(self.steps)]), 1.0, not self.left, is_restarted, {}


def draw_timing(random):
    """Return the seconds of a step, which depend on its scene, its action, its episode's end and its simulator."""
    scene, action, end = random.choice([1, 20]), random.choice([1, 10]), random.choice([0, 100])
    slowness = [1, 1, random.choice([1, 2]), random.choice([1, 6])]
    paused = random.integers(B), random.integers(20, 60)

    def seconds(index, steps, step):
        usual = scene**step.scene * action**step.action + end * step.is_last
        return slowness[index] * usual * random.uniform(0.5, 1.5) + 1000.0 * ((index, steps) == paused)

    return seconds


def measure_uses(lengths, decay, seconds, *, independent, updates, restarts=0.01):
    """Return the simulators, and the uses of each (simulator, step) by the steps whose rewards it has seen."""
    environments = [Random(index, lengths, seconds, restarts) for index in range(B)]
    settings = {"rollout_length": T, "epochs": EPOCHS, "minibatches": 2, "discount": 1.0, "gae_lambda": decay}
    trainer = Trainer(environments, independent=independent, policy={"normalize_observations": False}, **settings)
    uses, gradient, loaded = collections.defaultdict(collections.Counter), trainer.ppo.gradient, types.SimpleNamespace()
    load = gradient.load

    def note_rollout(rollout, **options):
        seen = rollout.recording.observations.numpy().astype(int)
        lookahead = seen[-1, :, 1] - seen[:-1, :, 1]
        loaded.samples = np.dstack([seen[:-1], lookahead]).reshape(-1, 3).tolist()
        return load(rollout, **options)

    def count_uses(chosen, objective):
        for position in chosen.indices.tolist():
            index, step, lookahead = loaded.samples[position]
            uses[index, step][lookahead] += T * B / 2 / len(chosen.indices)  # a minibatch's loss is a mean
        return Terms(0.0, 0.0, 0.0, 0.0, 0.0, 0.0, len(chosen.indices))

    gradient.load, gradient.differentiate = note_rollout, count_uses
    trainer.ppo.optimizer.step = lambda *arguments, **options: 0.0
    trainer.train(updates)
    return environments, uses


@pytest.mark.parametrize("seed", range(6))
def test_timing_changes_neither_the_weight_of_a_step_nor_its_lookahead(seed):
    random = np.random.default_rng(seed)
    lengths, decay = [(4, 4), (3, 20), (10, 14)][seed % 3], random.choice([0.5, 0.9, 1.0])
    environments, uses = measure_uses(lengths, decay, draw_timing(random), independent=True, updates=40)
    most = max(len(each.steps) for each in environments)
    _, in_lockstep = measure_uses(lengths, decay, lambda *step: 1.0, independent=False, updates=most // T + 4)

    def sum_uses(counts):
        return sum(counts.values())

    relative_uses, lookahead_errors = collections.defaultdict(list), []
    for index, environment in enumerate(environments):
        by_episode = collections.defaultdict(list)
        for t, step in list(enumerate(environment.steps))[2 * T : -3 * T]:  # the others have not had all their uses
            found, expected = uses[index, t], in_lockstep[index, t]
            assert found.keys() <= expected.keys(), f"step {t} of simulator {index} has seen other rewards"
            if not (found and step.episode):
                assert step.episode == 0 or sum_uses(expected) < EPOCHS / 2
                continue
            by_episode[step.episode].append((step, sum_uses(found) / sum_uses(expected)))
            means = [np.average(list(counts), weights=list(counts.values())) for counts in (found, expected)]
            lookahead_errors.append(means[0] - means[1])
        mean = np.mean([ratio for steps in by_episode.values() for _, ratio in steps] or 1)
        for steps in by_episode.values():
            # An episode's steps are used equally often, but for the rounding to whole minibatches.
            ratios = [ratio for _, ratio in steps]
            assert np.std(ratios) < 0.35 * np.mean(ratios)
            for step, ratio in steps:
                for feature in ("scene", "action", "is_last"):
                    relative_uses[feature, bool(getattr(step, feature))].append(ratio / mean)
    assert abs(np.mean(lookahead_errors)) < 0.1
    assert {key: np.mean(ratios) for key, ratios in relative_uses.items()} == pytest.approx(
        dict.fromkeys(relative_uses, 1.0), abs=0.1
    )


@pytest.mark.parametrize("lengths", [(3, 20), (1000, 1000)], ids=["episodes", "endless"])
@pytest.mark.parametrize(
    ("slowness", "pause", "expected"), [(2, 0, 1), (10, 0, 1), (1, 150, 0.46)], ids=["slow", "very slow", "one pause"]
)
def test_a_simulator_that_is_always_slow_keeps_its_share_and_a_pause_changes_no_weight(
    lengths, slowness, pause, expected
):
    def seconds(index, steps, step):
        return slowness + pause * (steps == 30) if index == 0 else 1.0

    _, uses = measure_uses(lengths, 0.5, seconds, independent=True, updates=30, restarts=0)
    first, *others = (sum(sum(found.values()) for (index, _), found in uses.items() if index == b) for b in range(B))
    assert first / np.mean(others) == pytest.approx(expected, rel=0.2)
    assert first + sum(others) == pytest.approx(30 * T * B * EPOCHS, rel=0.1), "the training is that of lockstep"


@pytest.mark.parametrize(("length", "epochs", "minibatches"), [(64, 4, 16), (70, 5, 6)])
def test_simulators_that_drift_apart_are_learned_from_as_soon_and_as_evenly_as_in_lockstep(length, epochs, minibatches):
    """A step's age is the mean steps that the simulators have made between it and its use."""

    def measure(*, independent):
        random, made_at, ages = np.random.default_rng(1), {}, collections.defaultdict(list)

        def seconds(index, steps, step):
            made_at[index, steps - 1] = len(made_at)
            return random.uniform(0.5, 1.5)

        environments = [Random(index, (3, 200), seconds, 0) for index in range(8)]
        sizes = {"rollout_length": length, "epochs": epochs, "minibatches": minibatches, "gae_lambda": 0.5}
        trainer = Trainer(environments, independent=independent, policy={"normalize_observations": False}, **sizes)

        def note_ages(chosen, objective):
            seen = trainer.rolling._loaded.rollout.recording.observations.flatten(0, 1)
            for index, step in seen[chosen.indices].tolist():
                ages[index, step].append((len(made_at) - made_at[index, step]) / 8)
            return Terms(0.0, 0.0, 0.0, 0.0, 0.0, 0.0, len(chosen.indices))

        trainer.ppo.gradient.differentiate = note_ages
        trainer.train(10)
        found = [ages[index, step] for index in range(8) for step in range(2 * length, 7 * length)]
        return np.concatenate(found).mean(), np.array([len(each) for each in found])

    (age, uses), (age_in_lockstep, _) = measure(independent=True), measure(independent=False)
    assert age < 1.1 * age_in_lockstep
    assert uses.mean() == pytest.approx(epochs, rel=0.05)
    assert uses.std() < 0.25 * epochs


def test_a_slow_scene_in_a_first_episode_is_not_taken_for_a_slow_simulator():
    def seconds(index, steps, step):  # simulator 0 begins with the slow scene, and the others meet it next
        return 60.0 if (step.episode == 0) == (index == 0) else 1.0

    _, uses = measure_uses((100, 100), 0.5, seconds, independent=True, updates=20, restarts=0)
    assert np.mean([sum(uses[0, t].values()) for t in range(20, 60)]) == pytest.approx(EPOCHS, rel=0.15)


@pytest.mark.parametrize("policy", [{}, {"activation": "elu"}], ids=["numpy", "torch"])
def test_old_steps_do_not_drive_the_kl(tasks, policy):
    def measure_kl(slowness):
        environments = [tasks.Largest(0, is_virtual=True) for _ in range(4)]
        for index, each in enumerate(environments):
            seconds = slowness if index < 2 else 1
            each.take = lambda _, each=each, seconds=seconds: setattr(each, "owed_seconds", seconds)
        settings = {"rollout_length": 16, "epochs": 4, "minibatches": 1, "discount": 0.3, "learning_rate": 3e-3}
        trainer = Trainer(environments, independent=True, policy=policy, clip_range=0.2, **settings).train(25)
        return np.mean([update.record()["approxKl"] for update in trainer.updates[10:]])

    assert measure_kl(slowness=20) < 1.5 * measure_kl(slowness=1)


@pytest.mark.parametrize("minibatches", [2, 4], ids=["whole segments", "split segments"])
def test_the_size_of_a_scenes_rewards_counts_although_its_steps_come_in_bursts(tasks, minibatches):
    """The fast scene is the rarer one, but pays five times as much. Minibatches of one scene each would outvote it."""
    environments = [tasks.Lights(rush_share=0.7, pay=(5, 1), is_virtual=True) for _ in range(8)]
    settings = {"rollout_length": 32, "epochs": 4, "minibatches": minibatches, "discount": 0.5, "gae_lambda": 0.95}
    trainer = Trainer(environments, independent=True, learning_rate=1e-3, clip_range=0.2, **settings).train(50)
    assert trainer.policy(torch.zeros(1, 2)).parameters.softmax(-1)[0, 0] > 0.4, (
        "with the scale of each minibatch it is 0"
    )
