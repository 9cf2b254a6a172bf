"""The racetrack of highway-env (https://highway-env.farama.org), and the recording of a hand-written controller on it.

    pip install highway-env 'minari[hdf5,create]'
    python examples/racetrack.py                  # records 2,000 steps as the data set racetrack/controller-v0
    gala run examples/racetrack.yaml --set 'spec.experience=[{minari: racetrack/controller-v0}]'

A car steers at 10 m/s, and gains on a slower one. It earns up to 1 in each step for driving in the middle of a lane.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from highway_env.envs.racetrack_env import ConnectedLaneRacetrackEnv

FEATURES: Final = ["lat_off", "ang_off", "x", "y", "cos_h", "sin_h"]
"""A car's distance and angle to its lane, its position and its heading. The other car's position is relative."""


class Racetrack(ConnectedLaneRacetrackEnv):
    """`racetrack-v1` with episodes of 200 steps, and a row for each car in place of its costly occupancy grid."""

    @classmethod
    def default_config(cls) -> dict[str, Any]:
        rows = {"type": "Kinematics", "features": FEATURES, "vehicles_count": 2, "normalize": False, "see_behind": True}
        return {**super().default_config(), "observation": rows, "duration": 40}


def steer(track: Racetrack) -> float:
    """Steer towards the middle of the lane that the other car is not in."""
    car, other = track.road.vehicles
    lane = track.road.network.get_lane((*car.lane_index[:2], 1 - other.lane_index[2]))
    along, distance = lane.local_coordinates(car.position)
    return float(-0.3 * np.clip(distance, -1, 1) - lane.local_angle(car.heading, along))


def record(steps: int = 2000) -> None:
    """Record the controller. A little noise shows the critics what other actions would have done."""
    import minari

    env, rng = minari.DataCollector(track := Racetrack()), np.random.default_rng(0)
    env.reset(seed=0)
    for _ in range(steps):
        action = np.array([steer(track) + rng.normal(0, 0.1)], np.float32).clip(-1, 1)
        if any(env.step(action)[2:4]):  # terminated or truncated
            env.reset(seed=int(rng.integers(2**31)))
    env.create_dataset("racetrack/controller-v0", algorithm_name="steer", description="Lane keeping with noise.")
    env.close()


if __name__ == "__main__":
    record()
