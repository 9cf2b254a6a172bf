"""Non-finite values: which are ignored, which skip an update, and how skips are reported."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator
from typing import Any, cast

import gymnasium
import numpy as np
import pytest
import torch

from collectors import build_collector
from gala.errors import SimulatorError
from gala.plan import plan
from gala.spec import Environment, Hyperparameters, Policy, parse
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.algorithms.base import Algorithm
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.baselines.parameter_server import a3c, impala
from gala_worker.baselines.parameter_server.impala_rollouts import MAX_REWARD, RolloutBatch, RolloutLayout
from gala_worker.baselines.parameter_server.impala_update import Impala
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import make_simulators
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.training.checks.base import Training
from gala_worker.training.checks.skipped_updates import MAX_CONSECUTIVE_SKIPS, MAX_FIRST_SKIPS, SkippedUpdates
from toy_environments import LENGTH, Flawed

pytestmark = pytest.mark.usefixtures("one_compute_thread")

ROLES: dict[tuple[str, int], type[Algorithm]] = {
    ("A3C", 1): a3c.ActorLearner,
    ("IMPALA", 0): impala.ImpalaLearner,
    ("IMPALA", 1): impala.ImpalaActor,
}
STEPS = 2 * LENGTH + 2
Learn = Callable[[Any], Any]


@pytest.fixture(autouse=True)
def registered() -> Iterator[None]:
    gymnasium.register("GalaFlawed-v0", entry_point=Flawed, disable_env_checker=True)
    yield
    del gymnasium.registry["GalaFlawed-v0"]


class LocalLearner:
    """An algorithm's policy and update rule, acting in simulators that produce bad values."""

    def __init__(
        self, algorithm: str = "GALA-A2C", *, simulators: int = 2, policy: Any = None, steps: int = STEPS, **flaws: Any
    ) -> None:
        environment = Environment.model_validate({"id": "GalaFlawed-v0", "kwargs": flaws})
        self.simulators = make_simulators(environment, simulators)
        spaces = self.simulators.observation_space, self.simulators.action_space
        self.policy = make_policy(*spaces, policy or Policy(), seed=0)
        self.flat = FlatState(self.policy, self.policy.gossiped_buffers())
        self.collector = build_collector(
            self.simulators,
            self.policy,
            rollout_length=steps,
            clip_rewards=False,
            compute_type=torch.float32,
            seed=0,
            record=algorithm != "GALA-A2C",
            max_reward=impala.ImpalaActor.max_reward if algorithm == "IMPALA" else np.inf,
        )
        hyperparameters = Hyperparameters(gae_lambda=0.95 if algorithm == "GALA-PPO" else None)
        learns = self.policy, self.flat, hyperparameters
        if algorithm == "GALA-A2C":
            self.learner: Any = A2C(*learns, CpuBackend())
        else:
            self.learner = (PPO if algorithm == "GALA-PPO" else Impala)(*learns, CpuBackend())
        self.learns_from: Learn = RolloutBatch.from_rollout if algorithm == "IMPALA" else lambda rollout: rollout

    def step(self) -> Any:
        return self.learner.update(self.learns_from(self.collector.collect()), 0.0)


@pytest.mark.slow
@pytest.mark.parametrize("anything", [np.nan, -999.0])
@pytest.mark.parametrize("recurrent", [False, True])
@pytest.mark.parametrize("algorithm", ["GALA-A2C", "GALA-PPO", "IMPALA"])
@pytest.mark.parametrize("camera", [False, True])
def test_terminal_observations_may_hold_any_value(
    algorithm: str, recurrent: bool, anything: float, camera: bool
) -> None:
    """No action is taken there, and they are left out of the observation statistics."""
    policy = Policy(recurrent=recurrent)
    flawed = LocalLearner(algorithm, policy=policy, at_the_end=anything, camera=camera)
    blank = LocalLearner(algorithm, policy=policy.model_copy(), at_the_end=0.0, camera=camera)
    for _ in range(2):
        assert not flawed.step().is_skipped
        blank.step()
    assert torch.equal(flawed.flat.vector, blank.flat.vector)


def test_terminal_observations_are_not_in_the_observation_statistics() -> None:
    learner = LocalLearner(at_the_end=np.nan)
    learner.step()
    statistics = learner.policy.normalisation
    assert statistics is not None
    assert statistics.count == 2 * STEPS - 2 * 2, "all observations except two terminal ones for each simulator"


@pytest.mark.parametrize(
    ("flaw", "message"),
    [
        ({"reward": np.nan}, "a reward of simulator 0 is not finite"),
        ({"reward": np.inf}, "a reward of simulator 0 is not finite"),
        ({"on_the_way": np.nan}, "an observation of simulator 0 is not finite at entry 0"),
        ({"reward": np.nan, "only": 1}, "a reward of simulator 1 is not finite"),
        ({"on_the_way": np.nan, "only": 1}, "an observation of simulator 1 is not finite at entry 0"),
        ({"on_the_way": np.nan, "only": 1, "camera": True}, "an observation of simulator 1 is not finite at entry 0"),
    ],
)
@pytest.mark.parametrize("algorithm", ["GALA-A2C", "GALA-PPO", "IMPALA"])
def test_an_update_without_a_finite_gradient_is_skipped_and_has_a_cause(
    algorithm: str, flaw: dict[str, Any], message: str
) -> None:
    learner = LocalLearner(algorithm, policy=Policy(normalize_observations=False), **flaw)
    assert learner.step().is_skipped
    assert learner.collector.find_bad_data() == message


@pytest.mark.parametrize("reward", [MAX_REWARD, 2 * MAX_REWARD])
def test_an_actor_detects_exactly_the_rollouts_that_the_learner_rejects(reward: float) -> None:
    actor = LocalLearner("IMPALA", reward=reward)
    spaces = actor.simulators.observation_space, actor.policy.actions
    layout = RolloutLayout(STEPS, actor.simulators.num_simulators, *spaces)
    payload = b"".join(layout.encode(RolloutBatch.from_rollout(actor.collector.collect())))
    assert (actor.collector.find_bad_data() is None) == (layout.inspect(payload) is None) == (reward == MAX_REWARD)


def test_the_learner_rejects_a_non_finite_vector_next_to_an_image() -> None:
    actor = LocalLearner("IMPALA", policy=Policy(recurrent=True), on_the_way=np.nan, camera=True)
    spaces = actor.simulators.observation_space, actor.policy.actions
    layout = RolloutLayout(STEPS, 2, *spaces, state_size=actor.policy.trunk.num_features)
    refusal = layout.inspect(b"".join(layout.encode(RolloutBatch.from_rollout(actor.collector.collect()))))
    assert refusal is not None
    assert refusal.detail == "observations in the rollout must be finite"


def test_ppo_skips_only_the_non_finite_minibatches_and_counts_the_update_as_skipped() -> None:
    learner = LocalLearner("GALA-PPO", policy=Policy(recurrent=True), reward=np.nan, only=0)
    before = learner.flat.trainable.clone()
    assert learner.step().is_skipped
    assert not torch.equal(learner.flat.trainable, before), "the other simulator's minibatches were used"
    assert learner.flat.vector.isfinite().all()


def test_the_last_observation_of_a_rollout_is_checked_too() -> None:
    learner = LocalLearner(policy=Policy(normalize_observations=False), on_the_way=np.nan, steps=1)
    assert learner.step().is_skipped
    assert learner.collector.find_bad_data() == "an observation of simulator 0 is not finite at entry 0"


def test_a_finite_rollout_has_no_bad_data() -> None:
    learner = LocalLearner()
    assert learner.collector.find_bad_data() is None
    assert not learner.step().is_skipped
    assert learner.collector.find_bad_data() is None


class Events:
    def __init__(self) -> None:
        self.seen: list[dict[str, Any]] = []

    def event(self, event: str, **details: Any) -> None:
        self.seen.append({"event": event, **details})


def skipped_updates(algorithm: str, rank: int, events: Events, clock: Callable[[], float]) -> SkippedUpdates:
    document = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "test"},
        "spec": {"environment": {"id": "GalaFlawed-v0"}, "learners": 2, "algorithm": algorithm},
    }
    me, metrics = plan(parse(document)).learner(rank), cast(Any, events)
    role = ROLES.get((algorithm, rank), Algorithm)
    return SkippedUpdates("GalaFlawed-v0", me, metrics, must_learn=role.must_learn, clock=clock)


def test_skipped_updates_are_counted_and_logged_once_a_minute_with_their_cause(
    caplog: pytest.LogCaptureFixture,
) -> None:
    learner, counters, events = LocalLearner(reward=np.nan), Counters(), Events()
    times = iter((0.0, 1.0, 59.0, 60.0))
    skipped = skipped_updates("GALA-A2C", 0, events, lambda: next(times))
    with caplog.at_level(logging.WARNING):
        for _ in range(4):
            update = learner.step()
            counters.updates += 1
            skipped.check_update(update, learner.collector, counters)
            skipped.check_update(None, learner.collector, counters)  # while it waits for others
    assert counters.skipped_updates == 4
    assert events.seen == [
        {"event": "skipped", "updates": number, "cause": "a reward of simulator 0 is not finite"} for number in (1, 4)
    ]
    assert [
        re.findall(r"update \d+|a reward of simulator 0|\d+ skipped", record.message)
        for record in caplog.records
        if record.name == "gala_worker.training.checks.skipped_updates"
    ] == [
        ["update 1", "a reward of simulator 0", "1 skipped"],
        ["update 4", "a reward of simulator 0", "4 skipped"],
    ]


def test_a_skip_without_visible_bad_data_is_reported_too() -> None:
    """This happens on a parameter server, which sees no rollouts, and when a gradient overflows."""
    learner, counters, events = LocalLearner(reward=np.nan), Counters(updates=7), Events()
    skipped_updates("IMPALA", 0, events, lambda: 0.0).check_update(learner.step(), None, counters)
    assert events.seen == [{"event": "skipped", "updates": 1, "cause": "the gradient is not finite"}]


def run_rollouts(skipped: SkippedUpdates, learner: LocalLearner, counters: Counters, times: int) -> None:
    for _ in range(times):
        learner.collector.collect()
        counters.updates += 1
        skipped.check_update(None, learner.collector, counters)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reward", "observation", "message"),
    [
        (np.nan, 0.0, "a reward of simulator 0 is not finite"),
        (0.0, np.inf, "an observation of simulator 0 is not finite at entry 0"),
        (-2.0 * MAX_REWARD, 0.0, f"a reward of simulator 0 is beyond {MAX_REWARD:g}"),
    ],
)
def test_an_actor_with_only_bad_data_fails_instead_of_acting_forever(
    reward: float, observation: float, message: str
) -> None:
    learner, counters = LocalLearner("IMPALA", reward=reward, on_the_way=observation), Counters(updates=1)
    skipped = skipped_updates("IMPALA", 1, Events(), lambda: 0.0)
    run_rollouts(skipped, learner, counters, MAX_CONSECUTIVE_SKIPS - 1)
    assert counters.skipped_updates == MAX_CONSECUTIVE_SKIPS - 1
    with pytest.raises(SimulatorError, match="^spec.environment.id: .* GalaFlawed-v0 .*: " + re.escape(message)):
        run_rollouts(skipped, learner, counters, 1)


@pytest.mark.parametrize(
    ("flaw", "message"),
    [
        ({"on_the_way": [0.0, np.inf]}, "an observation of simulator 0 is not finite at entry 1"),
        ({"reward": 1e30}, "the gradient is not finite, though rewards and observations are"),
    ],
)
def test_an_actor_learner_with_only_bad_data_fails_instead_of_acting_forever(
    flaw: dict[str, Any], message: str
) -> None:
    learner, counters = LocalLearner(policy=Policy(normalize_observations=False), **flaw), Counters()
    skipped = skipped_updates("A3C", 1, Events(), lambda: 0.0)
    update = learner.step()
    for _ in range(MAX_CONSECUTIVE_SKIPS - 1):
        skipped.check_update(update, learner.collector, counters)
    with pytest.raises(SimulatorError, match=f"^spec.environment.id: .*: {message}; let"):
        skipped.check_update(update, learner.collector, counters)


def test_a_learner_whose_batches_all_lack_a_gradient_fails_instead_of_waiting_forever() -> None:
    learner, counters = LocalLearner("IMPALA", reward=np.nan), Counters()
    skipped, update = skipped_updates("IMPALA", 0, Events(), lambda: 0.0), learner.step()
    for _ in range(MAX_CONSECUTIVE_SKIPS - 1):
        skipped.check_update(update, None, counters)
    with pytest.raises(SimulatorError, match=f"last {MAX_CONSECUTIVE_SKIPS} updates .*: the gradient is not finite"):
        skipped.check_update(update, None, counters)


@pytest.mark.slow
def test_one_good_rollout_resets_the_consecutive_count() -> None:
    flawed, sound, counters = LocalLearner("IMPALA", reward=np.nan), LocalLearner("IMPALA"), Counters(updates=1)
    skipped = skipped_updates("IMPALA", 1, Events(), lambda: 0.0)
    run_rollouts(skipped, flawed, counters, MAX_CONSECUTIVE_SKIPS - 1)
    run_rollouts(skipped, sound, counters, 1)
    run_rollouts(skipped, flawed, counters, MAX_CONSECUTIVE_SKIPS - 1)
    assert counters.skipped_updates == 2 * (MAX_CONSECUTIVE_SKIPS - 1)


def run_updates(skipped: SkippedUpdates, learner: LocalLearner, counters: Counters, times: int) -> None:
    for _ in range(times):
        counters.updates += 1
        skipped.check_update(learner.step(), learner.collector, counters)


@pytest.mark.slow
@pytest.mark.parametrize(("earlier", "limit"), [(0, MAX_FIRST_SKIPS), (1, MAX_CONSECUTIVE_SKIPS)])
def test_a_gossip_learner_with_only_bad_data_fails_and_sooner_if_it_never_had_other(earlier: int, limit: int) -> None:
    learner, counters = LocalLearner(reward=np.nan), Counters(updates=earlier)
    skipped = skipped_updates("GALA-A2C", 0, Events(), lambda: 0.0)
    run_updates(skipped, learner, counters, limit - 1)
    with pytest.raises(SimulatorError, match=f"last {limit} updates .*: a reward of simulator 0 is not finite"):
        run_updates(skipped, learner, counters, 1)


@pytest.mark.slow
def test_a_gossip_learner_whose_gradient_overflows_continues_but_does_not_end_as_trained() -> None:
    learner, counters = LocalLearner(reward=1e30), Counters()
    skipped = skipped_updates("GALA-A2C", 0, Events(), lambda: 0.0)
    run_updates(skipped, learner, counters, MAX_CONSECUTIVE_SKIPS + 1)
    with pytest.raises(SimulatorError, match="101 of 101 updates were skipped: the gradient is not finite"):
        skipped.on_end(Training(None, counters, None), bool)
    counters.updates *= 2
    skipped.on_end(Training(None, counters, None), bool)
