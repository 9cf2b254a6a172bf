"""Run rl_games' PPO on Pong in EnvPool, with the settings that its package has in configs/atari/ppo_pong_envpool.yaml.

    python benchmarks/speed/rl_games_ppo.py [--device cuda] [--compile] [--records FILE]

Trains until it is interrupted. On a CPU its batch is a thirty-second of the published one. rl_games compiles its
network by default, which delays the start; here it does so only with `--compile`.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.resources
import math
import tempfile
from collections import deque
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import yaml
from recorder import Recorder
from rl_games.common.algo_observer import AlgoObserver
from rl_games.torch_runner import Runner

PUBLISHED: Final = "configs/atari/ppo_pong_envpool.yaml"
SMALL: Final = {"num_actors": 8, "horizon_length": 32, "minibatch_size": 64}


class RecordObserver(AlgoObserver):
    """Passes the steps to a `Recorder` after each update, with the mean return of the last 100 games."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._returns: deque[float] = deque(maxlen=100)

    def process_infos(self, infos: dict[str, Any], done_indices: Any) -> None:
        self._returns.extend(infos["scores"][done_indices.flatten().tolist()])

    def after_print_stats(self, frame: int, epoch_num: int, total_time: float) -> None:
        self._recorder.record(frame, recentReturn=fmean(self._returns) if self._returns else None)


def main() -> None:
    """Train until interrupted."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--records", type=Path, default=Path("/dev/stdout"))
    options = parser.parse_args()
    settings = yaml.safe_load(importlib.resources.files("rl_games").joinpath(PUBLISHED).read_text())
    with contextlib.suppress(KeyboardInterrupt), tempfile.TemporaryDirectory() as folder:
        settings["params"]["config"] |= (SMALL if options.device == "cpu" else {}) | {
            "device": "cuda:0" if options.device == "cuda" else "cpu",
            "torch_compile": options.compile,
            "train_dir": folder,
            "max_epochs": 10**9,
            "save_best_after": 10**9,
            "score_to_win": math.inf,
        }
        runner = Runner(RecordObserver(Recorder(options.records)))
        runner.load(settings)
        runner.run({"train": True})


if __name__ == "__main__":
    main()
