"""Small games with PettingZoo's parallel interface."""

from __future__ import annotations

from typing import Any, ClassVar

import numpy as np
from gymnasium import spaces
from pettingzoo import ParallelEnv


class Echo(ParallelEnv):
    """Each player repeats its shown bit; 10 per player at best. `masks` forbids the wrong action through `info` or
    the `observation`."""

    metadata: ClassVar = {"name": "echo"}
    possible_agents: ClassVar = ["a", "b"]
    render_mode = None
    length = 10

    def __init__(self, masks: str = "") -> None:
        self.masks = masks

    def observation_space(self, agent: str) -> Any:
        bit = spaces.Box(0.0, 1.0, (1,))
        return spaces.Dict(observation=bit, action_mask=spaces.MultiBinary(2)) if self.masks == "observation" else bit

    def action_space(self, agent: str) -> Any:
        return spaces.Discrete(2)

    def show(self, names: list[str]) -> Any:
        self.bits = {name: int(self.rng.integers(2)) for name in names}
        masks = {name: {"action_mask": np.eye(2, dtype=np.int8)[bit]} for name, bit in self.bits.items()}
        shown: Any = {name: np.array([bit], np.float32) for name, bit in self.bits.items()}
        if self.masks == "observation":
            shown = {name: {"observation": bit, **masks[name]} for name, bit in shown.items()}
        return shown, masks if self.masks == "info" else {name: {} for name in names}

    def reset(self, seed: Any = None, options: Any = None) -> Any:
        if seed is not None:
            self.rng = np.random.default_rng(seed)
        self.agents, self.time = list(self.possible_agents), 0
        return self.show(self.agents)

    def step(self, actions: dict[str, Any]) -> Any:
        self.time += 1
        names = self.agents
        rewards = {name: float(actions[name] == self.bits[name]) for name in names}
        over = {
            name: self.time == self.length or (name == "a" and self.time == 4 and bool(self.masks)) for name in names
        }
        self.agents = [name for name in names if not over[name]]
        shown, infos = self.show(names)
        return shown, rewards, over, dict.fromkeys(names, False), infos

    def render(self) -> Any:
        return np.full((4, 6, 3), self.time, np.uint8) if self.render_mode == "rgb_array" else None


class Relay(ParallelEnv):
    """All agents see the time, and earn 1 a step. `early` terminates at 1, `late` joins at 2, the rest meet a time
    limit at 4, and `absent` never comes."""

    metadata: ClassVar = {"name": "relay"}
    possible_agents: ClassVar = ["early", "steady", "late", "absent"]

    def observation_space(self, agent: str) -> Any:
        return spaces.Box(0.0, 9.0, (1,))

    def action_space(self, agent: str) -> Any:
        return spaces.Box(-1.0, 1.0, (2,))

    def reset(self, seed: Any = None, options: Any = None) -> Any:
        self.agents, self.time = ["early", "steady"], 0
        return {name: [0] for name in self.agents}, {}

    def step(self, actions: dict[str, Any]) -> Any:
        assert list(actions) == self.agents
        self.time += 1
        names, self.agents = self.agents, {1: ["steady"], 4: []}.get(self.time, ["steady", "late"])
        shown = {name: None if name == "early" else [self.time] for name in {*names, *self.agents}}
        infos = {name: {"time": self.time} for name in names}
        return shown, dict.fromkeys(names, 1), {"early": True}, dict.fromkeys(names, self.time == 4), infos


class Unequal(Echo):
    def action_space(self, agent: str) -> Any:
        return spaces.Discrete(2 + (agent == "b"))


class Respawning(Echo):
    """`Echo` whose players are terminated at the times in `deaths`, and stay in `agents`.

    They respawn at once or, if they `stay_dead`, earn nothing more and are terminated in every later step.
    """

    def __init__(self, deaths: dict[str, list[int]], stay_dead: bool = False, masks: str = "") -> None:
        super().__init__(masks)
        self.deaths, self.stay_dead = deaths, stay_dead

    def step(self, actions: dict[str, Any]) -> Any:
        self.time += 1
        names, is_over = self.possible_agents, self.time == self.length
        dead = {name for name, times in self.deaths.items() if self.stay_dead and self.time > times[0]}
        rewards = {name: float(name not in dead and actions[name] == self.bits[name]) for name in names}
        over = {name: is_over or name in dead or self.time in self.deaths.get(name, ()) for name in names}
        if is_over and not self.stay_dead:
            self.agents = []
        shown, infos = self.show(names)
        return shown, rewards, over, dict.fromkeys(names, False), infos
