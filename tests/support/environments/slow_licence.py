"""CartPole whose steps sleep, and which can fail."""

import time

import gymnasium


class Slow(gymnasium.Wrapper):
    """It raises from the step `fail_at` on, if that is not 0."""

    def __init__(self, sleep=0.005, fail_at=0, render_mode=None):
        super().__init__(gymnasium.make("CartPole-v1", max_episode_steps=30, render_mode=render_mode))
        self._sleep, self._fail_at, self._steps = sleep, fail_at, 0

    def step(self, action):
        self._steps += 1
        time.sleep(self._sleep)  # a slow simulator that costs no CPU
        if self._fail_at and self._steps >= self._fail_at:
            raise RuntimeError("the licence server said no")
        return super().step(action)
