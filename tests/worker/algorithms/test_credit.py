"""The weight that all uses of a step give each later reward, against the bounds in algorithms/updates/README.md."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from gymnasium import spaces
from hypothesis import example, given, settings
from hypothesis import strategies as st

from gala import names
from gala.formats.notices import Kind
from gala.spec import parse
from gala.spec.mode import Traits, choose_mode
from gala_worker.algorithms.updates.ppo import PPO
from gala_worker.algorithms.updates.rolling import RollingUpdate
from gala_worker.algorithms.updates.window import split_rollout
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import Transition
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Collector
from gala_worker.system.notices import Channel
from gala_worker.training.checks.base import Training
from gala_worker.training.checks.batch_check import BatchCheck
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


def measure(simulators, learners, length, steps, policy=(), **hyperparameters):
    """Run a ring's learner. Return the uses [steps] and mean advantages [steps, B] of its first steps, and the rest."""
    rows = simulators.num_simulators
    hyperparameters |= {"stepsPerUpdate": learners * length * rows, "epochs": EPOCHS, "minibatches": learners}
    fields = {"algorithm": "GALA-PPO", "environment": {"id": "x:X", "simulators": rows}, "learners": learners}
    fields |= {"policy": {"hiddenSizes": [2], "normalizeObservations": False, **dict(policy)}, "totalSteps": 10**6}
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "run"}}
    spec = parse(document | {"spec": fields | {"hyperparameters": hyperparameters}}).spec
    mode, network = (
        choose_mode(spec, Traits()).mode,
        make_policy(Probes.observation_space, Probes.action_space, spec.policy, seed=1),
    )
    ppo = PPO(network, FlatState(network, network.gossiped_buffers()), spec.hyperparameters, compute_type=torch.float32)
    options = {"clip_rewards": False, "compute_type": torch.float32, "device": torch.device("cpu"), "seed": 1}
    collector = Collector(simulators, network, rollout_length=length, record=True, **options)
    ppo.set_batch(mode.batch, collector)
    rolling, check = RollingUpdate(ppo, ppo.hyperparameters, collector), BatchCheck(collector)
    uses, sums, load = *np.zeros((2, steps + 4 * learners * length, rows)), rolling._load

    def add_uses(contents, **options):
        load(contents, **options)
        if contents is not None:
            at, gradient = contents.samples.numpy(), ppo.gradient
            advantages = np.ravel((getattr(gradient, "_targets", None) or gradient._loaded).advantages)
            place = contents.rollout.recording.observations.numpy().ravel()[at].astype(int), at % rows
            uses[place] += contents.uses
            sums[place] += contents.uses * advantages[at]

    rolling._load, algorithm = add_uses, SimpleNamespace(mode=mode, setup=SimpleNamespace(traits=Traits()))
    with Channel() as channel:
        while simulators.time < steps + 2 * rolling._window.credit.span + length:
            update = rolling.update(NO_RING, 0.0, independent=False)
            algorithm.keeps_horizon = rolling.keeps_horizon
            check.on_update(Training(SimpleNamespace(spec=spec), Counters(), algorithm, collector), update)
    return SimpleNamespace(
        uses=uses[:steps, 0],
        advantages=(sums / np.maximum(uses, 1e-12))[:steps],
        span=rolling._window.credit.span,
        segment=max(split_rollout(ppo.hyperparameters)),
        is_told=Kind.SHORT_HORIZON in dict(channel.pending),
    )


def check_credit(discount, gae_lambda, length, learners, episodes, is_dense, **options):
    horizon, trace = learners * length, discount * gae_lambda
    ends = np.cumsum(np.resize(episodes, 16 * horizon))
    # The first episode shows the window their length. Half of the measured rewards are the last of an episode.
    later = np.arange(ends[0], ends[0] + max(2 * horizon, sum(episodes)))
    random = np.random.default_rng(0)
    paid = np.concatenate([random.choice(later, 8), random.choice(np.intersect1d(later, ends - 1), 8)])
    simulators = Probes(set(ends.tolist()), paid, is_dense)
    found = measure(simulators, learners, length, later[-1] + 1, discount=discount, gaeLambda=gae_lambda, **options)

    steps, is_long = later[found.uses[later] > 0, None], found.span > length
    credit, delays = (found.advantages[:, 1:] - found.advantages[:, :1])[steps[:, 0]], paid - steps
    is_due = (delays >= 0) & (ends.searchsorted(steps, "right") == ends.searchsorted(paid, "right"))
    in_full = np.where(is_due, trace ** np.maximum(0, delays), 0.0)
    assert (credit <= in_full + ROUNDING).all(), "a reward weighs more than the objective says"
    assert (credit >= in_full * np.maximum(0, 1 - (delays + found.segment - 1) / found.span) - ROUNDING).all()

    is_in_phase = len(set(episodes)) == 1 and horizon % episodes[0] == 0
    of_one_learner = in_full * (1 if is_in_phase else np.maximum(0, 1 - delays / horizon))
    bound = 0.0 if found.span == horizon else 0.08 if is_long else 0.25
    if not (is_in_phase and found.span == horizon):
        bound += in_full * found.segment / found.span
    assert found.is_told or (credit >= of_one_learner - bound - ROUNDING).all()
    if gae_lambda == 1 and not is_dense:
        assert not found.is_told, "the notice's remedy is in use"
    if is_long:
        np.testing.assert_allclose(found.uses[later], EPOCHS)


@pytest.mark.slow
@settings(max_examples=20, deadline=None)
@given(
    discount=st.sampled_from([1.0, 0.99]) | st.floats(0.8, 1),
    gae_lambda=st.just(1.0) | st.floats(0.97, 1) | st.floats(0.8, 1),
    length=st.integers(16, 32),
    learners=st.integers(2, 6),
    episodes=st.lists(st.integers(1, 150), min_size=1, max_size=1)
    | st.lists(st.integers(1, 60), min_size=2, max_size=4),
    is_dense=st.sampled_from([False, False, True]),
)
@example(0.96, 1.0, 16, 4, [32], False)  # steps wait for the end of their episode
@example(1.0, 1.0, 21, 3, [40], False)  # no discount
@example(0.9, 1.0, 16, 2, [32], False)  # only one learner's rollouts hold whole episodes
@example(0.99, 1.0, 16, 2, [34, 33], False)  # more steps than the span become ready at once
@example(0.995, 0.96, 16, 6, [2, 2, 2, 2, 2, 2, 30], True)  # short episodes hide a long one
def test_a_step_gets_the_later_rewards_that_one_learner_gives_it_or_the_run_is_told(
    discount, gae_lambda, length, learners, episodes, is_dense
):
    check_credit(discount, gae_lambda, length, learners, episodes, is_dense)


@pytest.mark.slow
@pytest.mark.parametrize("policy", [{"activation": "elu"}, {"recurrent": True}], ids=["torch", "memory"])
def test_so_it_does_with_other_networks_and_recomputed_values(policy):
    check_credit(0.96, 1.0, 16, 2, [20, 20, 20, 45], False, policy=policy, recomputeAdvantages=True)


@pytest.mark.slow
@pytest.mark.parametrize("episodes", [[17], [18], [45], [17, 30, 9]], ids=str)
def test_the_first_steps_of_episodes_that_outlast_the_rollout_keep_their_uses(episodes):
    ends = np.cumsum(np.resize(episodes, 32))
    found = measure(Probes(set(ends.tolist()), ends[:1] - 1, False), 1, 16, 140, discount=0.99, gaeLambda=1.0)
    assert found.span == 16
    np.testing.assert_allclose(found.uses[ends[0] :], EPOCHS)
