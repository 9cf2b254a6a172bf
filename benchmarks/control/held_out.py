"""Three simulators on which no default was chosen: a lander, a supply chain and a microgrid, with their controllers."""

from __future__ import annotations

from typing import Any, Final

import gymnasium as gym
import numpy as np
from gymnasium.spaces import Box

from control.scenarios import FIRST_TRAINING_SCENARIO, SUCCESS, Step


class Lander(gym.Wrapper[Any, Any, Any, Any]):
    """Gymnasium's lunar lander with continuous thrusts. A crash is a failure, and so is leaving the screen."""

    def __init__(self) -> None:
        super().__init__(gym.make("LunarLanderContinuous-v3", disable_env_checker=True))

    def step(self, action: Any) -> Step:
        observation, reward, terminated, truncated, _ = super().step(action)
        return observation, reward, terminated, truncated, {SUCCESS: terminated and float(reward) > 0}


class LanderHeuristic:
    """Gymnasium's PD heuristic. Its gains are constants, so the factors apply to the six entries that they multiply."""

    def __init__(self, env: Any, factors: Any = (1.0,) * 6) -> None:
        from gymnasium.envs.box2d.lunar_lander import heuristic

        self._heuristic: Any = heuristic
        self._env, self._factors = env, np.append(factors, [1, 1])

    def __call__(self, observation: Any) -> Any:
        return self._heuristic(self._env, observation * self._factors)


def make_inventory() -> gym.Env[Any, Any]:
    """Return 100 periods of a retailer, a distributor and a factory, with a Poisson demand of 20. It cannot fail.

    The action is their three orders, up to the factory's capacity of 100, and the reward is the chain's profit.
    """
    env = gym.make("gym_invmgmt:GymInvMgmt/Serial-v0", num_periods=100, disable_env_checker=True)
    env.action_space = Box(0, 100, (3,))
    return env


class InventoryBaseStock:
    """Orders up to echelon base-stock levels, which is the optimal form for a serial chain (Clark and Scarf, 1960)."""

    LEVELS: Final = np.array([120.0, 210.0, 220.0])
    """Found by a local search in steps of 10, on other episodes than the scored ones."""

    def __init__(self, env: Any, factors: Any = 1.0) -> None:
        self._levels = factors * self.LEVELS

    def __call__(self, observation: Any) -> Any:
        backlog, stocks, arriving = observation[1], observation[2:5], np.reshape(observation[5:13], (2, 4)).sum(1)
        return self._levels - (np.cumsum(stocks + np.append(arriving, [0])) - backlog)


class Microgrid(gym.Env[Any, Any]):
    """Three days of pymgrid's first microgrid: a load, solar panels, a battery, and a tariff by the hour. No failures.

    The observation is the load and solar power (kW), the price, the state of charge, and the hour's sine and cosine.
    The action is the battery's power, and the grid covers the rest. The reward is minus the hour's cost.
    Every fourth week of its year is reserved for the scores.
    """

    STEPS: Final = 72
    WEEK: Final = 168

    def __init__(self) -> None:
        import pymgrid

        vars(np).setdefault("product", np.prod)  # pymgrid still calls it by the name that NumPy 2 has dropped
        self.plant = pymgrid.Microgrid.from_scenario(0)
        self.plant.set_forecaster(None)
        self._battery = battery = self.plant.modules.battery.item()
        self.observation_space = Box(-np.inf, np.inf, (6,))
        self.action_space = Box(-battery.max_charge / battery.efficiency, battery.max_discharge * battery.efficiency)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        is_scored = seed is not None and seed < FIRST_TRAINING_SCENARIO
        week = self.np_random.choice([week for week in range(52) if (week % 4 == 0) == is_scored])
        self.plant.initial_step = int(week * self.WEEK + self.np_random.integers(self.WEEK - self.STEPS))
        self.plant.reset()
        self._battery.soc = self._battery.min_soc
        return self._observe(), {}

    def step(self, action: Any) -> Step:
        load, sun = self._read_powers()
        power = float(np.clip(action[0], -self._battery.max_consumption, self._battery.max_production))
        reward = self.plant.step({"battery": [power], "grid": [load - sun - power]}, normalized=False)[1]
        is_over = self.plant.current_step >= self.plant.initial_step + self.STEPS
        return self._observe(), float(reward), False, is_over, {}

    def _read_powers(self) -> tuple[float, float]:
        modules = self.plant.modules
        return float(modules.load.item().max_consumption), float(modules.pv.item().max_production)

    def _observe(self) -> Any:
        price, hour = self.plant.modules.grid.item().import_price[0], 2 * np.pi * self.plant.current_step / 24
        return np.array([*self._read_powers(), price, self._battery.soc, np.sin(hour), np.cos(hour)], np.float32)


class MicrogridRules:
    """pymgrid's rule-based controller: the battery stores a surplus of solar power, and is used before the grid."""

    def __init__(self, env: Any) -> None:
        from pymgrid.algos import RuleBasedControl

        self._rules = RuleBasedControl(env.unwrapped.plant)
        self._rules.microgrid = env.unwrapped.plant  # in place of its own copy

    def reset(self) -> None:
        """Do nothing, so that one instance serves all episodes."""

    def __call__(self, observation: Any) -> Any:
        return np.array(self._rules.get_action()["battery"], float)
