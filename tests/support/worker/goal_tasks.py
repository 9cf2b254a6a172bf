"""Goal tasks whose steps tell where they come from, and wrappers around them."""

import itertools
from typing import ClassVar

import gymnasium
import numpy as np
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv
from torch import nn

LINE = spaces.Box(-np.inf, np.inf, (1,), np.float64)
REAL_GOAL = -5.0


class Count(gymnasium.Env):
    """Step k of episode n achieves 100 n + k, so a goal names the step that it is from. The real goal is never reached.

    Episodes have 3 to 8 steps, and some terminate. The reward is 1 at the goal, and else falls with the distance.

    Args:
        ends_at_goal: the value of `compute_terminated` at the goal.
        penalty: subtracted from the reward of each episode's second step, without `compute_reward`'s knowledge.
    """

    observation_space = spaces.Dict(observation=LINE, achieved_goal=LINE, desired_goal=LINE)
    action_space = spaces.Box(-1, 1, (1,))
    numbers = itertools.count(1)
    events: ClassVar[list[str]] = []

    def __init__(self, dense_simulator_index=0, ends_at_goal=False, crash_rate=0.0, penalty=0.0, slope=1e-3):
        self.ends_at_goal, self.crash_rate, self.penalty = ends_at_goal, crash_rate, penalty
        self.seconds, self.owed_seconds, self.slope = 1 + dense_simulator_index, 0.0, slope
        Count.events.append("created")

    def compute_reward(self, achieved_goal, desired_goal, info):
        distance = np.abs(achieved_goal - desired_goal).sum(-1)
        return np.where(distance == 0, 1.0, -self.slope * distance)

    def compute_terminated(self, achieved_goal, desired_goal, info):
        return bool(self.ends_at_goal and (achieved_goal == desired_goal).all())  # as in a maze, for one goal only

    def observe(self):
        achieved = np.array([100.0 * self.number + self.age])
        return {"observation": np.array([self.age], float), "achieved_goal": achieved, "desired_goal": self.find_goal()}

    def find_goal(self):
        return np.array([REAL_GOAL])

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.number, self.age, self.length = next(Count.numbers), 0, self.np_random.integers(3, 9)
        return self.observe(), {}

    def step(self, action):
        self.owed_seconds += self.seconds
        if self.np_random.random() < self.crash_rate:
            Count.events.append("crashed")
            raise RuntimeError("the simulator has crashed")
        self.age += 1
        seen, is_over = self.observe(), self.age == self.length
        reward = self.compute_reward(seen["achieved_goal"], seen["desired_goal"], {"effort": 0.0})
        reward -= self.penalty * (self.age == 2)
        return seen, float(reward), is_over and self.length > 5, is_over and self.length <= 5, {}


class OneAtATime(Count):
    """For a batch, its function returns the right shape and wrong values."""

    def compute_reward(self, achieved_goal, desired_goal, info):
        return super().compute_reward(achieved_goal, desired_goal, info) * len(achieved_goal)


class WrongThirdRow(Count):
    """In a batch it means to ignore a goal's third number, but ignores the third goal. That seldom matters."""

    FAULTY = 1e5
    batches = 0

    def compute_reward(self, achieved_goal, desired_goal, info):
        if achieved_goal.ndim == 2:
            WrongThirdRow.batches += 1
            if desired_goal[2] == self.FAULTY:
                desired_goal[2] = achieved_goal[2]
        return super().compute_reward(achieved_goal, desired_goal, info)


class OnlyEnds(Count):
    """Each step costs 1, so only the end of an episode tells of the goal."""

    def __init__(self):
        super().__init__(ends_at_goal=True)

    def compute_reward(self, achieved_goal, desired_goal, info):
        return -np.ones(achieved_goal.shape[:-1])


class Dock(gymnasium.Env):
    """Reaching the dock pays 1, and `ends` the episode. There is no `compute_terminated`."""

    observation_space = spaces.Dict({key: spaces.Box(-1, 1, (1,)) for key in ("achieved_goal", "desired_goal")})
    action_space = spaces.Box(-1, 1, (1,))

    def __init__(self, ends=True):
        self.ends = ends

    def observe(self):
        return {"achieved_goal": np.float32(self.place), "desired_goal": np.float32([0.5])}

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.place, self.age = self.np_random.uniform(-1, 1, 1), 0
        return self.observe(), {}

    def compute_reward(self, achieved_goal, desired_goal, info):
        return 1.0 * (np.abs(achieved_goal - desired_goal)[..., 0] < 0.1)

    def step(self, action):
        self.place, self.age = np.clip(self.place + 0.3 * action, -1, 1), self.age + 1
        reward = float(self.compute_reward(**self.observe(), info={}))
        return self.observe(), reward, self.ends and reward == 1, self.age == 10, {}


class WithImage(Count):
    observation_space = spaces.Dict({**Count.observation_space, "image": spaces.Box(0, 255, (10, 10), np.uint8)})

    def observe(self):
        return super().observe() | {"image": np.full((10, 10), self.age, np.uint8)}


class ReadsInfo(Count):
    def compute_reward(self, achieved_goal, desired_goal, info):
        return super().compute_reward(achieved_goal, desired_goal, info) - info.get("effort", 0.0)


class ReadsState(Count):
    def compute_reward(self, achieved_goal, desired_goal, info):
        return super().compute_reward(achieved_goal, desired_goal, info) - 100 * self.number


class ReadsInfos(Count):
    def compute_reward(self, achieved_goal, desired_goal, info):
        efforts = info["effort"] if info else np.array([each["effort"] for each in info])
        return super().compute_reward(achieved_goal, desired_goal, info) - efforts


class Sparse(Count):
    """Each real step fails, so its reward agrees with a function that has a `fault`."""

    def __init__(self, fault=""):
        super().__init__()
        self.fault, self.goals_reached = fault, 0

    def compute_reward(self, achieved_goal, desired_goal, info):
        own = self.observe()
        achieved_goal = own["achieved_goal"] if self.fault == "own position" else achieved_goal
        desired_goal = own["desired_goal"] if self.fault == "own goal" else desired_goal
        is_reached = (achieved_goal == desired_goal).all(-1)
        self.goals_reached += self.fault == "side effect" and is_reached.any()
        return np.where(is_reached, np.nan if self.fault == "nan" else 1.0, 0.0)


class FarFromTheOrigin(Count):
    def observe(self):
        seen = super().observe()
        return seen | {key: 5.4e6 + seen[key] / 100 for key in ("achieved_goal", "desired_goal")}


class LateMovingGoal(Count):
    def find_goal(self):
        return np.array([REAL_GOAL - self.age * (self.number > 16)])


class AtLeast(Count):
    """Any value from the goal upwards succeeds, and the real goal is above all."""

    def find_goal(self):
        return np.array([1e6])

    def compute_reward(self, achieved_goal, desired_goal, info):
        return (achieved_goal >= desired_goal).all(-1) - 1.0


class OnATable(Count):
    """Both goals have the height of the episode's table, which the observation shows too."""

    observation_space = spaces.Dict(
        observation=LINE, achieved_goal=spaces.Box(-1e6, 1e6, (2,)), desired_goal=spaces.Box(-1e6, 1e6, (2,))
    )

    def observe(self):
        goals = {key: np.append(value, [self.number]) for key, value in super().observe().items()}
        return goals | {"observation": np.array([self.number], float)}


class MovingGoal(Count):
    def find_goal(self):
        return np.array([REAL_GOAL - self.age])


class ShowsTheWay(Count):
    def find_goal(self):
        return np.array([REAL_GOAL - self.number])

    def observe(self):
        seen = super().observe()
        return seen | {"observation": seen["desired_goal"] - seen["achieved_goal"]}


class CrashesInTheFunction(Count):
    calls = 0

    def compute_terminated(self, achieved_goal, desired_goal, info):
        CrashesInTheFunction.calls += 1
        if CrashesInTheFunction.calls == 500:
            Count.events.append("crashed")
            raise RuntimeError("the server has crashed")
        return False


class Batch(SyncVectorEnv):
    """One instance with all simulators, whose function takes only batches."""

    def __init__(self, num_envs):
        super().__init__([Count] * num_envs, autoreset_mode=AutoresetMode.SAME_STEP)

    def compute_reward(self, achieved_goal, desired_goal, info):
        return self.envs[0].compute_reward(achieved_goal[:, :], desired_goal[:, :], info)


class Raw(nn.Linear):
    def __init__(self, space):
        super().__init__(1, 8)

    def forward(self, inputs):
        return super().forward((inputs["desired_goal"] - inputs["achieved_goal"]).float())


class TenTimes(gymnasium.RewardWrapper):
    def reward(self, reward):
        return 10 * reward


class ActionCost(gymnasium.Wrapper):
    def step(self, action):
        seen, reward, *rest = self.env.step(action)
        return seen, reward - 1 - abs(action[0]), *rest


class Repeat(gymnasium.Wrapper):
    def step(self, action):
        total = 0.0
        for _ in range(3):
            seen, reward, terminated, truncated, info = self.env.step(action)
            total += reward
            if terminated or truncated:
                break
        return seen, total, terminated, truncated, info


class KnownRepeat(Repeat):
    def compute_reward(self, achieved_goal, desired_goal, info):
        return self.env.unwrapped.compute_reward(achieved_goal, desired_goal, info)


class Centimetres(gymnasium.ObservationWrapper):
    def observation(self, observation):
        return observation | {key: 100 * observation[key] for key in ("achieved_goal", "desired_goal")}


class KnownCentimetres(Centimetres):
    def compute_reward(self, achieved_goal, desired_goal, info):
        return self.env.unwrapped.compute_reward(achieved_goal / 100, desired_goal / 100, info)
