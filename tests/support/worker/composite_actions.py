"""Environments with Dict and Tuple actions."""

import gymnasium
import numpy as np
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv
from pettingzoo import ParallelEnv


class Gearbox(gymnasium.Env):
    """One step pays up to 1, if both the gear and the throttle are those that the observation asks for.

    The gear after the right one is illegal, and raises. Either part alone earns at most a half on average.
    """

    observation_space = spaces.Box(-1, 1, (2,))
    action_space = spaces.Dict(throttle=spaces.Box(10, 20, (1,)), gear=spaces.Discrete(3, start=1))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.gear, self.side = int(self.np_random.integers(3)), float(self.np_random.choice([-0.8, 0.8]))
        return np.array([self.gear - 1, self.side], np.float32), {}

    def action_masks(self):
        return {"gear": np.arange(3) != (self.gear + 1) % 3}

    def step(self, action):
        assert action in self.action_space, action
        assert self.action_masks()["gear"][action["gear"] - 1], "an illegal gear"
        closeness = max(0.0, 1 - abs((action["throttle"][0] - 15) / 5 - self.side))
        return np.zeros(2, np.float32), closeness * (action["gear"] - 1 == self.gear), True, False, {}


def make_gearboxes(num_envs):
    class Batched(SyncVectorEnv):
        def action_masks(self):
            return {"gear": np.stack([env.action_masks()["gear"] for env in self.envs])}

    return Batched([Gearbox] * num_envs, autoreset_mode=AutoresetMode.SAME_STEP)


class Convoy(ParallelEnv):
    """Two agents with a `Gearbox` each."""

    metadata = {}  # noqa: RUF012
    possible_agents = ("first", "second")

    def observation_space(self, agent):
        return Gearbox.observation_space

    def action_space(self, agent):
        return Gearbox.action_space

    def reset(self, seed=None, options=None):
        self.agents = list(self.possible_agents)
        self.boxes = {agent: Gearbox() for agent in self.agents}
        shown = {agent: box.reset(seed=seed)[0] for agent, box in self.boxes.items()}
        return shown, {agent: {"action_mask": box.action_masks()} for agent, box in self.boxes.items()}

    def step(self, actions):
        results, self.agents = {agent: box.step(actions[agent]) for agent, box in self.boxes.items()}, []
        return tuple({agent: result[index] for agent, result in results.items()} for index in range(5))
