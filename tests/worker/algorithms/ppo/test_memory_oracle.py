"""Memory in the rolling window, against an oracle that plays each episode alone, from its start, one step at a time.

The simulators are the real pool's, in virtual time. They answer in a random order, and crash.
"""

from contextlib import contextmanager
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from collectors import backend_of, build_collector
from gala.formats.mode import Batch
from gala.spec import Environment, Hyperparameters, Policy
from gala_worker.algorithms.ppo import gradient as ppo_gradient
from gala_worker.algorithms.ppo.rolling import RollingUpdate
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.algorithms.ppo.sequences import draw_minibatches
from gala_worker.algorithms.ppo.window import Contents
from gala_worker.environments.pool.process import Limits
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.model.sequences import find_first_steps
from gpu_process import on_fake_gpu
from random_learner import NO_RING

ROOT = Path(__file__).parents[4]
PATHS = [str(ROOT / folder) for folder in ("", "benchmarks/shared", "tests/support/environments")]
MEMORIES = {
    "gru": {"id": "gru"},
    "lstm": {"id": "lstm", "size": 6},
    "attention": {"id": "examples.attention:Attention", "kwargs": {"span": 3, "heads": 2}},
    "steps only": {"id": "remembered:Leaky"},
}
DISCOUNT = 0.9


@pytest.fixture(autouse=True)
def find_modules(monkeypatch):
    for path in PATHS:
        monkeypatch.syspath_prepend(path)


@contextmanager
def start(memory, order, *, crash_rate=0.0, device="cpu", **settings):
    """Yield a learner whose parameters never change. `order` seeds the episodes and the simulators' times."""
    from virtual_processes import virtual_simulator_processes

    from remembered import Diary

    Diary.random, clock = np.random.default_rng(order), [0.0]
    for record in (Diary.histories, Diary.limits, Diary.crashes):
        record.clear()
    environment = Environment(id="remembered:Diary", simulators=5, processes=4, kwargs={"crash_rate": crash_rate})
    limits = Limits(step_seconds=100, start_seconds=100, max_restarts=100)
    with virtual_simulator_processes(lambda: clock[0], lambda seconds: clock.append(clock.pop() + seconds)):
        simulators = PooledSimulators(environment, limits, seed=1, first_index=0, resets_at_once=True)
        try:
            spec = Policy(memory=memory, hidden_sizes=(4,), normalize_observations=False, initialization="torch")
            policy = make_policy(simulators.observation_space, simulators.action_space, spec, seed=1).to(device)
            hyper = Hyperparameters(rollout_length=8, epochs=2, minibatches=4, discount=DISCOUNT, **settings)
            ppo = PPO(policy, FlatState(policy, policy.gossiped_buffers()), hyper, backend_of(policy))
            ppo.optimizer = mock.Mock(step=lambda *arguments, **options: 1.0)
            options = {"clip_rewards": False, "compute_type": torch.float32, "seed": 1, "record": True}
            collector = build_collector(simulators, policy, rollout_length=8, discount=DISCOUNT, **options)
            yield SimpleNamespace(ppo=ppo, hyper=hyper, collector=collector, oracle=Oracle(policy, simulators, Diary))
        finally:
            simulators.close()


class Oracle:
    def __init__(self, policy, simulators, diary):
        self.policy, self.space, self.diary = policy, simulators.observation_space, diary
        self.steps = self.time_limits = 0
        self.play = cache(self._play)

    @torch.no_grad()
    def _play(self, key):
        """Return the policy's output for the observation with these bytes, after the earlier ones of its episode."""
        *earlier, last = self.diary.histories[key]
        row = self.space.join(last[None], (np.arange(3) != last.argmax())[None])
        return self.policy(self.policy.encode(row), self.play(earlier[-1].tobytes()).state if earlier else None)

    def check(self, rollout, chosen, parameters, values):
        """Assert that the log-probabilities and values at the positions `chosen` are those of acting and its own."""
        recording, log_prob = rollout.recording, self.policy.actions.log_prob
        fields = recording.observations, recording.parameters, rollout.actions, rollout.rewards, rollout.values
        for index, position in enumerate(chosen.tolist()):
            if not rollout.valid.flatten()[position]:
                continue
            row, acted, action, reward, acted_value = (each.flatten(0, 1)[position] for each in fields)
            key = row[:3].cpu().numpy().tobytes()
            expected = self.play(key)
            found = [float(log_prob(each.detach(), action)) for each in (acted, parameters[index])]
            assert found == pytest.approx([float(log_prob(expected.parameters[0], action))] * 2, abs=1e-5)
            assert [float(acted_value), float(values[index].detach())] == pytest.approx(
                [float(expected.value)] * 2, abs=1e-5
            )
            if (episode := self.diary.limits.get(key)) is not None:
                assert float(reward) == pytest.approx(
                    DISCOUNT * float(self.play(episode[-1].tobytes()).value), abs=1e-5
                )
                self.time_limits += 1
            self.steps += 1


def roll(learner, updates, *, independent):
    """Make rolling updates, and check every replayed step."""
    gradient, replay = learner.ppo.gradient, ppo_gradient.replay_steps

    def checked(policy, recording, chosen, compute_type):
        result, rollout = replay(policy, recording, chosen, compute_type), gradient._rollout
        steps = chosen < rollout.valid.numel()  # recomputed values have a further row
        learner.oracle.check(rollout, chosen[steps], result.parameters[0][steps], result.values[0][steps])
        return result

    rolling = RollingUpdate(learner.ppo, learner.hyper, learner.collector)
    with mock.patch.object(ppo_gradient, "replay_steps", checked):
        for _ in range(updates):
            assert float(rolling.update(NO_RING, 0.0, independent=independent).details["approxKl"]) < 1e-6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("memory", "order", "independent"),
    [*((name, order, True) for order, name in enumerate(MEMORIES)), ("gru", 4, True), ("lstm", 5, False)],
)
def test_replayed_steps_are_those_of_acting_in_any_order_and_across_restarts(memory, order, independent):
    with start(MEMORIES[memory], order, crash_rate=0.03, recompute_advantages=order == 4) as learner:
        roll(learner, 6, independent=independent)
        assert learner.oracle.steps > 200
        assert learner.oracle.time_limits > 0
        assert max(learner.oracle.diary.crashes) > 1, "a simulator has crashed within an episode"


@pytest.mark.slow
@pytest.mark.parametrize(("memory", "gae_lambda"), [("gru", 0.5), ("attention", 1.0)], ids=["short", "long"])
def test_so_they_are_in_a_window_that_replays_one_learners_rollout(memory, gae_lambda):
    with start(MEMORIES[memory], 0, crash_rate=0.03, gae_lambda=gae_lambda) as learner:
        learner.ppo.set_batch(Batch(8, 4, 120, horizon=24), learner.collector)
        roll(learner, 8, independent=True)
        rollout = learner.ppo.gradient._rollout
        assert learner.oracle.steps > 200
        assert (rollout.replayed & ~rollout.valid).any()


@pytest.mark.slow
@pytest.mark.parametrize(("memory", "independent"), [("gru", False), ("lstm", True), ("attention", False)])
def test_the_state_survives_a_change_between_the_window_and_whole_rollouts(memory, independent):
    with start(MEMORIES[memory], 0) as learner:
        for _ in range(2):
            rollout, before = learner.collector.collect(), learner.oracle.steps
            parameters, values = ppo_gradient.replay(learner.ppo.policy, rollout, slice(None), torch.float32)
            learner.oracle.check(rollout, torch.arange(40), parameters.flatten(0, 1), values.flatten())
            assert learner.oracle.steps == before + 40
            roll(learner, 1, independent=independent)


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.usefixtures("gpu_processes")
@on_fake_gpu
def test_they_are_on_a_gpu_too():
    import sys

    sys.path += PATHS
    for name in ("lstm", "steps only"):
        with start(MEMORIES[name], 0, device="cuda", gae_lambda=1.0) as learner:
            learner.ppo.update(learner.collector.collect(), 0.0)
            roll(learner, 1, independent=True)
            learner.ppo.set_batch(Batch(8, 4, 120, horizon=24), learner.collector)
            roll(learner, 2, independent=True)
            assert learner.oracle.steps > 0


def draw(uses, minibatches):
    """Return minibatches of about 12 steps from three views of 16, with episodes of 1 to 16 steps."""
    begins = np.zeros((16, 3), bool)
    begins[:8, 0] = begins[::5, 1] = True
    rollout = SimpleNamespace(recording=SimpleNamespace(firsts=find_first_steps(begins)))
    drawn = draw_minibatches(Contents(rollout, torch.arange(48), uses), 12, torch.Generator().manual_seed(0))
    return [next(drawn).numpy() for _ in range(minibatches)]


def test_with_equal_uses_an_epoch_has_each_step_once_in_minibatches_of_equal_size():
    minibatches = draw(np.full(48, 0.3), 4)
    assert list(map(len, minibatches)) == [12] * 4
    assert sorted(np.concatenate(minibatches)) == list(range(48))


def test_a_step_is_drawn_as_often_as_its_uses_say_whatever_the_length_of_its_episode():
    uses = (0.85 ** np.arange(16)[::-1, None] * [1, 3, 0.5]).ravel()
    counts = np.bincount(np.concatenate(draw(uses, 3000)), minlength=48)
    np.testing.assert_allclose(counts / counts.sum(), uses / uses.sum(), rtol=0.2)
