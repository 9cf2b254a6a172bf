"""The weight that all uses of a step give each later reward, against the bounds in algorithms/updates/README.md."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from gymnasium import spaces
from hypothesis import example, given, settings
from hypothesis import strategies as st

from collectors import build_collector
from gala import names
from gala.spec import parse
from gala.spec.batch import LEAST_CREDIT
from gala.spec.mode import ModeFacts, choose_mode
from gala_worker.algorithms.ppo.rolling import RollingUpdate
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.algorithms.ppo.window import split_rollout
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.environments import Transition
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from random_learner import NO_RING

EPOCHS, ROUNDING = 4, 1e-3


class Probes:
    """Simulators with the same episodes, observations and rewards, but simulator b + 1 pays 1 more at step `paid[b]`.

    The difference between its advantages and simulator 0's is the weight of that reward, whatever the critic learns.
    """

    observation_space, action_space, max_episode_steps = spaces.Box(0, np.inf, (1,)), spaces.Discrete(2), None

    def __init__(self, ends, paid, is_dense):
        self.ends, self.paid, self.is_dense, self.num_simulators = ends, np.array([-1, *paid]), is_dense, len(paid) + 1

    def reset(self, seed):
        self.time = 0
        return np.zeros((self.num_simulators, 1), np.float32)

    def step(self, actions):
        rewards = np.float32((self.paid == self.time) + self.is_dense * (1 + 4 * (self.time % 2)))
        self.time += 1
        ended, everyone = np.full(len(rewards), self.time in self.ends), np.ones(len(rewards), bool)
        return Transition(np.full_like(rewards, self.time)[:, None], rewards, ended, ~everyone, everyone, ended)


def measure(simulators, length, steps, policy=(), **hyperparameters):
    """Run a ring's learner. Return the uses [steps] and mean advantages [steps, B] of its first steps, and the rest."""
    rows = simulators.num_simulators
    hyperparameters |= {"stepsPerUpdate": 2 * length * rows, "epochs": EPOCHS, "minibatches": 2}
    fields = {"algorithm": "GALA-PPO", "environment": {"id": "x:X", "totalSimulators": 2 * rows}, "learners": 2}
    fields |= {"policy": {"hiddenSizes": [2], "normalizeObservations": False, **dict(policy)}, "totalSteps": 10**6}
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "run"}}
    spec = parse(document | {"spec": fields | {"hyperparameters": hyperparameters}}).spec
    mode, network = (
        choose_mode(spec, ModeFacts()).mode,
        make_policy(Probes.observation_space, Probes.action_space, spec.policy, seed=1),
    )
    ppo = PPO(network, FlatState(network, network.gossiped_buffers()), spec.hyperparameters, CpuBackend())
    options = {"clip_rewards": False, "compute_type": torch.float32, "seed": 1}
    collector = build_collector(simulators, network, rollout_length=length, record=True, **options)
    ppo.set_batch(mode.batch, collector)
    rolling = RollingUpdate(ppo, ppo.hyperparameters, collector)
    uses, sums, load = *np.zeros((2, steps + 8 * length, rows)), rolling._load

    def add_uses(contents, **options):
        load(contents, **options)
        if contents is not None:
            at, gradient = contents.samples.numpy(), ppo.gradient
            advantages = np.ravel((getattr(gradient, "_targets", None) or gradient._loaded).advantages)
            place = contents.rollout.recording.observations.numpy().ravel()[at].astype(int), at % rows
            uses[place] += contents.uses
            sums[place] += contents.uses * advantages[at]

    rolling._load = add_uses
    while simulators.time < steps + 3 * length:
        rolling.update(NO_RING, 0.0, independent=False)
    return SimpleNamespace(
        uses=uses[:steps, 0],
        advantages=(sums / np.maximum(uses, 1e-12))[:steps],
        segment=max(split_rollout(ppo.hyperparameters)),
    )


def check_credit(discount, gae_lambda, length, episodes, is_dense, **options):
    trace = discount * gae_lambda
    ends = np.cumsum(np.resize(episodes, 16 * length))
    # The first episode shows the window their length. Half of the measured rewards are the last of an episode.
    later = np.arange(ends[0], ends[0] + max(2 * length, sum(episodes)))
    random = np.random.default_rng(0)
    paid = np.concatenate([random.choice(later, 8), random.choice(np.intersect1d(later, ends - 1), 8)])
    simulators = Probes(set(ends.tolist()), paid, is_dense)
    found = measure(simulators, length, later[-1] + 1, discount=discount, gaeLambda=gae_lambda, **options)

    steps = later[found.uses[later] > 0, None]
    credit, delays = (found.advantages[:, 1:] - found.advantages[:, :1])[steps[:, 0]], paid - steps
    is_due = (delays >= 0) & (ends.searchsorted(steps, "right") == ends.searchsorted(paid, "right"))
    in_full = np.where(is_due, trace ** np.maximum(0, delays), 0.0)
    assert (credit <= in_full + ROUNDING).all(), "a reward weighs more than the objective says"
    assert (credit >= in_full * np.maximum(0, 1 - (delays + found.segment - 1) / length) - ROUNDING).all()
    if len(set(episodes)) == 1 and length % episodes[0] == 0:
        assert (credit >= in_full - LEAST_CREDIT).all(), "a whole rollout would be in phase with the episodes"


@pytest.mark.slow
@settings(max_examples=20, deadline=None)
@given(
    discount=st.sampled_from([1.0, 0.99]) | st.floats(0.8, 1),
    gae_lambda=st.just(1.0) | st.floats(0.97, 1) | st.floats(0.8, 1),
    length=st.integers(16, 32),
    episodes=st.lists(st.integers(1, 150), min_size=1, max_size=1)
    | st.lists(st.integers(1, 60), min_size=2, max_size=4),
    is_dense=st.sampled_from([False, False, True]),
)
@example(0.96, 1.0, 32, [32], False)  # steps wait for the end of their episode
@example(1.0, 1.0, 21, [40], False)  # no discount
@example(0.99, 1.0, 32, [34, 33], False)  # more steps than the window holds become ready at once
@example(0.995, 0.96, 16, [2, 2, 2, 2, 2, 2, 30], True)  # short episodes hide a long one
def test_a_step_gets_the_later_rewards_that_a_whole_rollout_gives_it(discount, gae_lambda, length, episodes, is_dense):
    check_credit(discount, gae_lambda, length, episodes, is_dense)


@pytest.mark.slow
@pytest.mark.parametrize("policy", [{"activation": "elu"}, {"recurrent": True}], ids=["torch", "memory"])
def test_so_it_does_with_other_networks_and_recomputed_values(policy):
    check_credit(0.96, 1.0, 32, [20, 20, 20, 45], False, policy=policy, recomputeAdvantages=True)


@pytest.mark.slow
@pytest.mark.parametrize("episodes", [[17], [18], [45], [17, 30, 9]], ids=str)
@pytest.mark.parametrize("is_dense", [False, True])
def test_the_first_steps_of_episodes_that_outlast_the_rollout_keep_their_uses(episodes, is_dense):
    ends = np.cumsum(np.resize(episodes, 32))
    found = measure(Probes(set(ends.tolist()), ends[:1] - 1, is_dense), 16, 140, discount=0.99, gaeLambda=1.0)
    np.testing.assert_allclose(found.uses[ends[0] :], EPOCHS)
