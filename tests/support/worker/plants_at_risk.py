"""Small plants on which a correction could do harm, each with its controller."""

import gymnasium
import numpy as np
from gymnasium.spaces import Box


class Plant(gymnasium.Env):
    """A subclass has `begin`, and `advance`, which returns the reward, the termination and the info."""

    action_space, steps = Box(0, 1, (1,)), 20

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.time, self.state = 0, np.array(self.begin(self.np_random), float)
        return np.float32(self.state), {}

    def step(self, action):
        self.time += 1
        reward, terminated, info = self.advance(float(action[0]), self.state)
        return np.float32(self.state), reward, terminated, self.time == self.steps and not terminated, info


class Hoist(Plant):
    """Each step costs 1 until the load is up. Half speed takes 20 to 22 steps, and full speed 11 or 12."""

    observation_space, steps = Box(-np.inf, np.inf, (2,)), 100

    def begin(self, rng):
        return rng.uniform(9.5, 10.5), 0

    def advance(self, speed, state):
        state[1] += np.clip(speed - state[1], -0.3, 0.3)
        state[0] -= state[1]
        return -1.0, bool(state[0] <= 0), {}


def half(observation):
    return [0.5]


class Press(Plant):
    """A step earns its load. One above 0.5 may crack the press, and each later step then costs 100."""

    observation_space = Box(0, 1, (2,))

    def begin(self, rng):
        return 0, 0

    def advance(self, load, state):
        reward = -100.0 if state[0] else load
        state[:] = state[0] or self.np_random.random() < 0.005 * (load - 0.5), self.time / 20
        return reward, self.time == 20, {}


class Valve(Plant):
    """Meet a demand for two steps. The observation is the flow that is missing."""

    observation_space, action_space, steps = Box(-2, 2, (1,)), Box(0, 2, (1,)), 2

    def begin(self, rng):
        self.demand = rng.uniform(0.8, 1)
        return [self.demand]

    def advance(self, flow, state):
        state[0] = self.demand - flow
        return -abs(state[0]), False, {}


opening = 0.0


def integrate_globally(missing):
    global opening
    opening += float(missing[0])
    return [opening]


class Basin(Plant):
    """Hold the level at 0, against a seepage. The planner alone stays within 0.13."""

    observation_space, action_space = Box(-np.inf, np.inf, (2,)), Box(-1, 1, (1,))

    def begin(self, rng):
        return 0, rng.uniform(-0.1, 0.1)

    def advance(self, flow, state):
        state[0] += flow + state[1]
        return -abs(state[0]), False, {"level": state[0]}


def plan(observation, bound=0.4, gives_nan=False):
    if abs(observation[0]) > bound and not gives_nan:
        raise RuntimeError("the problem is infeasible")
    return [-0.8 * observation[0] if abs(observation[0]) <= bound else np.nan]


class Motor(Plant):
    """The load pays, and heats a winding that begins at 88 to 90 degrees. `derate` cools it to 80 in three steps."""

    observation_space, steps = Box(0, 300, (1,)), 30

    def begin(self, rng):
        return [rng.uniform(88, 90)]

    def advance(self, load, state):
        state[0] += 0.1 * (20 + 170 * load - state[0])
        return load, False, {"winding": state[0]}


def derate(observation):
    return np.clip([0.32 + 0.01 * (75 - observation[0])], 0, 1)


class Room(Plant):
    """Hold 20 degrees. The observation is the temperature inside and outside."""

    observation_space = Box(np.float32([-20, -30]), np.float32([60, 45]))

    def begin(self, rng):
        return 20, rng.uniform(-5, 15)

    def advance(self, heat, state):
        state[0] += 4 * heat - 0.12 * (state[0] - state[1])
        return -abs(state[0] - 20), False, {}


def thermostat(observation):
    return np.clip([0.45 + 0.1 * (20 - observation[0])], 0, 1)


class Trim(Plant):
    """A step earns its load, unless that is above the limit that is shown. It then costs 10."""

    observation_space, steps = Box(0, 1, (1,)), 10

    def begin(self, rng):
        return [rng.uniform(0.3, 0.7)]

    def advance(self, load, state):
        reward, state[0] = -10.0 if load > np.float32(state[0]) else load, self.np_random.uniform(0.3, 0.7)
        return reward, False, {}


def trim(limit):
    return limit - 0.001


class Reactor(Plant):
    """It trips at 358 degrees. `hold` keeps it within 1.3 of 350."""

    observation_space, action_space, steps = Box(-np.inf, np.inf, (2,)), Box(0, 100, (1,)), 50

    def begin(self, rng):
        return 350, rng.uniform(-1, 1)

    def advance(self, burner, state):
        state[0] += 0.6 * (burner - 40) - state[1]
        tripped = bool(state[0] >= 358)
        return -20.0 if tripped else 1 - 0.1 * abs(state[0] - 350), tripped, {"degrees": state[0], "tripped": tripped}


def hold(observation):
    return np.clip([40 + 1.3 * (350 - observation[0])], 0, 100)


class Observer:
    """Asks for 0.1 more than was really applied in the step before."""

    def __init__(self):
        self.last = 0.0

    def on_applied(self, action):
        self.last = float(action[0])

    def __call__(self, observation):
        return [self.last + 0.1]


SHARED_GENERATOR = np.random.default_rng(7)


class Dithering:
    """Is random, and may have a sum that outlasts its episodes."""

    def __init__(self, source, leaks=False):
        self.generator = {"own": np.random.default_rng(), "shared": SHARED_GENERATOR, "global": np.random}[source]
        self.leaks = leaks
        self.total = 0.0

    def reset(self):
        self.total *= self.leaks

    def __call__(self, observation):
        self.total += 0.01
        return [self.generator.uniform(0.2, 0.4) + self.total]
