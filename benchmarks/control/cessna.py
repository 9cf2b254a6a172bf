"""JSBSim's Cessna 172 in turbulence, and an autopilot for it."""

from __future__ import annotations

import os
from typing import Any, Final

import gymnasium as gym
import numpy as np
from gymnasium.spaces import Box

STEP_SECONDS: Final = 0.2
SUBSTEPS: Final = 12
STEPS: Final = 150
ALTITUDE: Final = 3000.0
HEADING: Final = 180.0
"""Those of the start, in feet and degrees."""
SOFT_BANK: Final = 35.0
UPSET_BANK: Final = 80.0
UPSET_PITCH: Final = 45.0
UPSET_COST: Final = 1000.0


class Cessna(gym.Env[Any, Any]):
    """Thirty seconds in which to reach a random altitude and heading. An upset is a failure.

    The observation is the altitude's error (ft), the climb (ft/s), the pitch and its rate, the heading's error, the
    bank and its rate, the rate of yaw, the sideslip (all in degrees and seconds), the speed (kt) and the last action.
    The action is the elevator and the aileron, about their trim. A step costs

        |altitude's error| / 50 + |heading's error| / 20 + 2 (load factor - 1)^2 + 2 |change of the action|^2
        + max(0, |bank| - 35) / 2
    """

    observation_space, action_space = Box(-np.inf, np.inf, (12,)), Box(-1, 1, (2,))

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        os.environ.setdefault("JSBSIM_DEBUG", "0")
        import jsbsim

        super().reset(seed=seed)
        rng, plane = self.np_random, jsbsim.FGFDMExec(None)
        plane.set_debug_level(0)
        plane.load_model("c172p")
        plane.set_dt(1 / round(SUBSTEPS / STEP_SECONDS))
        start = dict.fromkeys(("simulation/randomseed", "atmosphere/randomseed"), float(rng.integers(1, 2**30))) | {
            "ic/h-sl-ft": ALTITUDE,
            "ic/vc-kts": rng.uniform(85, 100),
            "ic/psi-true-deg": HEADING,
            "ic/gamma-deg": 0,
            "propulsion/set-running": -1,
            "fcs/mixture-cmd-norm": 0.9,
        }
        flight = {
            "simulation/do_simple_trim": 1,
            "atmosphere/turb-type": 3,  # MIL-F-8785C
            "atmosphere/turbulence/milspec/windspeed_at_20ft_AGL-fps": 25,
            "atmosphere/turbulence/milspec/severity": 3,
        }
        for name, value in start.items():
            plane[name] = value
        plane.run_ic()
        for name, value in flight.items():
            plane[name] = value
        self._plane, self._trim = plane, plane["fcs/aileron-cmd-norm"]
        self._altitude, self._heading = ALTITUDE + rng.uniform(-80, 80), HEADING + rng.uniform(-40, 40)
        self._age, self._action = 0, np.zeros(2)
        return self._observe(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        plane, earlier = self._plane, self._action
        self._age, self._action = self._age + 1, np.clip(np.asarray(action, float), -1, 1)
        plane["fcs/elevator-cmd-norm"], plane["fcs/aileron-cmd-norm"] = self._action + np.array([0, self._trim])
        for _ in range(SUBSTEPS):
            plane.run()
        observation = self._observe()
        altitude, _, pitch, _, heading, bank = np.abs(observation[:6]).tolist()
        is_upset = bank > UPSET_BANK or pitch > UPSET_PITCH
        roughness = (plane["accelerations/Nz"] - 1) ** 2 + np.square(self._action - earlier).sum()
        cost = altitude / 50 + heading / 20 + 2 * roughness + max(0.0, bank - SOFT_BANK) / 2 + UPSET_COST * is_upset
        return observation, -float(cost), is_upset, self._age >= STEPS, {"bank": bank}

    def _observe(self) -> Any:
        plane = self._plane
        pitching, rolling, yawing = np.degrees([plane[f"velocities/{axis}-rad_sec"] for axis in "qpr"])
        turn = (self._heading - plane["attitude/psi-deg"] + 180) % 360 - 180
        vertical = self._altitude - plane["position/h-sl-ft"], plane["velocities/h-dot-fps"]
        attitude = plane["attitude/theta-deg"], pitching, turn, plane["attitude/phi-deg"], rolling, yawing
        air = plane["aero/beta-deg"], plane["velocities/vc-kts"]
        return np.array([*vertical, *attitude, *air, *self._action], np.float32)


class CessnaAutopilot:
    """Two cascades: altitude -> climb (PI) -> pitch (PD), and heading -> bank (PD)."""

    def __init__(self, env: Any, factors: Any = 1.0) -> None:
        self._gains = (factors * np.array([0.3, 0.5, 0.05, 0.06, 0.01, 1.5, 0.04, 0.008])).tolist()
        self._level_pitch: float | None = None
        """The integrator, which starts at the trimmed pitch."""

    def reset(self) -> None:
        self._level_pitch = None

    def __call__(self, observation: Any) -> Any:
        altitude_p, climb_p, climb_i, pitch_p, pitch_d, heading_p, bank_p, bank_d = self._gains
        altitude, climb, pitch, pitching, turn, bank, rolling = map(float, observation[:7])
        lacking = np.clip(altitude_p * altitude, -12, 12) - climb
        level = self._level_pitch
        level = self._level_pitch = (
            pitch if level is None else np.clip(level + climb_i * STEP_SECONDS * lacking, -8, 10)
        )
        elevator = pitch_d * pitching - pitch_p * (level + climb_p * lacking - pitch)
        return np.array([elevator, bank_p * (np.clip(heading_p * turn, -28, 28) - bank) - bank_d * rolling])
