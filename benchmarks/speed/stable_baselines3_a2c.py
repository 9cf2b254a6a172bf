"""Run Stable-Baselines3's A2C on the workload of `throughput`, with its default wrappers, precision and threads.

    python benchmarks/speed/stable_baselines3_a2c.py {dummy,subprocess,published} [--device cuda] [--records FILE]

Trains Pong in 32 simulators until it is interrupted. "published" has the network and the settings of the RL
Baselines3 Zoo's hyperparams/a2c.yml instead, with its 16 simulators in subprocesses; on a CPU, 4.
"""

from __future__ import annotations

import argparse
import contextlib
from pathlib import Path
from typing import Any

import ale_py
import gymnasium
import torch
from recorder import Recorder
from stable_baselines3 import A2C
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.env_util import make_atari_env
from stable_baselines3.common.sb2_compat.rmsprop_tf_like import RMSpropTFLike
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
    parser.add_argument("mode", choices=["dummy", "subprocess", "published"])
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--records", type=Path, default=Path("/dev/stdout"))
    options = parser.parse_args()
    gymnasium.register_envs(ale_py)
    # Fork, so that the subprocesses inherit the environments registered here.
    kind, keywords = (DummyVecEnv, {}) if options.mode == "dummy" else (SubprocVecEnv, {"start_method": "fork"})
    count = SIMULATORS
    settings: dict[str, Any] = {"policy_kwargs": {"features_extractor_class": Nature32}}
    if options.mode == "published":
        count = 16 if options.device == "cuda" else 4
        optimizer = {"optimizer_class": RMSpropTFLike, "optimizer_kwargs": {"eps": 1e-5}}
        settings = {"policy_kwargs": optimizer, "ent_coef": 0.01, "vf_coef": 0.25}
    simulators = make_atari_env("PongNoFrameskip-v4", n_envs=count, seed=1, vec_env_cls=kind, vec_env_kwargs=keywords)
    model = A2C("CnnPolicy", VecFrameStack(simulators, 4), n_steps=ROLLOUT, device=options.device, **settings)
    with contextlib.suppress(KeyboardInterrupt):
        model.learn(10**9, callback=RecordCallback(Recorder(options.records)))


if __name__ == "__main__":
    main()
