"""Compare sparse and dense convolution on each Atari game.

    python benchmarks/atari/background.py [--precision float32] [--seconds 20] [--games Pong Breakout ...]

Runs one bare learner loop (`bare_loops`) per core. Each alternates between dense and sparse convolution, so that other
load on the machine slows both alike. Prints the median milliseconds per update, and the share of the second layer's
positions that change, by which learners choose between the two (`gala_worker.backends.cpu.cache.background`).
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final
from unittest import mock

import torch

from gala_worker.backends.cpu.cache import background
from gala_worker.model.networks.network import to_patches

sys.path.append(str(Path(__file__).parents[1] / "speed"))

import bare_loops

GAMES: Final = ("Pong", "Breakout", "Qbert", "Seaquest", "SpaceInvaders", "BeamRider")
THRESHOLDS: Final = {"dense": 0.0, "sparse": 2.0}
"""The values of `MAX_CHANGED_SHARE` that force each mode."""
TURN_UPDATES, WARM_UPDATES = 12, 2
"""The updates per turn, and how many of them are discarded as warm-up."""


def take_turns(game: str, precision: str, seconds: float) -> dict[str, float]:
    """Return one learner's milliseconds per update in each mode, and the share of changed positions."""
    # Allow sparse convolution even on processors where it is slower.
    mock.patch("gala_worker.backends.cpu.cache.convolution.supports_sparse", return_value=True).start()
    emulator, network = bare_loops.BareEmulator(game), bare_loops.BareNetwork(precision)
    for _ in range(bare_loops.WARM_UP_STEPS):
        emulator.step()
    times: dict[str, list[float]] = {name: [] for name in THRESHOLDS}
    shares: list[float] = []
    background_model = background.Background(torch.zeros(21, 21, 64, dtype=torch.uint8), 1)
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        for name, limit in THRESHOLDS.items():
            with mock.patch.object(background, "MAX_CHANGED_SHARE", limit):
                for update in range(TURN_UPDATES):
                    started = time.perf_counter()
                    network.update(emulator.step)
                    if update >= WARM_UPDATES:
                        times[name].append(1e3 * (time.perf_counter() - started))
        before, pixels = (to_patches(torch.from_numpy(emulator.step())) for _ in range(2))
        background_model.update(pixels)
        shares.append(background_model.changed_share(pixels, before, bare_loops.ROLLOUT + 1))
    return {name: statistics.median(values) for name, values in (*times.items(), ("share", shares))}


def run_on_all_cores(game: str, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Run `take_turns` in one process per core, and return the results."""
    command = [sys.executable, __file__, "--precision", options.precision, "--seconds", str(options.seconds)]
    processes = [subprocess.Popen([*command, "--one", game], stdout=subprocess.PIPE) for _ in os.sched_getaffinity(0)]
    return [json.loads(process.communicate()[0]) for process in processes]


def main() -> None:
    """Run the benchmark and print its table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--precision", default="float32", choices=["float32", "bfloat16"])
    parser.add_argument("--seconds", type=float, default=20.0, help="measurement time per game")
    parser.add_argument("--games", nargs="+", default=GAMES, choices=GAMES, metavar="GAME")
    parser.add_argument("--one", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.seconds <= 0:
        parser.error(f"--seconds must be more than 0; it is {options.seconds:g}")
    if options.one:
        print(json.dumps(take_turns(options.one, options.precision, options.seconds)))
        return
    print(f"{options.precision:<16}{'changed':>8}{'dense':>10}{'sparse':>10}")
    for game in options.games:
        found = run_on_all_cores(game, options)
        share, dense, sparse = (statistics.mean(learner[key] for learner in found) for key in ("share", *THRESHOLDS))
        print(f"{game:<16}{share:>8.2f}{dense:>7.1f} ms{sparse:>7.1f} ms{sparse / dense - 1:>+8.0%}", flush=True)


if __name__ == "__main__":
    main()
