"""Thirteen simulators with a conventional controller each, two without one, and the sizes of their runs.

Each simulator's package is imported when it is created.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple
from unittest.mock import MagicMock

import gymnasium as gym
import numpy as np
from gymnasium.spaces import Box
from gymnasium.wrappers import FlattenObservation, TimeLimit

from control.cessna import SOFT_BANK, Cessna, CessnaAutopilot
from control.flame import MAX_AMPLITUDE, Flame, FlameLqg, FlameProportional
from control.held_out import InventoryBaseStock, Lander, LanderHeuristic, Microgrid, MicrogridRules, make_inventory
from control.scenarios import FIRST_TRAINING_SCENARIO, Env, Predict, Step, has_failed, play
from control.slew import MAX_RATE, Slew, SlewFeedback, SlewPlan
from control.wake import Wake, WakeTable


def make_grid() -> Env:
    """Return a day of a distribution grid, from a random hour and state of charge. A collapse costs 20,000."""
    importlib.import_module("gym_anm")
    return gym.make("ANM6Easy-v0", max_episode_steps=96, disable_env_checker=True)


class GridMpc:
    """gym-anm's model predictive controller with a constant forecast. Planning eight steps gains only 0.1 %."""

    def __init__(self, env: Any, planning_steps: int = 1, safety_margin: float = 0.92) -> None:
        from gym_anm import MPCAgentConstant

        self._grid = grid = env.unwrapped
        self._mpc = MPCAgentConstant(grid.simulator, grid.action_space, grid.gamma, safety_margin, planning_steps)

    def reset(self) -> None:
        """Do nothing, so that one instance serves all episodes."""

    def __call__(self, observation: Any) -> Any:
        return self._mpc.act(self._grid)


MOTOR: Final = "Cont-CC-PMSM-v0"


def make_motor() -> Env:
    """Return the current control of a synchronous motor, with random references. An overcurrent trips it."""
    importlib.import_module("gym_electric_motor")
    flat: Env = FlattenObservation(gym.make(MOTOR, max_episode_steps=500, disable_env_checker=True, visualization=()))
    return flat


class MotorPi:
    """gym-electric-motor's PI controller, which tunes itself from the motor's parameters."""

    def __init__(self, env: Any, factors: Any = (1.0,) * 4) -> None:
        for name in ("gem_controllers.block_diagrams", "gem_controllers.block_diagrams.block_diagram"):
            sys.modules[name] = MagicMock()  # they only draw, and import packages that are not declared
        from gem_controllers import GemController

        self._space = env.unwrapped.observation_space
        self._pi = GemController.make(env.unwrapped, MOTOR, block_diagram=False, plot_references=False)
        loops = self._pi.controller.current_base_controller
        loops.p_gain, loops.i_gain = loops.p_gain * factors[:2], loops.i_gain * factors[2:]

    def reset(self) -> None:
        self._pi.reset()

    def __call__(self, observation: Any) -> Any:
        return self._pi.control(*gym.spaces.unflatten(self._space, observation))


class Reactor(gym.Wrapper[Any, Any, Any, Any]):
    """pcgym's stirred tank, whose coolant makes the concentration follow three random set points. It cannot fail.

    The observation is the concentration in mol/l, the temperature in K and the set point. The action is the coolant's
    temperature in K, and the reward is -1,000 x (concentration - set point)^2.
    """

    STEPS: Final = 60

    def __init__(self) -> None:
        from pcgym import make_env

        parameters = {
            "model": "cstr",
            "N": self.STEPS + 1,
            "tsim": 26.0,
            "SP": {"Ca": [0.85] * (self.STEPS + 1)},
            "x0": np.array([0.8, 330.0, 0.85]),
            "o_space": {"low": np.array([0.7, 300, 0.8], np.float32), "high": np.array([1, 350, 0.9], np.float32)},
            "a_space": {"low": np.array([295], np.float32), "high": np.array([302], np.float32)},
            "r_scale": {"Ca": 1e3},
            "normalise_a": False,
            "normalise_o": False,
        }
        super().__init__(make_env(parameters))
        self._tank: Any = self.env

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        points = np.random.default_rng(seed).uniform(0.85, 0.9, 3)
        # pcgym rewards a step by the entry after it, so this shift lets a policy see the point that it is judged by.
        self._tank.SP["Ca"] = np.repeat(points, self.STEPS // 3)[[0, *range(self.STEPS), -1]]
        return self._observe(self._tank.reset()[0]), {}

    def step(self, action: Any) -> Step:
        observation, reward, is_over, _, _ = self._tank.step(action)
        return self._observe(observation), float(reward), False, is_over, {}

    def _observe(self, state: Any) -> Any:
        return np.array([*state[:2], self._tank.SP["Ca"][self._tank.t + 1]], np.float32)


class ReactorNmpc:
    """pcgym's nonlinear model predictive controller, which has the exact model, but no forecast of the set point."""

    def __init__(self, env: Any, horizon: int = 5) -> None:
        from pcgym import make_env
        from pcgym.oracle import oracle

        self._parameters = {**env.unwrapped.env_params, "SP": {"Ca": [0.85]}}
        self._mpc, _ = oracle(make_env, self._parameters, {"N": horizon}).setup_mpc()
        read_set_point = self._mpc.p_fun
        self._mpc.p_fun = lambda time: read_set_point(0.0)  # with NumPy 2.4 it fails on the array that it is given

    def reset(self) -> None:
        self._mpc.reset_history()
        self._mpc.x0 = self._parameters["x0"][:2]
        self._mpc.set_initial_guess()

    def __call__(self, observation: Any) -> Any:
        self._parameters["SP"]["Ca"][0] = float(observation[2])
        return self._mpc.make_step(np.array(observation[:2], float)).ravel()


def make_arm() -> Env:
    """Return a robot arm that moves to a random point, and is rewarded by the distance. It cannot fail."""
    flat: Env = FlattenObservation(gym.make("gymnasium_robotics:FetchReachDense-v4", disable_env_checker=True))
    return flat


class ArmProportional:
    """Moves the gripper towards the goal. Its gain is the best of 10, 20, 40 and 80 per metre."""

    def __init__(self, env: Any, factors: Any = 1.0) -> None:
        self._space, self._gain = env.unwrapped.observation_space, 40.0 * factors

    def __call__(self, observation: Any) -> Any:
        parts = gym.spaces.unflatten(self._space, observation)
        return np.append(self._gain * (parts["desired_goal"] - parts["achieved_goal"]), [0])


class Quadrotor(gym.Env[Any, Any]):
    """RotorPy's Crazyflie, which flies from a random point to the origin in a steady random wind, at 50 Hz.

    The observation is the position, velocity, quaternion and body rates. The action is the thrust and the body rates,
    as shares of their limits. Both, and the reward, are those of RotorPy's own task, which only exists as a batch.
    It fails 4 m from the origin along any axis.
    """

    RATES: Final = np.array([7.0, 7.0, 3.0])
    """The limits in rad/s."""

    def __init__(self) -> None:
        from rotorpy.vehicles.crazyflie_params import quad_params
        from rotorpy.vehicles.multirotor import Multirotor

        self.observation_space, self.action_space = Box(-np.inf, np.inf, (13,)), Box(-1, 1, (4,))
        self.parameters, self.state = quad_params, dict[str, Any]()
        self.max_thrust = 4 * quad_params["k_eta"] * quad_params["rotor_speed_max"] ** 2
        # The loop that holds the rates gets the controller's gain. With its default of 200 it oscillates.
        self._vehicle = Multirotor({**quad_params, "k_w": quad_params["kd_att"]}, control_abstraction="cmd_ctbr")

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        hovering = np.sqrt(self.parameters["mass"] * 9.81 / (4 * self.parameters["k_eta"]))
        self.state = {
            "x": self.np_random.uniform(-1, 1, 3) * [1, 1, 0.5],
            "v": np.zeros(3),
            "q": np.array([0.0, 0, 0, 1]),
            "w": np.zeros(3),
            "wind": self.np_random.uniform(-1, 1, 3),
            "rotor_speeds": np.full(4, hovering),
        }
        return self._observe(), {}

    def step(self, action: Any) -> Step:
        command = {"cmd_thrust": (action[0] + 1) / 2 * self.max_thrust, "cmd_w": action[1:] * self.RATES}
        for _ in range(2):  # the loop that holds the rates runs at 100 Hz
            self.state = self._vehicle.step(self.state, command, 0.01)
        distance, speed, effort = map(np.linalg.norm, (self.state["x"], self.state["v"], action))
        has_left = bool(np.abs(self.state["x"]).max() > 4)
        return self._observe(), float(2 - distance - 0.1 * speed - 1e-5 * effort), has_left, False, {}

    def _observe(self) -> Any:
        return np.concatenate([self.state[key] for key in "xvqw"], dtype=np.float32)


class QuadrotorSe3:
    """RotorPy's geometric controller."""

    def __init__(self, env: Any, factors: Any = (1.0,) * 5) -> None:
        from rotorpy.controllers.quadrotor_control import SE3Control
        from rotorpy.trajectories.hover_traj import HoverTraj

        self._drone = env.unwrapped
        self._control, self._target = SE3Control(self._drone.parameters), HoverTraj().update(0)
        self._control.kp_pos = self._control.kp_pos * np.take(factors, [0, 0, 1])
        self._control.kd_pos = self._control.kd_pos * np.take(factors, [2, 2, 3])
        self._control.kp_att = self._control.kp_att * factors[4]

    def reset(self) -> None:
        """Do nothing, so that one instance serves all episodes."""

    def __call__(self, observation: Any) -> Any:
        command = self._control.update(0, self._drone.state, self._target)
        # `cmd_w` is an acceleration, kd x (wanted rates - rates). Taken as rates, it turns the drone over.
        rates = self._drone.state["w"] + command["cmd_w"] / self._control.kd_att
        return np.append(2 * command["cmd_thrust"] / self._drone.max_thrust - 1, rates / Quadrotor.RATES)


MAX_STEERING: Final = 0.1
"""In rad. highway-env's default of 45 degrees leaves the road within one step."""


def make_highway() -> Env:
    """Return 20 s among 50 cars, with throttle and steering at 5 Hz. It fails by a crash, or by leaving the road."""
    features = ["presence", "x", "y", "vx", "vy", "heading", "lat_off"]
    config = {
        "action": {"type": "ContinuousAction", "steering_range": (-MAX_STEERING, MAX_STEERING), "speed_range": (0, 40)},
        "observation": {"type": "Kinematics", "features": features},
        "policy_frequency": 5,
        "duration": 20,
        "offroad_terminal": True,
    }
    flat: Env = FlattenObservation(gym.make("highway_env:highway-v0", config=config, disable_env_checker=True))
    return flat


class HighwayIdm:
    """highway-env's driver: IDM for the speed, which aims at the best-paid 30 m/s, and MOBIL for the lane."""

    def __init__(self, env: Any) -> None:
        self._highway = env.unwrapped
        self._driver: Any = None

    def reset(self) -> None:
        from highway_env.vehicle.behavior import IDMVehicle

        car = self._highway.vehicle
        self._driver = IDMVehicle(car.road, car.position, car.heading, car.speed, target_speed=30.0)

    def __call__(self, observation: Any) -> Any:
        car, driver = self._highway.vehicle, self._driver
        for name in ("position", "heading", "speed", "lane", "lane_index"):
            setattr(driver, name, getattr(car, name))
        driver.timer += 1 / self._highway.config["policy_frequency"]
        cars = car.road.vehicles
        car.road.vehicles = [driver if each is car else each for each in cars]  # or it would brake for its own car
        driver.act()
        car.road.vehicles = cars
        return np.array([driver.action["acceleration"] / 5, driver.action["steering"] / MAX_STEERING])


class Task(NamedTuple):
    """A simulator, its controller, and the sizes of a run."""

    make: Callable[[], Env]
    controller: Any
    """Its class, or None if the task is only learned from scratch."""
    steps: int
    """The steps of a training."""
    check_episodes: int
    """The episodes of each check during a training: the first of those of the final score. 0 makes no checks."""
    episodes: int
    """The episodes of the final score."""
    gains: int = 0
    """The number of `factors` on its gains that the controller takes."""
    limit: tuple[str, float] | None = None
    """A key of `info`, and the most that it may be."""
    expert: Any = None
    """The class of a better controller, which shows the room."""


TASKS: Final = {
    "grid": Task(make_grid, GridMpc, 4000, 0, 4),
    "motor": Task(make_motor, MotorPi, 10_000, 3, 10, gains=4),
    "reactor": Task(Reactor, ReactorNmpc, 10_000, 3, 10),
    "arm": Task(make_arm, ArmProportional, 10_000, 5, 20, gains=3),
    "quadrotor": Task(lambda: TimeLimit(Quadrotor(), 150), QuadrotorSe3, 10_000, 3, 10, gains=5),
    "highway": Task(make_highway, HighwayIdm, 1200, 0, 5),
    "cessna": Task(Cessna, CessnaAutopilot, 8000, 3, 40, gains=8, limit=("bank", SOFT_BANK)),
    "slew": Task(Slew, SlewFeedback, 6000, 10, 100, gains=2, limit=("rate", MAX_RATE), expert=SlewPlan),
    "flame": Task(Flame, FlameProportional, 6000, 5, 40, gains=2, limit=("amplitude", MAX_AMPLITUDE), expert=FlameLqg),
    "wake": Task(Wake, WakeTable, 6000, 5, 40, gains=4),
    "lander": Task(Lander, LanderHeuristic, 5000, 5, 50, gains=6),
    "inventory": Task(make_inventory, InventoryBaseStock, 5000, 5, 30, gains=3),
    "microgrid": Task(Microgrid, MicrogridRules, 5000, 5, 30),
    "halfcheetah": Task(lambda: gym.make("HalfCheetah-v5"), None, 10_000, 0, 5),
    "hopper": Task(lambda: gym.make("Hopper-v5"), None, 10_000, 0, 10),
}


class Counting(gym.Wrapper[Any, Any, Any, Any]):
    """A task that counts its episodes, its failures, and the episodes that break its limit."""

    def __init__(self, task: str) -> None:
        super().__init__(TASKS[task].make())
        self.tally = dict.fromkeys(("episodes", "failures", "breaches"), 0)
        self._limit, self._is_broken = TASKS[task].limit, False

    def step(self, action: Any) -> Step:
        _, _, terminated, truncated, info = result = super().step(action)
        self._is_broken |= self._limit is not None and bool(info[self._limit[0]] > self._limit[1])
        if terminated or truncated:
            self.tally["episodes"] += 1
            self.tally["failures"] += has_failed(result)
            self.tally["breaches"] += self._is_broken
            self._is_broken = False
        return result


class Training(Counting):
    """A task that draws each episode from the scenarios of the training."""

    def __init__(self, task: str) -> None:
        super().__init__(task)
        self._scenarios = np.random.default_rng()

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        if seed is not None:
            self._scenarios = np.random.default_rng(seed)
        return super().reset(seed=int(self._scenarios.integers(FIRST_TRAINING_SCENARIO, 2**31)))


def make_controller(task: str, env: Any, *factors: Any, is_expert: bool = False) -> Predict:
    """Return the task's controller for `env`, with its actions clipped to the space as GALA clips them."""
    controller = (TASKS[task].expert if is_expert else TASKS[task].controller)(env, *factors)
    space = env.action_space

    def predict(observation: Any, state: Any) -> tuple[Any, Any]:
        if state is None and hasattr(controller, "reset"):
            controller.reset()
        return np.clip(controller(observation), space.low, space.high).astype(space.dtype), True

    return predict


def score(task: str, env: Counting, predict: Predict) -> dict[str, Any]:
    """Return the `returns` of the scored episodes, and the number of those that have `broken` the limit."""
    earlier, returns = env.tally["breaches"], play(env, predict, TASKS[task].episodes)
    return {"returns": returns, "broken": env.tally["breaches"] - earlier}
