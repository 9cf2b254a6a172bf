"""Rings of GALA-PPO in virtual time keep what their learners learn, and their batch when they are scaled."""

import dataclasses
from contextlib import closing
from pathlib import Path

import gymnasium
import numpy as np
import pytest

from gala_worker.algorithms.optimizers.adam import STEPS
from gala_worker.algorithms.ppo import rate_factor
from gala_worker.algorithms.ppo.gradient import Terms
from gala_worker.evaluation.episodes import evaluate, make_evaluation_simulators

pytestmark = pytest.mark.slow

RATE, LENGTH, STEP_SECONDS = 1e-4, 16, 0.1
GRAPHS = ("Ring", "Exponential", "OnePeerExponential", "Complete")


class Clock(gymnasium.Env):
    """Shows its steps so far."""

    observation_space = gymnasium.spaces.Box(0, np.inf, (1,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)
    owed_seconds = 0.0

    def __init__(self, slowness):
        self.slowness, self.actions = slowness, []

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return np.float32([0]), {}

    def step(self, action):
        self.actions.append(action)
        self.owed_seconds += STEP_SECONDS * self.slowness * self.np_random.uniform(0.8, 1.2)
        return np.float32([len(self.actions)]), 0.0, False, False, {}


class Swap(gymnasium.Env):
    """Pays up to 1 for the action that is its observation in reverse. The index only says that the data may differ."""

    observation_space = action_space = gymnasium.spaces.Box(-1, 1, (2,))

    def __init__(self, simulator_index):
        pass

    def show(self):
        self.shown = self.np_random.uniform(-1, 1, 2).astype(np.float32)
        return self.shown

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.age = 0
        return self.show(), {}

    def step(self, action):
        reward, self.age = 1 - float(np.abs(action - self.shown[::-1]).mean()), self.age + 1
        return self.show(), reward, self.age == 10, False, {}


@pytest.fixture
def make_run(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parent)
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "benchmarks/shared")
    from virtual_run import VirtualRun

    def make(environments, hyper, *, latency=0.001, independent=False, policy=(), task="CartPole-v1", **spec):
        spec |= {
            "algorithm": "GALA-PPO",
            "environment": {"id": task, "simulators": len(environments[0]), "independent": independent},
            "learners": len(environments),
            "policy": {"hiddenSizes": [8], "normalizeObservations": False, **dict(policy)},
            "hyperparameters": {"learningRate": RATE, "learningRateSchedule": "constant", **hyper},
        }
        return VirtualRun(spec, latency_seconds=latency, make_environments=environments.__getitem__)

    return make


def count_optimiser_steps(run):
    return sum(int(learner.algorithm.optimizer_state[STEPS]) for learner in run.learners)


def measure_drift(make_run, learners, *, slowness=1, kls=(), hyper=(), **options):
    """Return the ring's distance under a constant gradient over one learner's, and the last learner's share in it.

    Adam then moves a parameter by the learning rate at every step.
    """
    environments = [[Clock(slowness if rank == learners - 1 else 1)] for rank in range(learners)]
    with make_run(
        environments, {"rolloutLength": LENGTH, "epochs": 4, "minibatches": 4, **dict(hyper)}, **options
    ) as run:
        for rank, learner in enumerate(run.learners):
            learner.agent.flat.gradient[: 1 + (rank == learners - 1)] = -0.1
            terms = Terms(0.0, 0.0, 0.0, 0.0, dict(kls).get(rank, 0.0), 0.0, 1)
            learner.algorithm._rule.gradient.differentiate = lambda chosen, objective, terms=terms: terms
        run.network.advance(6 * slowness * LENGTH * STEP_SECONDS)  # until the slowest learner's rate has settled
        before, steps = run.average(), count_optimiser_steps(run)
        run.network.advance(5 * slowness * LENGTH * STEP_SECONDS)
        whole, of_last = ((run.average() - before)[:2] / RATE).tolist()
        return whole / (count_optimiser_steps(run) - steps), of_last / whole


def draw_ring(seed):
    """Return a ring's settings. A large one is near the cap on the rate even without a slow link or learner."""
    random, learners = np.random.default_rng(seed), (2, 3, 16, 4, 8, 5, 6, 3, 12, 4, 2, 5)[seed % 12]
    is_small = learners <= 5
    limit = int(random.integers(300, 2000)) if is_small and seed % 3 == 0 else None
    return {
        "seed": seed,
        "learners": learners,
        "topology": {"type": GRAPHS[seed % 4]},
        "latency": STEP_SECONDS * random.uniform(0.01, 3 if is_small else 0.2),
        "slowness": random.uniform(1.5, 4) if is_small and learners > 2 and seed % 2 else 1,
        "gossip": {"maxBytesPerSecond": limit, "relay": bool(random.random() < 0.7)},
    }


@pytest.mark.parametrize("seed", range(12))
def test_under_a_constant_gradient_a_ring_moves_as_far_as_one_learner_with_all_its_steps(make_run, seed, monkeypatch):
    settings = draw_ring(seed)
    if settings["learners"] > 8:
        monkeypatch.setattr(rate_factor, "MAX_CORRECTED_FACTOR", 64)
    assert measure_drift(make_run, **settings)[0] == pytest.approx(1, rel=0.1), settings


@pytest.mark.parametrize("mixing", ["plain-average", "push-sum"])
def test_so_does_a_ring_with_another_mixing_rule(make_run, mixing):
    assert measure_drift(make_run, 3, gossip={"mixing": mixing})[0] == pytest.approx(1, rel=0.1)


def test_four_learners_that_share_one_minibatch_each_make_a_quarter_of_its_step_at_twice_the_rate(make_run):
    hyper = {"stepsPerUpdate": 4 * LENGTH, "rolloutLength": None, "minibatches": 1, "discount": 0.5}
    assert measure_drift(make_run, 4, hyper=hyper)[0] == pytest.approx(2 / 4, rel=0.1)


def test_a_high_kl_takes_the_correction_back(make_run):
    assert measure_drift(make_run, 2, kls={0: 1.0, 1: 1.0})[0] == pytest.approx(2 / 3 / 2, rel=0.1)


def test_without_the_relay_a_slow_learner_keeps_its_share_and_the_others_their_pace(make_run, monkeypatch):
    settings = {"learners": 4, "slowness": 4, "gossip": {"relay": False}}
    pace, share = measure_drift(make_run, **settings)
    monkeypatch.setattr(rate_factor, "MAX_CORRECTED_FACTOR", 1)
    uncorrected_pace, uncorrected_share = measure_drift(make_run, **settings)
    assert (pace > 0.9, uncorrected_pace < 0.55) == (True, True), (pace, uncorrected_pace)
    assert share == pytest.approx(uncorrected_share, rel=0.1)
    assert share > 2 / 13, "twice its share of the steps"


def test_with_the_relay_it_keeps_more_than_its_share_of_the_steps_if_the_data_may_differ(make_run):
    pace, share = measure_drift(make_run, 3, slowness=3, task="test_virtual_ring:Swap")
    assert pace == pytest.approx(1, rel=0.1)
    assert share > 1.5 / 7


@pytest.mark.learning
@pytest.mark.usefixtures("make_run")
def test_a_slow_learner_does_not_lower_the_score_of_the_others():
    from virtual_run import VirtualRun

    def train(learners):
        environment = {"id": "test_virtual_ring:Swap", "simulators": 8}
        spec = {"algorithm": "GALA-PPO", "environment": environment, "learners": learners, "totalSteps": 36_000}
        spec["hyperparameters"] = {"rolloutLength": 32, "epochs": 4, "learningRate": 1e-3, "discount": 0.5}
        with VirtualRun(spec, slowness={3: 30}) as run, closing(make_evaluation_simulators(run.plan.spec, 50)) as tests:
            run.train()
            agent, _, counters = run.learners[0]
            assert all(0 < 20 * slow.counters.steps < counters.steps for slow in run.learners[3:])
            agent.flat.vector.copy_(run.average())
            options = {"environment_id": environment["id"], "mode": "sampled", "episodes": 50, "seed": 1}
            return evaluate(agent._acting.policy, tests, **options).mean_return

    # Its steps, 1 % of all, are too old to teach much. Without the relay, the score is 7 % lower.
    assert train(4) > 0.975 * train(3) > 7


def test_it_keeps_most_of_its_share_when_its_kl_alone_is_above_the_limit(make_run, monkeypatch):
    settings = {"learners": 3, "slowness": 3, "gossip": {"relay": False}, "kls": {2: 1.0}}
    _, share = measure_drift(make_run, **settings)
    monkeypatch.setattr(rate_factor, "MAX_CORRECTED_FACTOR", 1)
    assert share > 0.8 * measure_drift(make_run, **settings)[1]


@pytest.mark.parametrize("policy", [{}, {"activation": "elu"}], ids=["numpy", "torch"])
@pytest.mark.parametrize("independent", [False, True], ids=["lockstep", "independent"])
def test_a_learners_part_of_the_batch_follows_the_number_of_learners(make_run, independent, policy):
    clocks, hyper = [Clock(1), Clock(1)], {"stepsPerUpdate": 128, "epochs": 8, "minibatches": 8, "discount": 0.5}
    with make_run([clocks], hyper, independent=independent, policy=policy) as run:
        _, algorithm, counters = run.learners[0]
        gradient, seen = algorithm._rule.gradient, set()

        def check_rollout(rollout, *, load=gradient.load, **options):
            """Each step has the observation and the action that its simulator had."""
            for column in range(rollout.valid.shape[1]):
                valid = rollout.valid[:, column]
                times = rollout.recording.observations[:-1, column][valid].flatten().int().tolist()
                actions = rollout.actions[:, column][valid].tolist()
                assert times == list(range(times[0], times[-1] + 1))
                assert actions in [clock.actions[times[0] : times[-1] + 1] for clock in clocks]
                seen.update(times)
            return load(rollout, **options)

        def train(updates):
            goal = counters.updates + updates
            assert run.network.run_until(lambda: counters.updates >= goal, 100)
            return np.array([counters.steps, count_optimiser_steps(run)])

        gradient.load = check_rollout
        for learners in (4, 2, 1):
            scaled = dataclasses.replace(run.plan, spec=run.plan.spec.model_copy(update={"learners": learners}))
            algorithm.set_plan(scaled)
            before = train(3)
            assert (train(4) - before) / 4 == pytest.approx(np.array([128, 64]) / learners, rel=0.1)
        assert sum(len(clock.actions) for clock in clocks) - counters.steps <= 2, "only the steps under way are missing"
        assert seen == set(range(max(seen) + 1))
