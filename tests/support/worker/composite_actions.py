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


class Boat(gymnasium.Env):
    """One step pays 1 each for sail 2, rudder 0 and every closed switch. One switch is locked, so 3 is the most."""

    observation_space = spaces.Discrete(1)
    action_space = spaces.Dict(
        sail=spaces.Discrete(3, dtype=np.int32), rudder=spaces.Discrete(3), switches=spaces.MultiBinary(2)
    )

    def reset(self, *, seed=None, options=None):
        return 0, {"action_mask": {"rudder": np.int8([1, 1, 0]), "switches": np.int8([2, 0])}}

    def step(self, action):
        assert action in self.action_space, action
        return 0, sum([action["sail"] == 2, action["rudder"] == 0, *action["switches"]]), True, False, {}


def make_boats(num_envs):
    return SyncVectorEnv([Boat] * num_envs)


class Lamps(gymnasium.Env):
    """Forbids all its binary actions, either only in `reset` or only in `step`."""

    observation_space, action_space = spaces.Discrete(1), spaces.MultiBinary(16)

    def __init__(self, is_in_reset):
        self.infos = {is_in_reset: {"action_mask": np.zeros(16, np.int8)}, not is_in_reset: {}}

    def reset(self, *, seed=None, options=None):
        return 0, self.infos[True]

    def step(self, action):
        return 0, 0.0, False, False, self.infos[False]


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
