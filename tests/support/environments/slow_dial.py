"""A continuous task for tests that keep a replay buffer, rather than learn. It mostly sleeps."""

import os
import time

import gymnasium
import numpy as np

STEP_SECONDS = float(os.environ.get("STEP_SECONDS", "0.02"))
OPENING = 0.5


class Dial(gymnasium.Env):
    """The reward is the action. An episode has eight steps."""

    observation_space = gymnasium.spaces.Box(0, 1, (2,))
    action_space = gymnasium.spaces.Box(-1, 1, (1,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return self.np_random.random(2, np.float32), {}

    def step(self, action):
        time.sleep(STEP_SECONDS)
        self.steps += 1
        return self.np_random.random(2, np.float32), float(action[0]), False, self.steps == 8, {}


class Valve(Dial):
    """`hold` is its best policy. In the learner DEAD_RANK, the second sensor fails at the third step."""

    def step(self, action):
        observation, _, *rest = super().step(action)
        if self.steps == 3 and os.environ.get("DEAD_RANK", "") == os.environ.get("GALA_RANK"):
            observation[1] = np.nan
        return observation, -abs(float(action[0]) - OPENING), *rest


class FilmedDial(gymnasium.ObservationWrapper):
    """Its observation is an image."""

    def __init__(self):
        super().__init__(Dial())
        self.observation_space = gymnasium.spaces.Box(0, 255, (12, 12, 1), np.uint8)

    def observation(self, observation):
        return np.full((12, 12, 1), 255 * observation[0], np.uint8)


def hold(observation):
    return [OPENING]
