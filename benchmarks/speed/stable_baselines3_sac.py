"""Run Stable-Baselines3's SAC on Pendulum, with the settings of the RL Baselines3 Zoo's hyperparams/sac.yml.

    python benchmarks/speed/stable_baselines3_sac.py [--device cuda] [--records FILE]

Makes a gradient step for each step, with networks of 256 x 256 units and minibatches of 256, until it is interrupted.
"""

from __future__ import annotations

import argparse
import contextlib
from pathlib import Path
from typing import Any

import torch
from recorder import Recorder
from stable_baselines3 import SAC


def main() -> None:
    """Train until interrupted."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--records", type=Path, default=Path("/dev/stdout"))
    options = parser.parse_args()
    recorder = Recorder(options.records)
    torch.set_num_threads(1)
    model = SAC("MlpPolicy", "Pendulum-v1", learning_rate=1e-3, seed=1, device=options.device)

    def record(*_: Any) -> bool:
        recorder.record(model.num_timesteps, gradientSteps=model._n_updates)
        return True

    with contextlib.suppress(KeyboardInterrupt):
        model.learn(10**9, callback=record)


if __name__ == "__main__":
    main()
