"""`Transitions` for every way in which simulators end an episode."""

import math
from contextlib import closing

import pytest
import torch

from batched_environments import describe, make_collector
from collectors import collect_segment
from gala.spec import Hyperparameters, Policy, RunSpec
from gala_worker.algorithms.ppo.window import Window
from gala_worker.environments import make_simulators
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.model import make_policy
from gala_worker.model.transitions import select_transitions
from gala_worker.rollout import Hooks
from gala_worker.training.simulator_watch import choose_limits

OPTIONS = {"seed": 1, "resets_at_once": True, "keeps_last": True}


def make_simulators_of(kind):
    if kind == "pooled":
        environment = describe("first_hour:Counter", {"simulators": 3, "processes": 2})
        limits = choose_limits(RunSpec(environment=environment))
        return PooledSimulators(environment, limits, first_index=0, **OPTIONS)
    environment = (
        describe("first_hour:Counter") if kind == "serial" else describe("first_hour:make_counters", mode=kind)
    )
    return make_simulators(environment, 3, **OPTIONS)


def check(transitions):
    """An episode that ends with NaN pays 4, and must repeat its observation."""
    before, _, after, ended = transitions
    before, after, real = before[:, 0], after[:, 0], transitions.real_next_observations[:, 0]
    assert ended.tolist() == (before == 2).tolist()
    assert after.tolist() == torch.where(ended, before, before + 1).tolist()
    assert real.tolist() == torch.where(transitions.rewards == 4, before, before + 1).tolist()
    assert transitions.rewards[~ended].tolist() == (before[~ended] + 1).tolist()
    assert transitions.privileged["secret"][:, 0].tolist() == (10 * before).tolist()
    assert transitions.real_next_privileged["secret"][:, 0].tolist() == (10 * real).tolist()
    return set(transitions.rewards.tolist())


@pytest.mark.parametrize("kind", ["serial", "NextStep", "SameStep", pytest.param("pooled", marks=pytest.mark.slow)])
def test_both_hooks_get_the_last_observations_the_raw_rewards_and_the_privileged_entries(kind):
    def on_rewards(transitions, rewards):
        of_callback.update(check(transitions))
        return rewards * math.pi

    of_callback, of_loss = set(), set()
    window = Window(Hyperparameters(rollout_length=8, auxiliary_coefficient=1), 3)
    with closing(make_simulators_of(kind)) as simulators:
        settings = Policy.model_validate({"critic": {"privileged": ["secret"]}})
        policy = make_policy(simulators.observation_space, simulators.action_space, settings, seed=1)
        collector = make_collector(simulators, policy, 8, hooks=Hooks(training_rewards=on_rewards))
        for _ in range(30):  # the window's ring buffer wraps twice
            segment = collect_segment(collector, window.next_rows, independent=kind == "pooled")
            if (contents := window.append(segment)) is not None:
                rollout, recording = contents.rollout, contents.rollout.recording
                positions = contents.samples[rollout.valid.flatten()[contents.samples]]
                steps = recording.observations, rollout.actions, rollout.terminated | rollout.truncated
                of_loss |= check(select_transitions(policy, *steps, positions, recording.outcomes, normalised=False))
    assert of_callback == of_loss == {1, 2, 3, 4}
