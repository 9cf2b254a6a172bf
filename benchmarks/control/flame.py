"""A chaotic flame front, its proportional controller, and an LQG controller that shows the room.

The grid, the actuators, the noise and the cost are those of controlgym (Zhang et al. 2024, arXiv 2311.18736).
"""

from __future__ import annotations

from typing import Any, Final

import gymnasium as gym
import numpy as np
from gymnasium.spaces import Box
from scipy.linalg import expm, solve_discrete_are
from scipy.special import exprel

from control.scenarios import Step

POINTS: Final = 40
STEP_SECONDS: Final = 0.5
SUBSTEPS: Final = 4
STEPS: Final = 100
MAX_PUSH: Final = 0.5
MAX_AMPLITUDE: Final = 3.0
WAVES: Final = 2 * np.pi / 22 * np.arange(POINTS // 2 + 1)
GROWTH: Final = WAVES**2 - WAVES**4
SENSORS: Final = np.eye(POINTS)[::5]
ACTUATORS: Final = np.kron(np.eye(8), [1, 1, 1, 1, 0]).T
"""Each pushes the four points that begin at its sensor."""


class Flame(gym.Env[Any, Any]):
    """The Kuramoto-Sivashinsky equation on a ring of length 22, with eight noisy sensors and eight actuators.

    A step costs (|front|^2 + |action|^2) / 40, with the front before it. It cannot fail.
    """

    observation_space, action_space = Box(-np.inf, np.inf, (8,)), Box(-MAX_PUSH, MAX_PUSH, (8,))

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        real, imaginary = self.np_random.normal(0, 7, (2, 3))
        self._front, self._age = np.fft.irfft(np.append(0, real + 1j * imaginary), POINTS), 0
        for _ in range(10):
            self._advance(np.zeros(8))
        return self._observe(), {}

    def step(self, action: Any) -> Step:
        push, self._age = np.clip(np.asarray(action, float), -MAX_PUSH, MAX_PUSH), self._age + 1
        cost = (self._front @ self._front + push @ push) / POINTS
        self._advance(push)
        return self._observe(), -float(cost), False, self._age >= STEPS, {"amplitude": np.abs(self._front).max()}

    def _advance(self, push: Any) -> None:
        """Integrate by the exponential midpoint rule, and add the process noise."""
        modes, forcing, seconds = np.fft.rfft(self._front), np.fft.rfft(ACTUATORS @ push), STEP_SECONDS / SUBSTEPS
        for _ in range(SUBSTEPS):
            guess = modes
            for span in (seconds / 2, seconds):
                squares = 1.5 * np.fft.rfft(np.fft.irfft(guess, 3 * POINTS // 2) ** 2)[: len(WAVES)]  # without aliases
                guess = np.exp(span * GROWTH) * modes + span * exprel(span * GROWTH) * (
                    forcing - 0.5j * WAVES * squares
                )
            modes = guess
        self._front = np.fft.irfft(modes) + self.np_random.normal(0, 1e-3**0.5, POINTS)

    def _observe(self) -> Any:
        return (SENSORS @ self._front + self.np_random.normal(0, 0.1, 8)).astype(np.float32)


class FlameProportional:
    """Each actuator pushes against the mean of the sensors at its two ends."""

    def __init__(self, env: Any, factors: Any = 1.0) -> None:
        self._gains = 0.9 * factors * np.ones(2)

    def __call__(self, observation: Any) -> Any:
        return np.clip(-self._gains @ [observation, np.roll(observation, -1)], -MAX_PUSH, MAX_PUSH)


class FlameLqg:
    """A Kalman filter and the optimal feedback for the equation without its nonlinear term."""

    def __init__(self, env: Any) -> None:
        joint = np.zeros((POINTS + 8, POINTS + 8))
        joint[:POINTS] = np.hstack([np.fft.irfft(GROWTH * np.fft.rfft(np.eye(POINTS))), ACTUATORS])
        self._drift, self._drive = drift, drive = np.hsplit(expm(STEP_SECONDS * joint)[:POINTS], [POINTS])
        cost = solve_discrete_are(drift, drive, np.eye(POINTS), np.eye(8))
        doubt = solve_discrete_are(drift.T, SENSORS.T, 10 * np.eye(POINTS), np.eye(8))
        self._feedback = np.linalg.solve(np.eye(8) + drive.T @ cost @ drive, drive.T @ cost @ drift)
        self._trust = np.linalg.solve(np.eye(8) + SENSORS @ doubt @ SENSORS.T, SENSORS @ doubt).T
        self.reset()

    def reset(self) -> None:
        self._expected = np.zeros(POINTS)

    def __call__(self, observation: Any) -> Any:
        front = self._expected + self._trust @ (observation - SENSORS @ self._expected)
        push = np.clip(-self._feedback @ front, -MAX_PUSH, MAX_PUSH)
        self._expected = self._drift @ front + self._drive @ push
        return push
