"""Wake steering of three wind turbines in FLORIS, and the table-based controller that wind farms use."""

from __future__ import annotations

import functools
import logging
from typing import Any, Final

import gymnasium as gym
import numpy as np
from gymnasium.spaces import Box

STEPS: Final = 100
MAX_DIRECTION: Final = 24.0
MAX_YAW: Final = 25.0
MAX_TURN: Final = 15.0
VANE_NOISE: Final = 3.0
"""All in degrees. A direction is the wind's angle to the row."""
TURN_COST: Final = 0.002
"""In MW for each degree."""
YAWS: Final = np.linspace(-MAX_YAW, MAX_YAW, 11)


@functools.cache
def _tabulate() -> Any:
    """Return power / speed^3 by direction, speed and two yaws. FLORIS would take 40 ms for a single step."""
    from floris import FlorisModel
    from scipy.interpolate import RegularGridInterpolator

    logging.getLogger("floris").setLevel(logging.ERROR)
    axes = np.linspace(-MAX_DIRECTION, MAX_DIRECTION, 33), np.array([7.0, 10.0]), YAWS, YAWS
    directions, speeds, *yaws = (each.ravel() for each in np.meshgrid(*axes, indexing="ij"))
    farm = FlorisModel("defaults")
    farm.set(
        layout_x=[0, 756, 1512],  # six diameters of NREL's 5 MW turbine apart
        layout_y=[0, 0, 0],
        wind_directions=270 + directions,
        wind_speeds=speeds,
        turbulence_intensities=np.full(len(speeds), 0.06),
        yaw_angles=np.column_stack([*yaws, np.zeros(len(speeds))]),
    )
    farm.run()
    return RegularGridInterpolator(axes, (farm.get_farm_power() / 1e6 / speeds**3).reshape(*map(len, axes)))


def compute_power(directions: Any, speed: float, yaws: Any) -> Any:
    """Return the farm's power in MW, for directions [...] and the first two turbines' yaws [..., 2]."""
    parts = np.clip(directions, -MAX_DIRECTION, MAX_DIRECTION), speed, *np.moveaxis(yaws, -1, 0)
    return _tabulate()(np.stack(np.broadcast_arrays(*parts), -1)) * speed**3


class Wake(gym.Env[Any, Any]):
    """A hundred minutes of a wind whose direction wanders. It cannot fail.

    The observation is the vane's last four readings, the wind's speed (m/s) and the yaws of the first two turbines. The
    action is their next yaws. The reward is the power above that of turbines that face the wind, less `TURN_COST`.
    """

    observation_space, action_space = Box(-np.inf, np.inf, (7,)), Box(-MAX_YAW, MAX_YAW, (2,))

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        rng = self.np_random
        self._prevailing, self._speed = rng.uniform(-8, 8), rng.uniform(7, 10)
        self._direction = rng.normal(self._prevailing, 2)
        self._age, self._yaws, self._readings = 0, np.zeros(2), rng.normal(self._direction, VANE_NOISE, 4)
        return self._observe(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        turns = np.clip(np.clip(action, -MAX_YAW, MAX_YAW) - self._yaws, -MAX_TURN, MAX_TURN)
        self._age, self._yaws = self._age + 1, np.clip(self._yaws + turns, -MAX_YAW, MAX_YAW)
        self._direction += self.np_random.normal(0.05 * (self._prevailing - self._direction), 1.5)
        self._readings = np.append(self.np_random.normal(self._direction, VANE_NOISE), self._readings[:-1])
        steered, facing = compute_power(self._direction, self._speed, np.stack([self._yaws, np.zeros(2)]))
        return self._observe(), float(steered - facing - TURN_COST * np.abs(turns).sum()), False, self._age >= STEPS, {}

    def _observe(self) -> Any:
        return np.array([*self._readings, self._speed, *self._yaws], np.float32)


class WakeTable:
    """Filters the vane, and looks up the yaws that are best if the direction is uncertain. It has a dead band."""

    DIRECTIONS: Final = np.linspace(-MAX_DIRECTION, MAX_DIRECTION, 97)

    def __init__(self, env: Any, factors: Any = 1.0) -> None:
        rate, uncertainty, self._dead_band, share = factors * np.array([0.4, 2.0, 4.0, 1.0])
        true, pairs = self.DIRECTIONS[::4], np.stack(np.meshgrid(YAWS, YAWS, indexing="ij"), -1).reshape(-1, 2)
        likelihoods = np.exp(-0.5 * ((self.DIRECTIONS[:, None] - true) / max(uncertainty, 0.3)) ** 2)
        self._table = share * pairs[(likelihoods @ compute_power(true[:, None], 8.5, pairs)).argmax(1)]
        self._rate = min(rate, 1.0)
        self._direction: float | None = None

    def reset(self) -> None:
        self._direction = None

    def __call__(self, observation: Any) -> Any:
        readings, _, yaws = np.split(np.asarray(observation, float), [4, 5])
        earlier = self._direction
        self._direction = readings.mean() if earlier is None else earlier + self._rate * (readings[0] - earlier)
        wanted = self._table[np.abs(self.DIRECTIONS - self._direction).argmin()]
        return np.where(np.abs(wanted - yaws) > self._dead_band, wanted, yaws)
