"""Run Sample Factory's APPO on the Pong workload of `throughput`, on the CPU with EnvPool and one epoch.

    make sample-factory
    .venv/sample-factory/bin/python benchmarks/speed/sample_factory_appo.py {serial,asynchronous} [--precision P]

Trains Pong in 32 simulators with the nature-32 network and rollouts of 32 steps, until it is interrupted. Sample
Factory needs NumPy 1 and Gymnasium 0.29, hence the separate environment.
"""

from __future__ import annotations

import argparse
import functools
import tempfile
from pathlib import Path
from typing import Any, Final

import torch
from recorder import Recorder
from sample_factory.algo.runners.runner import AlgoObserver
from sample_factory.algo.utils.context import global_model_factory
from sample_factory.model.encoder import Encoder
from sample_factory.train import make_runner
from sf_examples.envpool.atari.train_envpool_atari import parse_atari_args, register_atari_components
from torch import nn

SIMULATORS: Final = 32
FEATURES: Final = 512
SETTINGS: Final = {
    "env": "atari_pong",
    "device": "cpu",
    "rollout": 32,
    "num_epochs": 1,
    "batch_size": 256,
    "num_batches_per_epoch": 4,
    "train_for_env_steps": 10**9,
    "summaries_use_frameskip": False,  # count steps, not frames
    "set_workers_cpu_affinity": False,
    "heartbeat_reporting_interval": 10**6,  # a frozen contender sends no heartbeats
}


class Nature32(Encoder):
    """GALA's nature-32 network, in the channels-last layout that is fastest on a CPU."""

    def __init__(self, cfg: Any, space: Any, *, bfloat16: bool) -> None:
        super().__init__(cfg)
        self._bfloat16 = bfloat16
        self.layers = nn.Sequential(
            *(nn.Conv2d(4, 32, 8, 4), nn.ReLU(), nn.Conv2d(32, 64, 4, 2), nn.ReLU()),
            *(nn.Conv2d(64, 32, 3), nn.ReLU(), nn.Flatten(), nn.Linear(1568, FEATURES), nn.ReLU()),
        )

    def forward(self, observations: dict[str, torch.Tensor]) -> torch.Tensor:
        with torch.autocast("cpu", torch.bfloat16, enabled=self._bfloat16):
            features: torch.Tensor = self.layers(observations["obs"].contiguous(memory_format=torch.channels_last))
        return features.float()

    def get_out_size(self) -> int:
        return FEATURES


class RecordObserver(AlgoObserver):
    """Passes the number of steps that the learner has trained on to a `Recorder`."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder

    def on_training_step(self, runner: Any, training_iteration_since_resume: int) -> None:
        if steps := sum(runner.env_steps.values()):
            self._recorder.record(steps)


def main() -> None:
    """Train until interrupted."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("mode", choices=["serial", "asynchronous"], help="one process, or one for each component")
    parser.add_argument("--precision", choices=["bfloat16", "float32"], default="bfloat16")
    parser.add_argument("--records", type=Path, default=Path("/dev/stdout"))
    options = parser.parse_args()
    register_atari_components()
    global_model_factory().register_encoder_factory(
        functools.partial(Nature32, bfloat16=options.precision == "bfloat16")
    )
    is_serial = options.mode == "serial"
    workers = 1 if is_serial else 2  # while one worker waits for its actions, the other steps
    with tempfile.TemporaryDirectory() as folder:
        settings = SETTINGS | {
            "train_dir": folder,
            "serial_mode": is_serial,
            "async_rl": not is_serial,
            "num_workers": workers,
            "env_agents": SIMULATORS // workers,
        }
        _, runner = make_runner(parse_atari_args([f"--{name}={value}" for name, value in settings.items()]))
        runner.register_observer(RecordObserver(Recorder(options.records)))
        runner.init()
        runner.run()


if __name__ == "__main__":
    main()
