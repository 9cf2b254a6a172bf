"""Tasks with rare large rewards or missing readings are learnt, and a run that cannot learn says so."""

from contextlib import nullcontext

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces

from gala.errors import SimulatorError
from gala.plan import plan
from gala.spec import parse
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.learner.worker import Worker
from gala_worker.rollout.rewards import ReturnStatistics, configure_rewards
from gala_worker.system.config import WorkerConfig
from plain_path import plain_path
from ranks import Agent
from worker_harness import WorkerHarness

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]


class Bonus(gymnasium.Env):
    """150 steps pay 0.1 each. Action 0 in the last but one takes 5 at once, and cuts the final 1,000 to 100."""

    observation_space, action_space = spaces.Box(0, 1, (3,)), spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.time, self.has_taken = 0, False
        return np.zeros(3, np.float32), {}

    def step(self, action):
        self.time += 1
        takes = self.time == 149 and action == 0
        self.has_taken |= takes
        reward = 0.1 + 5 * takes + (self.time == 150) * (100 if self.has_taken else 1000)
        return np.float32([self.time / 150, self.time == 148, self.has_taken]), reward, self.time == 150, False, {}


class Sensor(gymnasium.Env):
    """Ten steps pay `reward` each for naming which of two `readings` the sensor shows."""

    observation_space, action_space = spaces.Box(-np.inf, np.inf, (2,)), spaces.Discrete(2)

    def __init__(self, readings=((0, 0), (1, 0)), reward=1.0):
        self.readings, self.reward = np.float32(readings), float(reward)

    def show(self):
        self.shown = int(self.np_random.integers(2))
        return self.readings[self.shown].copy()

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.time = 0
        return self.show(), {}

    def step(self, action):
        self.time += 1
        reward = self.reward * (action == self.shown)
        return self.show(), reward, self.time == 10, False, {}


@pytest.fixture(autouse=True)
def registered():
    for each in (Bonus, Sensor):
        gymnasium.register(f"Awkward{each.__name__}-v0", each, disable_env_checker=True)
    yield
    del gymnasium.registry["AwkwardBonus-v0"], gymnasium.registry["AwkwardSensor-v0"]


def make_agent(name, algorithm="GALA-PPO", kwargs=None, **hyperparameters):
    environment = {"id": f"Awkward{name}-v0", "simulators": 8, "kwargs": kwargs or {}}
    spec = {"algorithm": algorithm, "environment": environment, "hyperparameters": hyperparameters}
    return Agent(
        plan(parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "a"}, "spec": spec}))
    )


def train(agent, updates):
    spec = agent.run.spec
    ppo = PPO(agent.policy, agent.flat, spec.hyperparameters, CpuBackend())
    collector = agent.collector(1, record=True, normalise_rewards=configure_rewards(spec, ReturnStatistics())[1])
    for _ in range(updates):
        assert not ppo.update(collector.collect(), 0.0).is_skipped
    agent.close()


def choose(agent, observations):
    with torch.no_grad():
        return agent.policy(torch.from_numpy(np.float32(observations))).parameters.argmax(1).tolist()


def test_a_rare_bonus_is_not_given_up_for_a_small_reward():
    agent = make_agent("Bonus", learningRate=1e-3, epochs=4)
    train(agent, 20)
    assert choose(agent, [[148 / 150, 1, 0]]) == [1]


@pytest.mark.parametrize(
    "readings",
    [
        [[1020, "inf"], [1040, "inf"]],
        [[1020, "nan"], [1040, "nan"]],
        [[1020, 3e38], [1040, 3e38]],
        [[7, 0], ["nan", 0]],
        [[1e13, 0], [2e13, 0]],
    ],
    ids=str,
)
def test_missing_readings_and_large_units_are_learnt_from(readings):
    agent = make_agent("Sensor", kwargs={"readings": readings}, rolloutLength=16, discount=0.5, learningRate=1e-3)
    train(agent, 6)
    assert choose(agent, readings) == [0, 1]


@pytest.mark.parametrize(
    ("kwargs", "steps", "message"),
    [
        ({"reward": "nan"}, 50, r"(\d+) of \1 updates were skipped: a reward of simulator 0 is not finite"),
        ({"readings": [[1, 0], [1, 1e-8]]}, 5000, "entry 1 of the flattened observation has a standard deviation"),
    ],
    ids=["nan-reward", "tiny-unit"],
)
def test_a_learner_that_cannot_learn_ends_with_an_error(tmp_path, monkeypatch, kwargs, steps, message):
    harness = WorkerHarness(tmp_path, monkeypatch)
    environment = {"id": "AwkwardSensor-v0", "simulators": 2, "kwargs": kwargs}
    harness.write_plan(learners=1, environment=environment, totalSteps=steps)
    config = WorkerConfig(
        rank=0, plan_file=tmp_path / "plan.json", output_dir=tmp_path / "led", threads=1, incarnation=1
    )
    with pytest.raises(SimulatorError, match=message):
        Worker(config).run()
    assert not list(tmp_path.rglob("model.safetensors"))


@pytest.mark.parametrize("is_plain", [False, True], ids=["numpy", "torch"])
@pytest.mark.parametrize("algorithm", ["GALA-A2C", "GALA-PPO"])
def test_a_linear_entropy_schedule_scales_the_coefficient(algorithm, is_plain):
    def update(progress, **entropy):
        with plain_path() if is_plain else nullcontext():
            agent = make_agent(
                "Sensor", algorithm, rolloutLength=8, learningRateSchedule="constant", epochs=2, **entropy
            )
            parts = agent.policy, agent.flat, agent.run.spec.hyperparameters
            learner = A2C(*parts, CpuBackend()) if algorithm == "GALA-A2C" else PPO(*parts, CpuBackend())
            learner.update(agent.collector(1, record=algorithm == "GALA-PPO").collect(), progress)
        agent.close()
        return agent.flat.gradient

    scheduled = update(0.75, entropyCoefficient=4, entropyCoefficientSchedule="linear")
    assert torch.equal(scheduled, update(0.75, entropyCoefficient=1))
    assert not torch.equal(scheduled, update(0.75, entropyCoefficient=4))
