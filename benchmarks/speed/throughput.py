"""Compare GALA's steps per second with those of Sample Factory, Stable-Baselines3 and rsl_rl, and with the roofline.

    python benchmarks/speed/throughput.py [--workload {pong,cartpole,batched}] [--rounds 20] [--seconds 4]
                                    [--only NAME ...] [--storage URI]

All contenders use all cores. They are all started and frozen first. Each then runs alone for a few
seconds, in a different order each round, so that other load on the machine slows all alike. Quote the ratios. Requires
`pip install -e '.[benchmark]'`, `make sample-factory` and about 1 GB of memory per contender.

pong: 32 simulators and the nature-32 network, with one gradient pass over each step. GALA-A2C and Stable-Baselines3's
A2C use rollouts of 5 steps, and Sample Factory's APPO of 32. The roofline is the rate if only the emulator and the
network's arithmetic took time: 1 / (emulator time + network time). Both times come from bare loops (`bare_loops`), one
process per learner. "In turn" is a bare loop that alternates between the two. With `--storage`, GALA-A2C in float32
also runs with a new folder below that URI as its `spec.storage`; the folder stays there.

cartpole: 32 simulators, and GALA-PPO's defaults: two networks of 64 x 64 units, and 10 epochs in minibatches of 64
over rollouts of 128 steps. Stable-Baselines3 runs as one independent process in place of each learner, so that it too
uses all cores.

batched: one scene of examples/drones.py in each learner, with the sizes of `BATCHED_SETTINGS`, which are usual for a
legged robot. rsl_rl's PPO runs as one independent process in place of each learner.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import secrets
import statistics
import sys
import time
from pathlib import Path
from typing import Any, Final

sys.path.append(str(Path(__file__).parents[1] / "shared"))

from contenders import (
    Contender,
    Prepare,
    Reading,
    check_dependencies,
    prepare_run,
    prepare_sample_factory,
    prepare_script,
    prepare_stable_baselines3,
    run_contender,
)

LEARNERS: Final = 2
WARM_UP_SECONDS: Final = 4.0
MIN_SECONDS: Final = 12.0
"""Minimum time between a contender's first turn and its last."""

RUN: Final = """
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata: {{name: throughput}}
spec:
  environment: {{id: ALE/Pong-v5, simulators: 16}}
  learners: {learners}
  totalSteps: 1000000000
  precision: {precision}
  policy: {{normalizeImages: false}}
  gossip: {{everyUpdates: {every}}}
  hyperparameters: {{rolloutLength: 5}}
  worker: {{gpus: 0}}
  evaluation: {{everySteps: null}}
"""
CARTPOLE_RUN: Final = """
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata: {{name: throughput}}
spec:
  algorithm: GALA-PPO
  environment: {{id: CartPole-v1, simulators: 16}}
  learners: {learners}
  totalSteps: 1000000000
  hyperparameters: {{rollingWindow: {window}}}
  worker: {{gpus: 0}}
  evaluation: {{everySteps: null}}
"""
BATCHED_SETTINGS: Final[dict[str, Any]] = {
    "simulators": 1024,
    "dimensions": 12,
    "hidden": [128, 128, 128],
    "rollout": 24,
    "epochs": 5,
    "minibatches": 4,
}
BATCHED_RUN: Final = """
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata: {{name: throughput}}
spec:
  algorithm: GALA-PPO
  environment: {{id: "drones:Drones", simulators: {simulators}, kwargs: {{dimensions: {dimensions}}}}}
  learners: {learners}
  totalSteps: 1000000000
  hyperparameters:
    {{rolloutLength: {rollout}, epochs: {epochs}, minibatches: {minibatches}, learningRate: 1.0e-3, clipRange: 0.2,
     learningRateSchedule: constant, recomputeAdvantages: false, rollingWindow: {window}}}
  policy: {{hiddenSizes: {hidden}, activation: relu}}
  worker: {{gpus: 0}}
  evaluation: {{everySteps: null}}
"""
NO_GOSSIP: Final = 10_000
STORED: Final = "GALA-A2C float32, storage"


def prepare_gala(precision: str, every: int) -> Prepare:
    """Return a real `gala run` that gossips once in `every` updates."""
    return prepare_run(RUN.format(learners=LEARNERS, precision=precision, every=every), learners=LEARNERS)


def prepare_stored(uri: str) -> Prepare:
    """Return GALA-A2C in float32, with a new folder below `uri` as its storage."""
    storage = json.dumps({"uri": f"{uri.rstrip('/')}/{secrets.token_hex(4)}"})
    spec = RUN.format(learners=LEARNERS, precision="float32", every=1)
    return prepare_run(f"{spec}  storage: {storage}\n", learners=LEARNERS)


def prepare_bare_loop(loop: str, precision: str = "float32") -> Prepare:
    """Return a contender that runs one loop of `bare_loops` in place of each learner."""
    return prepare_script("bare_loops.py", loop, "--precision", precision, copies=LEARNERS)


PONG: Final[dict[str, Prepare]] = {
    **{
        name: prepare
        for precision in ("bfloat16", "float32")
        for name, prepare in (
            (f"GALA-A2C {precision}", prepare_gala(precision, 1)),
            (f"GALA-A2C {precision}, no gossip", prepare_gala(precision, NO_GOSSIP)),
            (f"in turn {precision}", prepare_bare_loop("both", precision)),
            (f"network {precision}", prepare_bare_loop("network", precision)),
            (f"Sample Factory {precision}, serial", prepare_sample_factory("serial", precision)),
            (f"Sample Factory {precision}, asynchronous", prepare_sample_factory("asynchronous", precision)),
        )
    },
    "emulator": prepare_bare_loop("emulator"),
    "Stable-Baselines3 A2C, in one process": prepare_stable_baselines3("dummy"),
    "Stable-Baselines3 A2C, subprocesses": prepare_stable_baselines3("subprocess"),
}
UPDATES: Final = {"": "null", ", whole rollouts": "false"}
"""The end of a contender's name, and its `rollingWindow`."""
CARTPOLE: Final[dict[str, Prepare]] = {
    **{
        f"GALA-PPO{suffix}": prepare_run(CARTPOLE_RUN.format(learners=LEARNERS, window=window), learners=LEARNERS)
        for suffix, window in UPDATES.items()
    },
    "Stable-Baselines3 PPO": prepare_script("stable_baselines3_ppo.py", copies=LEARNERS),
}
BATCHED: Final[dict[str, Prepare]] = {
    **{
        f"GALA-PPO, batched{suffix}": prepare_run(
            BATCHED_RUN.format(learners=LEARNERS, window=window, **BATCHED_SETTINGS),
            learners=LEARNERS,
            example="drones.py",
        )
        for suffix, window in UPDATES.items()
    },
    "rsl_rl PPO": prepare_script("rsl_rl_ppo.py", copies=LEARNERS),
}
WORKLOADS: Final = {"pong": PONG, "cartpole": CARTPOLE, "batched": BATCHED}
CONTENDERS: Final = PONG | CARTPOLE | BATCHED
PEERS: Final = ("Sample Factory", "Stable-Baselines3", "rsl_rl")


class Turns:
    """The intervals in which one contender ran, and its step counts after each."""

    def __init__(self, contender: Contender) -> None:
        self._contender = contender
        self._intervals: list[tuple[float, float]] = []
        self._readings: list[list[Reading]] = []
        self._cpu_seconds: list[float] = []

    def take(self, seconds: float) -> None:
        """Run the contender for `seconds`, then freeze it."""
        began = time.time()
        self._contender.thaw()
        time.sleep(seconds)
        self._contender.freeze()
        self._intervals.append((began, time.time()))
        self._readings.append(self._contender.wait_for_readings())
        self._cpu_seconds.append(self._contender.count_cpu_seconds())

    def rates(self) -> list[float]:
        """Return the steps per second of running time between consecutive turns, summed over the learners."""
        pairs = zip(self._readings, self._readings[1:], strict=False)
        rates = [
            self._rate(before, after)
            for before, after in pairs
            if all(map(Reading.__ne__, before, after, strict=False))
        ]
        return rates or [self.rate()]

    def rate(self) -> float:
        """Return the steps per second of running time from the first turn to the last."""
        return self._rate(self._readings[0], self._readings[-1])

    def cpu_seconds_per_step(self) -> float:
        """Return the CPU time of all processes per step, which other load on the machine changes less than `rate`."""
        running = self._running_time(self._intervals[-1][1]) - self._running_time(self._intervals[0][1])
        return (self._cpu_seconds[-1] - self._cpu_seconds[0]) / (running * self.rate())

    def _rate(self, before: list[Reading], after: list[Reading]) -> float:
        return sum(
            (b.steps - a.steps) / (self._running_time(b.at) - self._running_time(a.at))
            for a, b in zip(before, after, strict=True)
        )

    def _running_time(self, until: float) -> float:
        return sum(max(0.0, min(end, until) - begin) for begin, end in self._intervals)


def compare(contenders: dict[str, Prepare], rounds: int, seconds: float) -> dict[str, Turns]:
    """Start all contenders, and run them in turns."""
    with contextlib.ExitStack() as stack:
        names, turns = list(contenders), {}
        for name in names:
            print(f"starting {name}", flush=True)
            contender = stack.enter_context(run_contender(contenders[name]))
            time.sleep(WARM_UP_SECONDS)
            contender.freeze()
            turns[name] = Turns(contender)
        for number in range(rounds):
            for name in random.Random(number).sample(names, len(names)):
                turns[name].take(seconds)
            print(f"round {number + 1} of {rounds}", flush=True)
        return turns


def print_results(turns: dict[str, Turns]) -> None:
    """Print one row per contender, then GALA's ratios to the others."""
    rates = {name: each.rate() for name, each in turns.items()}
    print(f"\n{'steps/s':<40}{'all':>9}{'lowest':>9}{'median':>9}{'highest':>9}{'CPU us/step':>13}")
    for name, each in turns.items():
        round_rates = each.rates()
        spread = min(round_rates), statistics.median(round_rates), max(round_rates)
        columns = "".join(f"{rate:>9,.0f}" for rate in (rates[name], *spread))
        print(f"{name:<40}{columns}{1e6 * each.cpu_seconds_per_step():>13,.1f}")
    peers = {
        f"{peer} (its fastest)": max((rate for name, rate in rates.items() if name.startswith(peer)), default=None)
        for peer in PEERS
    }
    print()
    for name in ("GALA-PPO", "GALA-PPO, batched"):
        _print_ratios(name, rates, peers | {"itself with whole rollouts": rates.get(f"{name}, whole rollouts")})
    _print_ratios(STORED, rates, {"itself without storage": rates.get("GALA-A2C float32")})
    for precision in ("bfloat16", "float32"):
        emulator, network = rates.get("emulator"), rates.get(f"network {precision}")
        others = {
            "itself without gossip": rates.get(f"GALA-A2C {precision}, no gossip"),
            "emulator and network in turn": rates.get(f"in turn {precision}"),
            "the roofline": 1 / (1 / emulator + 1 / network) if emulator and network else None,
        }
        _print_ratios(f"GALA-A2C {precision}", rates, peers | others)


def _print_ratios(name: str, rates: dict[str, float], others: dict[str, float | None]) -> None:
    for label, other in others.items():
        if name in rates and other:
            print(f"{name}: {rates[name] / other:.2f} x {label}")


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--workload", choices=list(WORKLOADS), default="pong")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=4.0, help="running time per contender and round")
    parser.add_argument("--only", nargs="*", choices=list(CONTENDERS), metavar="NAME")
    parser.add_argument("--storage", metavar="URI", help="also run Pong with this object storage")
    options = parser.parse_args()
    workload = WORKLOADS[options.workload]
    options.only = options.only or list(workload)
    if foreign := [name for name in options.only if name not in workload]:
        parser.error(f"--only {foreign[0]!r} is not of the workload {options.workload}; choose from {list(workload)}")
    contenders = {name: workload[name] for name in options.only}
    if options.storage:
        contenders[STORED] = prepare_stored(options.storage)
    watched = (options.rounds - 1) * options.seconds * len(contenders)
    if options.seconds <= 0 or watched < MIN_SECONDS:
        parser.error(
            f"{options.rounds} rounds of {options.seconds:g} s are too short: the first and the last must be at least "
            f"{MIN_SECONDS:g} s apart, because learners write a record every 5 s; they are {watched:g} s apart. "
            "Raise --rounds or --seconds"
        )
    if reason := check_dependencies(options.only):
        parser.error(reason)
    try:
        print_results(compare(contenders, options.rounds, options.seconds))
    except KeyboardInterrupt:
        raise SystemExit(130) from None


if __name__ == "__main__":
    main()
