"""Run rsl_rl's PPO on one learner's share of the batched workload of `throughput`.

    python benchmarks/speed/rsl_rl_ppo.py [--device cuda] [--simulators N] [--compile] [--records FILE]

Trains with one compute thread, as a GALA learner does, and without a logger, until it is interrupted. The
sizes of the network, the rollout and the update are those of Isaac Lab's AnymalDFlatPPORunnerCfg.
"""

from __future__ import annotations

import argparse
import contextlib
import runpy
from pathlib import Path
from typing import Any, Final

import torch
from recorder import Recorder
from rsl_rl.runners import OnPolicyRunner
from tensordict import TensorDict
from throughput import BATCHED_SETTINGS

DRONES: Final = Path(__file__).resolve().parents[2] / "examples" / "drones.py"


class Scene:
    """The template's environment with the interface of rsl_rl's `VecEnv`."""

    def __init__(self, recorder: Recorder, simulators: int, device: str) -> None:
        self.num_envs, self.num_actions, self.device = simulators, BATCHED_SETTINGS["dimensions"], device
        self.cfg: dict[str, Any] = {}
        self._env = runpy.run_path(str(DRONES))["Drones"](self.num_envs, self.num_actions, device)
        self._recorder, self._steps = recorder, 0

    def get_observations(self) -> Any:
        """Reset the scene; rsl_rl calls this only before it trains."""
        return TensorDict({"policy": self._env.reset(seed=1)[0]}, [self.num_envs])

    def step(self, actions: torch.Tensor) -> tuple[Any, torch.Tensor, torch.Tensor, dict[str, Any]]:
        """Step the scene. Like a learner's records, those here come right after an update."""
        if self._steps % (self.num_envs * BATCHED_SETTINGS["rollout"]) == 0 and self._steps:
            self._recorder.record(self._steps)
        self._steps += self.num_envs
        observations, rewards, terminated, truncated, _ = self._env.step(actions.clamp(-1.0, 1.0))
        extras = {"time_outs": truncated & ~terminated}
        return TensorDict({"policy": observations}, [self.num_envs]), rewards, terminated | truncated, extras


def main() -> None:
    """Train until interrupted."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--simulators", type=int, default=BATCHED_SETTINGS["simulators"])
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--records", type=Path, default=Path("/dev/stdout"))
    options = parser.parse_args()
    scene = Scene(Recorder(options.records), options.simulators, options.device)
    torch.backends.cuda.matmul.allow_tf32 = True  # as Isaac Lab's training script does
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    model = {
        "class_name": "MLPModel",
        "hidden_dims": BATCHED_SETTINGS["hidden"],
        "activation": "relu",
        "obs_normalization": True,
    }
    settings = {
        "num_steps_per_env": BATCHED_SETTINGS["rollout"],
        "torch_compile_mode": "default" if options.compile else None,
        "obs_groups": {"actor": ["policy"], "critic": ["policy"]},
        "actor": model | {"distribution_cfg": {"class_name": "GaussianDistribution", "std_type": "log"}},
        "critic": model,
        "algorithm": {
            "class_name": "PPO",
            "num_learning_epochs": BATCHED_SETTINGS["epochs"],
            "num_mini_batches": BATCHED_SETTINGS["minibatches"],
            "schedule": "fixed",
            "use_clipped_value_loss": False,
        },
    }
    with contextlib.suppress(KeyboardInterrupt):
        OnPolicyRunner(scene, settings, log_dir=None, device=options.device).learn(10**9)


if __name__ == "__main__":
    main()
