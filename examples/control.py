"""A power grid of gym-anm (https://github.com/robinhenry/gym-anm), and the controller to beat on it.

    gala run examples/control.yaml
    gala evaluate runs/control --set spec.evaluation.kwargs.demand=0.7

Every 15 minutes, the operator of a distribution grid limits two generators and sets a battery's power. A step costs
the energy that is lost, and 100 times any violation of a line's or a voltage's limits. A collapse costs 20,000.
To use your own simulator and controller, replace the two classes.
"""

from __future__ import annotations

from typing import Any

from gym_anm import MPCAgentConstant
from gym_anm.envs.anm6_env.anm6_easy import ANM6Easy


class Grid(ANM6Easy):
    """`ANM6Easy-v0`, whose `info` tells what a step's cost is made of. `demand` scales all loads."""

    def __init__(self, demand: float = 1.0) -> None:
        super().__init__()
        self.P_loads: Any = demand * self.P_loads

    def step(self, action: Any) -> Any:
        observation, reward, collapsed, truncated, _ = super().step(action)
        info = {"lost_energy": self.e_loss, "violations": self.penalty, "collapsed": collapsed}
        info["voltage"] = [abs(bus.v) for bus in self.simulator.buses.values()]  # as shares of the nominal one
        return observation, reward, collapsed, truncated, info


class Mpc:
    """gym-anm's model predictive controller, which assumes that demand and generation stay as they are.

    Each simulator gets one. It reads the grid itself, so it asks for it with the parameter `env`.
    """

    def __init__(self, env: Any, safety_margin: float = 0.92, planning_steps: int = 1) -> None:
        self.grid = grid = env.unwrapped
        self.solver = MPCAgentConstant(grid.simulator, grid.action_space, grid.gamma, safety_margin, planning_steps)

    def reset(self) -> None:
        """Begin an episode. This controller keeps no state; without the method, each episode would get a new one."""

    def __call__(self, observation: Any) -> Any:
        return self.solver.act(self.grid)
