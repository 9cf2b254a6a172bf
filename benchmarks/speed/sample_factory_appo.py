"""Run Sample Factory's APPO on the Pong workload of `throughput`, on the CPU with EnvPool and one epoch.

    make sample-factory
    .venv/sample-factory/bin/python benchmarks/speed/sample_factory_appo.py {serial,asynchronous} [--precision P]
    .venv/sample-factory/bin/python benchmarks/speed/sample_factory_appo.py published [--device cuda]

Trains Pong in 32 simulators with the nature-32 network and rollouts of 32 steps, until it is interrupted. Sample
Factory needs NumPy 1 and Gymnasium 0.29, hence the separate environment.

"published" has the network and the four workers of 64 simulators of its package's sf_examples/envpool/atari instead,
with the batch that its author gives for the highest rate on Atari: github.com/alex-petrenko/sample-factory/issues/51.
On a CPU it has one worker of 8 simulators, and a small batch.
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
    "rollout": 32,
    "num_epochs": 1,
    "batch_size": 256,
    "num_batches_per_epoch": 4,
    "train_for_env_steps": 10**9,
    "summaries_use_frameskip": False,  # count steps, not frames
    "set_workers_cpu_affinity": False,
    "heartbeat_reporting_interval": 10**6,  # a frozen contender sends no heartbeats
}
PUBLISHED: Final = {"batch_size": 6144, "num_batches_per_epoch": 1}
SMALL: Final = {"num_workers": 1, "env_agents": 8, "batch_size": 64}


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
    parser.add_argument("mode", choices=["serial", "asynchronous", "published"], help="serial: in one process")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--precision", choices=["bfloat16", "float32"], default="bfloat16")
    parser.add_argument("--records", type=Path, default=Path("/dev/stdout"))
    options = parser.parse_args()
    register_atari_components()
    if options.mode == "published":
        sizes = SMALL if options.device == "cpu" else PUBLISHED
    else:
        encoder = functools.partial(Nature32, bfloat16=options.precision == "bfloat16")
        global_model_factory().register_encoder_factory(encoder)
        is_serial = options.mode == "serial"
        workers = 1 if is_serial else 2  # while one worker waits for its actions, the other steps
        sizes = {
            "serial_mode": is_serial,
            "async_rl": not is_serial,
            "num_workers": workers,
            "env_agents": SIMULATORS // workers,
        }
    with tempfile.TemporaryDirectory() as folder:
        settings = SETTINGS | sizes | {"train_dir": folder, "device": "gpu" if options.device == "cuda" else "cpu"}
        _, runner = make_runner(parse_atari_args([f"--{name}={value}" for name, value in settings.items()]))
        runner.register_observer(RecordObserver(Recorder(options.records)))
        runner.init()
        runner.run()


if __name__ == "__main__":
    main()
