"""Fractions in a space of integers are refused, whenever they come."""

from contextlib import closing

import gymnasium
import numpy as np
import pytest

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments.factory import make_simulators


class Gauge(gymnasium.Env):
    observation_space, action_space = gymnasium.spaces.Box(0, 1, (1,), int), gymnasium.spaces.Discrete(2)

    def __init__(self, whole_steps):
        self.left = whole_steps

    def reset(self, *, seed=None, options=None):
        return np.ones(1), {}

    def step(self, action):
        self.left -= 1
        return np.full(1, 1.0 if self.left >= 0 else 0.25), 0.0, False, False, {}


@pytest.mark.parametrize("whole_steps", [0, 300])
def test_whole_numbers_pass_and_the_first_fraction_does_not(monkeypatch, whole_steps):
    monkeypatch.setitem(gymnasium.registry, "Gauge-v0", gymnasium.envs.registration.EnvSpec("Gauge-v0", Gauge))
    with closing(make_simulators(Environment(id="Gauge-v0", kwargs={"whole_steps": whole_steps}), 1)) as simulators:
        simulators.reset(0)
        for _ in range(whole_steps):
            simulators.step(np.zeros(1, np.int64))
        with pytest.raises(SimulatorError, match=r"0\.25, whose fraction would be lost.*dtype=np\.float32"):
            simulators.step(np.zeros(1, np.int64))
