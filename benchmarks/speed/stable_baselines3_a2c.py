"""Run Stable-Baselines3's A2C on the workload of `throughput`, with its default wrappers, precision and threads.

    python benchmarks/speed/stable_baselines3_a2c.py {dummy,subprocess} [--records FILE]

Trains Pong in 32 simulators until it is interrupted.
"""

from __future__ import annotations

import argparse
import contextlib
from pathlib import Path

import ale_py
import gymnasium
import torch
from recorder import Recorder
from stable_baselines3 import A2C
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.env_util import make_atari_env
from stable_baselines3.common.torch_layers import BaseFeaturesExtractor
from stable_baselines3.common.vec_env import DummyVecEnv, SubprocVecEnv, VecFrameStack
from torch import nn

SIMULATORS = 32
ROLLOUT = 5


class Nature32(BaseFeaturesExtractor):
    """GALA's nature-32 network. Its last convolution has half the channels of Stable-Baselines3's default."""

    def __init__(self, space: gymnasium.spaces.Box) -> None:
        super().__init__(space, 512)
        self.layers = nn.Sequential(
            *(nn.Conv2d(4, 32, 8, 4), nn.ReLU(), nn.Conv2d(32, 64, 4, 2), nn.ReLU()),
            *(nn.Conv2d(64, 32, 3), nn.ReLU(), nn.Flatten(), nn.Linear(1568, 512), nn.ReLU()),
        )

    def forward(self, observations: torch.Tensor) -> torch.Tensor:
        features: torch.Tensor = self.layers(observations)
        return features


class RecordCallback(BaseCallback):
    """Passes the step count to a `Recorder`."""

    def __init__(self, recorder: Recorder) -> None:
        super().__init__()
        self._recorder = recorder

    def _on_step(self) -> bool:
        self._recorder.record(self.num_timesteps)
        return True


def main() -> None:
    """Train until interrupted."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("vectorisation", choices=["dummy", "subprocess"])
    parser.add_argument("--records", type=Path, default=Path("/dev/stdout"))
    options = parser.parse_args()
    gymnasium.register_envs(ale_py)
    # Fork, so that the subprocesses inherit the environments registered here.
    kinds = {"dummy": (DummyVecEnv, {}), "subprocess": (SubprocVecEnv, {"start_method": "fork"})}
    kind, keywords = kinds[options.vectorisation]
    simulators = make_atari_env(
        "PongNoFrameskip-v4", n_envs=SIMULATORS, seed=1, vec_env_cls=kind, vec_env_kwargs=keywords
    )
    network = {"features_extractor_class": Nature32}
    model = A2C("CnnPolicy", VecFrameStack(simulators, 4), policy_kwargs=network, n_steps=ROLLOUT, device="cpu")
    with contextlib.suppress(KeyboardInterrupt):
        model.learn(10**9, callback=RecordCallback(Recorder(options.records)))


if __name__ == "__main__":
    main()
