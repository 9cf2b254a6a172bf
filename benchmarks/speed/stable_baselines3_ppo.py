"""Run Stable-Baselines3's PPO on one learner's share of the CartPole workload of `throughput`.

    python benchmarks/speed/stable_baselines3_ppo.py [--records FILE]

Trains CartPole in 16 simulators with one compute thread, which is fastest for this network, until it is interrupted.
"""

from __future__ import annotations

import argparse
import contextlib
from pathlib import Path
from typing import Any, Final

import torch
from recorder import Recorder
from stable_baselines3 import PPO
from stable_baselines3.common.env_util import make_vec_env

SIMULATORS: Final = 16
ROLLOUT: Final = 128
EPOCHS: Final = 10
MINIBATCH_STEPS: Final = 64


def main() -> None:
    """Train until interrupted."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--records", type=Path, default=Path("/dev/stdout"))
    recorder = Recorder(parser.parse_args().records)
    torch.set_num_threads(1)
    simulators = make_vec_env("CartPole-v1", n_envs=SIMULATORS, seed=1)
    model = PPO("MlpPolicy", simulators, n_steps=ROLLOUT, n_epochs=EPOCHS, batch_size=MINIBATCH_STEPS, device="cpu")

    def record(*_: Any) -> bool:
        recorder.record(model.num_timesteps)
        return True

    with contextlib.suppress(KeyboardInterrupt):
        model.learn(10**9, callback=record)


if __name__ == "__main__":
    main()
