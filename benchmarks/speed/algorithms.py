"""Compare the steps per second of GALA-A2C, A2C, A3C and IMPALA, with and without a straggler.

    python benchmarks/speed/algorithms.py [--rounds 3] [--seconds 20] [--only NAME ...] [--output results.json]

All contenders run Pong with 32 simulators in total and the nature-32 network, on all cores. GALA-A2C and A2C use two
workers of 16 simulators. A3C and IMPALA add rank 0, which has no simulators. Stable-Baselines3's A2C is the reference.
Rollouts have each algorithm's published length: 5 steps, or 20 for IMPALA. The contenders run one after another, in a
different order each round, so that other load on the machine slows all alike. Quote the ratios of the medians.

The straggler is a worker that is stopped (SIGSTOP) for half of every 20 ms, as if its CPU were half as fast. It is the
last rank, which has simulators in every algorithm. The share of the time that it was actually stopped is measured and
printed. Requires `pip install -e '.[benchmark]'`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import platform
import random
import signal
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1] / "shared"))

from contenders import Contender, Prepare, check_dependencies, prepare_run, prepare_stable_baselines3, run_contender

WORKERS = 2
PERIOD_SECONDS = 0.02
WARM_UP_SECONDS = 5.0
SLOWED = ", one worker slowed 2x"
BASELINES = ("A2C", "A3C", "IMPALA")

RUN = """
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata: {{name: throughput}}
spec:
  algorithm: {algorithm}
  environment: {{id: {environment}, simulators: {simulators}}}
  learners: {learners}
  totalSteps: 1000000000
  precision: {precision}
  policy: {{normalizeImages: false}}
  worker: {{gpus: 0}}
  evaluation: {{everySteps: null}}
"""


@dataclass(frozen=True)
class Workload:
    """The workload and the duration of one measurement."""

    environment: str
    simulators: int
    precision: str
    seconds: float


@dataclass
class Result:
    """One contender's measurements, one per round."""

    steps_per_second: list[float] = field(default_factory=list)
    stopped_share: list[float] = field(default_factory=list)
    """Share of the time that the straggler was stopped."""

    @property
    def median(self) -> float:
        """Median steps per second."""
        return statistics.median(self.steps_per_second)


Measure = Callable[[Workload, Result], None]


def benchmark_gala(algorithm: str, *, server: bool = False, slowed: bool = False) -> Measure:
    """Return a measurement of a real `gala run`. With `server`, rank 0 is an extra worker without simulators."""

    def measure(workload: Workload, result: Result) -> None:
        learners = WORKERS + server
        spec = RUN.format(
            algorithm=algorithm,
            environment=workload.environment,
            simulators=workload.simulators // WORKERS,
            learners=learners,
            precision=workload.precision,
        )
        with run_contender(prepare_run(spec, learners=learners)) as contender:
            if not slowed:
                result.steps_per_second.append(measure_rate(contender, workload.seconds))
                return
            with Straggler(find_worker_pid(contender.folder / "throughput", learners - 1)) as straggler:
                result.steps_per_second.append(measure_rate(contender, workload.seconds))
            result.stopped_share.append(straggler.stopped_share)

    return measure


def benchmark_external(prepare: Prepare) -> Measure:
    """Return a measurement of an external program, whose workload does not depend on `workload`."""

    def measure(workload: Workload, result: Result) -> None:
        with run_contender(prepare) as contender:
            result.steps_per_second.append(measure_rate(contender, workload.seconds))

    return measure


def measure_rate(contender: Contender, seconds: float) -> float:
    """Return the steps per second of all learners, measured after a warm-up for at least `seconds`."""
    time.sleep(WARM_UP_SECONDS)
    before = contender.wait_for_readings(contender.wait_for_readings())
    time.sleep(seconds)
    after = contender.wait_for_readings(contender.wait_for_readings())
    return sum((b.steps - a.steps) / (b.at - a.at) for a, b in zip(before, after, strict=True))


def find_worker_pid(directory: Path, rank: int) -> int:
    """Return the process ID of the worker with this rank in the run that writes to `directory`."""
    return int(json.loads((directory / "run.json").read_text())["workerPids"][rank])


class Straggler:
    """Context manager that stops a process for half of every period."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.stopped_share = 0.0

    def __enter__(self) -> Straggler:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end.set()
        self._thread.join()

    def _run(self) -> None:
        began, stopped = time.perf_counter(), 0.0
        try:
            while not self._end.is_set():
                os.kill(self._pid, signal.SIGSTOP)
                since = time.perf_counter()
                time.sleep(PERIOD_SECONDS / 2)
                os.kill(self._pid, signal.SIGCONT)
                stopped += time.perf_counter() - since
                # Compensate for oversleeping on a busy machine, so that the share stays one half.
                time.sleep(max(0.0, 2 * stopped - (time.perf_counter() - began)))
        except ProcessLookupError:
            pass  # the worker has exited; the contender reports the run's exit code
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGCONT)
            self.stopped_share = stopped / (time.perf_counter() - began)


CONTENDERS: dict[str, Measure] = {
    "GALA-A2C": benchmark_gala("GALA-A2C"),
    "A2C": benchmark_gala("A2C"),
    "A3C": benchmark_gala("A3C", server=True),
    "IMPALA": benchmark_gala("IMPALA", server=True),
    f"GALA-A2C{SLOWED}": benchmark_gala("GALA-A2C", slowed=True),
    f"A2C{SLOWED}": benchmark_gala("A2C", slowed=True),
    f"A3C{SLOWED}": benchmark_gala("A3C", server=True, slowed=True),
    f"IMPALA{SLOWED}": benchmark_gala("IMPALA", server=True, slowed=True),
    "Stable-Baselines3 A2C, in one process": benchmark_external(prepare_stable_baselines3("dummy")),
    "Stable-Baselines3 A2C, subprocesses": benchmark_external(prepare_stable_baselines3("subprocess")),
}


def compare(names: list[str], rounds: int, workload: Workload) -> dict[str, Result]:
    """Measure each contender once per round, and print each rate as it is measured."""
    results = {name: Result() for name in names}
    for number in range(rounds):
        for name in random.Random(number).sample(names, len(names)):
            CONTENDERS[name](workload, results[name])
            rate = results[name].steps_per_second[-1]
            print(f"round {number + 1} of {rounds}: {name}: {rate:,.0f} steps/s", flush=True)
    return results


def compute_ratios(results: dict[str, Result]) -> dict[str, float]:
    """Return the ratios of median rates that the measured contenders allow."""
    medians = {name: result.median for name, result in results.items()}
    found = {}
    gala_rate, slowed = medians.get("GALA-A2C"), medians.get(f"GALA-A2C{SLOWED}")
    baselines: dict[str, float] = {name: medians[name] for name in BASELINES if name in medians}
    reference_rates = [rate for name, rate in medians.items() if name.startswith("Stable")]
    if gala_rate:
        for name, rate in baselines.items():
            found[f"GALA-A2C / {name}"] = gala_rate / rate
        if baselines:
            found["GALA-A2C / the best of these"] = gala_rate / max(baselines.values())
        if reference_rates:
            found["GALA-A2C / Stable-Baselines3 A2C (the faster one)"] = gala_rate / max(reference_rates)
    for name in BASELINES:
        if slowed and f"{name}{SLOWED}" in medians:
            found[f"GALA-A2C / {name}, both with one worker slowed 2x"] = slowed / medians[f"{name}{SLOWED}"]
    for name in ("GALA-A2C", *baselines):
        if name in medians and f"{name}{SLOWED}" in medians:
            found[f"{name} with one worker slowed 2x / without"] = medians[f"{name}{SLOWED}"] / medians[name]
    return found


def print_results(results: dict[str, Result]) -> None:
    """Print the table of rates and the ratios."""
    print(f"\n{'steps/s':<42}{'median':>9}{'min':>9}{'max':>9}{'stopped':>9}")
    for name, result in results.items():
        rates = result.steps_per_second
        share = f"{statistics.mean(result.stopped_share):.0%}" if result.stopped_share else ""
        print(f"{name:<42}{result.median:>9,.0f}{min(rates):>9,.0f}{max(rates):>9,.0f}{share:>9}")
    print()
    for label, ratio in compute_ratios(results).items():
        print(f"{ratio:.2f} = {label}")


def to_document(results: dict[str, Result], workload: Workload) -> dict[str, Any]:
    """Return the measurements, the workload and the machine as a JSON document."""
    return {
        "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "cores": len(os.sched_getaffinity(0)),
        "processor": next(_read_cpu_models(), platform.processor()),
        "environment": workload.environment,
        "simulators": workload.simulators,
        "precision": workload.precision,
        "seconds": workload.seconds,
        "results": {
            name: {"decisionsPerSecond": result.steps_per_second, "stoppedShare": result.stopped_share}
            for name, result in results.items()
        },
        "ratios": compute_ratios(results),
    }


def _read_cpu_models() -> Iterator[str]:
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                yield line.partition(":")[2].strip()


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0, help="measuring time per contender and round")
    parser.add_argument("--only", nargs="*", default=list(CONTENDERS), choices=list(CONTENDERS), metavar="NAME")
    parser.add_argument("--environment", default="ALE/Pong-v5", help="environment ID; Stable-Baselines3 ignores it")
    parser.add_argument("--simulators", type=int, default=32, help="total over all workers")
    parser.add_argument("--precision", default="auto", choices=["auto", "float32", "bfloat16"])
    parser.add_argument("--output", type=Path, help="JSON file for the results")
    options = parser.parse_args()
    if reason := check_dependencies(options.only):
        parser.error(reason)
    workload = Workload(options.environment, options.simulators, options.precision, options.seconds)
    results = compare(options.only, options.rounds, workload)
    print_results(results)
    if options.output:
        options.output.write_text(json.dumps(to_document(results, workload), indent=2) + "\n")


if __name__ == "__main__":
    main()
