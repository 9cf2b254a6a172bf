"""A satellite that turns on three reaction wheels, its feedback law, and a planned slew that shows the room."""

from __future__ import annotations

from typing import Any, Final

import gymnasium as gym
import numpy as np
from gymnasium.spaces import Box

from control.scenarios import Step

INERTIA: Final = np.array([82.0, 98.0, 121.0])
WHEEL_INERTIA: Final = 0.0796
"""In kg m^2. The satellite's true ones differ from these by up to 15 %."""
MAX_TORQUE: Final = 0.2
FRICTION: Final = 0.0005
"""In Nm."""
MAX_RATE: Final = 2.0
"""In degrees a second. The star tracker loses its lock above that."""
STEP_SECONDS: Final = 2.0
STEPS: Final = 75
SENSOR_NOISE: Final = np.repeat([2e-5, 2e-5, 0.1], 3)


def _cross(one: Any, other: Any) -> Any:
    return one[[1, 2, 0]] * other[[2, 0, 1]] - one[[2, 0, 1]] * other[[1, 2, 0]]


class Slew(gym.Env[Any, Any]):
    """A turn by 20 to 90 degrees about a random axis, with wheels that already spin. It cannot fail.

    The observation is the attitude's error as modified Rodrigues parameters, the body's rates and the wheels' speeds
    (rad/s). The action is the torque on the body. With the error in degrees and the rate in degrees a second, a step
    costs

        error / 10 + 2 |torque|^2 + 20 max(0, rate - 1.8)
    """

    observation_space, action_space = Box(-np.inf, np.inf, (9,)), Box(-MAX_TORQUE, MAX_TORQUE, (3,))

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        rng, self._age = self.np_random, 0
        axis, self._inertia = rng.normal(size=3), INERTIA * (1 + rng.uniform(-0.15, 0.15, 3))
        attitude = axis / np.linalg.norm(axis) * np.tan(np.radians(rng.uniform(20, 90)) / 4)
        self._state = np.array([attitude, np.zeros(3), rng.uniform(-600, 600, 3) * np.pi / 30])
        return self._observe(), {}

    def step(self, action: Any) -> Step:
        torque, self._age = np.clip(np.asarray(action, float), -MAX_TORQUE, MAX_TORQUE), self._age + 1
        for _ in range(2):  # the midpoint rule
            middle = self._state + STEP_SECONDS / 4 * self._derive(self._state, torque)
            self._state = self._state + STEP_SECONDS / 2 * self._derive(middle, torque)
        if (square := self._state[0] @ self._state[0]) > 1:  # the same attitude, the short way round
            self._state[0] /= -square
        size, speed, _ = np.linalg.norm(self._state, axis=1)
        error, rate = np.degrees([4 * np.arctan(size), speed]).tolist()
        cost = error / 10 + 2 * torque @ torque + 20 * max(0.0, rate - 0.9 * MAX_RATE)
        return self._observe(), -float(cost), False, self._age >= STEPS, {"rate": rate}

    def _derive(self, state: Any, torque: Any) -> Any:
        attitude, rates, wheels = state
        torque = torque + FRICTION * np.sign(wheels)
        momentum = self._inertia * rates + WHEEL_INERTIA * wheels
        speeding = (torque - _cross(rates, momentum)) / (self._inertia - WHEEL_INERTIA)
        turning = (1 - attitude @ attitude) * rates + 2 * _cross(attitude, rates) + 2 * (attitude @ rates) * attitude
        return np.array([turning / 4, speeding, -torque / WHEEL_INERTIA - speeding])

    def _observe(self) -> Any:
        return (self._state.ravel() + SENSOR_NOISE * self.np_random.normal(size=9)).astype(np.float32)


class SlewFeedback:
    """The usual law: a torque in proportion to the attitude's error and to the rates."""

    def __init__(self, env: Any, factors: Any = 1.0) -> None:
        self._gains = factors * np.array([3.2, 21.0])

    def __call__(self, observation: Any) -> Any:
        return np.clip(-self._gains @ np.reshape(observation[:6], (2, 3)), -MAX_TORQUE, MAX_TORQUE)


class SlewPlan:
    """Turns about the error's axis just below the rate that costs, and brakes along a parabola."""

    def __init__(self, env: Any) -> None:
        pass

    def __call__(self, observation: Any) -> Any:
        attitude, rates, wheels = np.reshape(observation, (3, 3)).astype(float)
        angle = 4 * np.arctan(size := np.linalg.norm(attitude))
        speed = min(np.radians(0.89 * MAX_RATE), np.sqrt(0.0028 * angle), angle / 4)
        gyroscopic = _cross(rates, INERTIA * rates + WHEEL_INERTIA * wheels)
        return 0.4 * INERTIA * (-speed * attitude / size - rates) + gyroscopic
