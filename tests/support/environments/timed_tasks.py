"""Tasks whose best policy is known, and whose simulators are slow because of what happens in them."""

import time

import gymnasium
import numpy as np
import torch
from gymnasium import spaces


class Timed(gymnasium.Env):
    """Sleeps for its steps and resets, times `scale`. With `is_virtual`, it only adds their time to `owed_seconds`."""

    action_space = spaces.Discrete(2)
    owed_seconds = 0.0

    def __init__(self, scale=1.0, is_virtual=False):
        self.scale, self.is_virtual = scale, is_virtual

    def take(self, seconds):
        if self.is_virtual:
            self.owed_seconds += seconds
        elif seconds * self.scale:
            time.sleep(seconds * self.scale)  # stands for its computation


class Lights(Timed):
    """Each reset draws a hidden day, quiet or rush hour, whose steps take 60 times as long. Each pays for its action.

    With the defaults, action 0 scores 0.7 and action 1 scores 0.3. `in_turn` plays ten days in a fixed order.
    """

    observation_space = spaces.Box(-1, 1, (2,))

    def __init__(self, rush_share=0.3, pay=(1, 1), in_turn=False, **timing):
        super().__init__(**timing)
        self.rush_share, self.pay, self.in_turn, self.day = rush_share, pay, in_turn, -1

    def observe(self):
        return self.np_random.uniform(-1, 1, 2).astype(np.float32)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.day, self.age = self.day + 1, 0
        self.is_rush = int((self.day % 10 / 10 if self.in_turn else self.np_random.random()) < self.rush_share)
        return self.observe(), {}

    def step(self, action):
        self.take(0.06 if self.is_rush else 0.001)
        self.age += 1
        return self.observe(), self.pay[self.is_rush] * (action == self.is_rush) / 100, self.age == 100, False, {}


class Largest(Timed):
    """Name the largest of six numbers, ten times. Simulator 3 pauses for ten minutes at its 40th step."""

    observation_space, action_space = spaces.Box(0, 1, (6,)), spaces.Discrete(6)

    def __init__(self, dense_simulator_index, **timing):
        super().__init__(**timing)
        self.pauses, self.steps = dense_simulator_index == 3, 0

    def observe(self):
        self.numbers = self.np_random.random(6).astype(np.float32)
        return self.numbers

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.observe(), {}

    def step(self, action):
        self.steps += 1
        self.take(600.0 * (self.pauses and self.steps == 40))
        reward = float(action == self.numbers.argmax())
        return self.observe(), reward, self.steps % 10 == 0, False, {}


class Counter(Timed):
    """Pays `level` in all for an episode of five steps, each of which takes 0.1 s."""

    observation_space = spaces.Box(0, 1, (1,))
    level = 1.0

    def reset(self, *, seed=None, options=None):
        self.age = 0
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.take(0.1)
        self.age += 1
        return np.float32([self.age / 5]), self.level / 5, self.age == 5, False, {}


class CountsEpisodes:
    """A callback that logs the episodes that each hook is given, and waits for the simulators in `on_rollout`.

    A learner that resumes sets their `level` to 2.
    """

    def __init__(self):
        self.in_rollout = self.in_update = 0

    def on_start(self, learner):
        learner.set_attr("level", 2.0 if learner.steps else 1.0)

    def on_rollout(self, learner):
        self.in_rollout += len(learner.episodes)
        learner.get_attr("level")

    def on_update(self, learner):
        self.in_update += len(learner.episodes)
        learner.log("inRollout", self.in_rollout)
        learner.log("inUpdate", self.in_update)


class LogsProgress:
    def on_rollout(self, learner):
        learner.log("before", learner.progress)

    def on_update(self, learner):
        learner.log("after", learner.progress)


class Shards:
    """A trainer that adds 1 to the weight of its own shard. The score is the share of rank 1, four times slower."""

    def __init__(self, task):
        self.rank, self.seconds = task.rank, 0.12 if task.rank == 1 else 0.03
        self.model = torch.nn.Linear(1, 3, bias=False)
        torch.nn.init.zeros_(self.model.weight)

    def update(self, progress):
        with torch.no_grad():
            self.model.weight[self.rank] += 1
        time.sleep(self.seconds)  # stands for its computation
        return {"steps": 1}

    def evaluate(self):
        return float(self.model.weight[1] / self.model.weight.sum())
