"""Compare topologies and mixing rules in simulated gossip of 4 to 1,024 learners, with and without faults.

    python benchmarks/paper/topology_study.py [--small] [--output benchmarks/results/topology]

Simulates every topology, size, condition and mixing rule over several seeds (see `topology_model`), prints a table, and
writes `study.json` and three figures. It uses neither environments nor torch. The same seed gives the same file.
"""

from __future__ import annotations

import argparse
import concurrent.futures
import itertools
import json
import math
import resource
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import topology_figures
from topology_model import SYNCHRONOUS, Conditions, Mixing, Topology, Trajectory, simulate

from gala import topology

SHAPES = (Topology("Ring"), Topology("Exponential"), Topology("OnePeerExponential"), Topology("Complete"))
MIXINGS: tuple[Mixing, ...] = ("average", "push-sum")
ASYNCHRONOUS = Conditions("asynchronous", pace_spread=0.25, jitter=0.1, delay=0.1)
LOSSY = Conditions("lossy", pace_spread=0.25, jitter=0.1, delay=0.1, loss=0.05, repair=2.0)
CHURNING = Conditions(
    "churning", pace_spread=0.25, jitter=0.1, delay=0.1, loss=0.05, repair=2.0, death=0.002, away=20.0
)
CONDITIONS = (SYNCHRONOUS, ASYNCHRONOUS, LOSSY, CHURNING)
CONSENSUS = 0.01
"""Consensus is reached when the radius stays at or below this share of the initial radius."""
STOP_RADIUS = 1e-3
"""A simulation ends when every seed's radius has fallen to this share of the initial radius."""
MAX_EDGES = 150_000
"""Limit on the edges of all seeds in one simulation. Large complete graphs therefore get fewer seeds."""
POINTS = 60
"""Number of points stored of each time series."""


@dataclass(frozen=True, slots=True)
class Row:
    """The summary of one simulation: a row of the table and of `study.json`."""

    topology: str
    learners: int
    conditions: str
    mixing: str
    seeds: int
    consensus: float | None
    """Median time to consensus over the seeds, in updates; None unless every seed reached it."""
    consensus_range: tuple[float, float] | None
    predicted: float | None
    """Synchronous time to consensus by theory: ln(1 / CONSENSUS) / ln(1 / beta), or one period if beta is 0."""
    drift: float
    """Median final drift over the seeds, relative to the initial radius."""
    drift_max: float
    kept: float
    """Largest final drift of the weighted mean of learners and messages, which push-sum conserves."""
    radius: float
    """Median final radius."""
    updates: float
    """Length of the simulation, in updates of an average learner."""
    weights: tuple[float, float]
    lost: int
    deaths: int
    times: list[float]
    course: list[float]
    """Median radius over the seeds, at `times`."""


def predict_rounds(shape: Topology, size: int) -> float:
    """Return the synchronous rounds until consensus, predicted from the spectrum of the mixing matrix."""
    beta = topology.beta(shape, size)
    return float(topology.period(shape, size)) if beta == 0 else math.log(CONSENSUS) / math.log(beta)


def summarise(shape: Topology, size: int, mixing: Mixing, conditions: Conditions, trajectory: Trajectory) -> Row:
    """Reduce a simulation to the values that the table and the figures need."""
    reached = trajectory.time_to(CONSENSUS)
    all_reached = not np.isnan(reached).any()
    picked = np.unique(np.linspace(0, len(trajectory.times) - 1, POINTS).astype(int))
    return Row(
        shape.type,
        size,
        conditions.name,
        mixing,
        trajectory.radius.shape[1],
        float(np.median(reached)) if all_reached else None,
        (float(reached.min()), float(reached.max())) if all_reached else None,
        _round(predict_rounds(shape, size)) if conditions == SYNCHRONOUS else None,
        _round(float(np.median(trajectory.drift[-1]))),
        _round(float(trajectory.drift[-1].max())),
        _round(float(trajectory.kept[-1].max())),
        _round(float(np.median(trajectory.radius[-1]))),
        float(trajectory.times[-1]),
        (_round(trajectory.weights[0]), _round(trajectory.weights[1])),
        trajectory.lost,
        trajectory.deaths,
        [_round(float(t)) for t in trajectory.times[picked]],
        [_round(float(r)) for r in np.median(trajectory.radius[picked], axis=1)],
    )


@dataclass(frozen=True, slots=True)
class Task:
    """The parameters of one simulation."""

    shape: Topology
    size: int
    mixing: Mixing
    conditions: Conditions
    updates: float
    seeds: int

    def run(self) -> Row:
        """Run the simulation. May be called in a subprocess."""
        trajectory = simulate(
            self.shape,
            self.size,
            self.mixing,
            self.conditions,
            updates=self.updates,
            seeds=self.seeds,
            enough=STOP_RADIUS,
        )
        return summarise(self.shape, self.size, self.mixing, self.conditions, trajectory)


def list_tasks(sizes: list[int], updates: float, seeds: int) -> list[Task]:
    """List the simulations of a study."""
    found = []
    for conditions, shape, size in itertools.product(CONDITIONS, SHAPES, sizes):
        edges = size * len(topology.all_out_peers(shape, 0, size))
        several = max(1, min(seeds, MAX_EDGES // edges))
        found += [Task(shape, size, mixing, conditions, updates, several) for mixing in MIXINGS]
    return found


def run_study(work: list[Task], jobs: int) -> Iterator[Row]:
    """Run the simulations, `jobs` at a time, and yield their results in order."""
    if jobs == 1:
        yield from (task.run() for task in work)
        return
    with concurrent.futures.ProcessPoolExecutor(jobs) as pool:
        yield from pool.map(Task.run, work)


def format_header() -> str:
    """Return the table's header line."""
    left = f"{'conditions':13} {'topology':19} {'n':>5} {'mixing':9} {'seeds':>5}"
    return f"{left} {'updates to 1 %':>22} {'drift':>8} {'max':>8} {'kept':>8}"


def format_row(row: Row) -> str:
    """Return the table's line for one simulation."""
    if row.consensus is None or row.consensus_range is None:
        reached = f"not in {row.updates:g} ({row.radius:.2g})"
    else:
        low, high = row.consensus_range
        reached = f"{row.consensus:g} ({low:g} to {high:g})"
    who = f"{row.conditions:13} {row.topology:19} {row.learners:5d} {row.mixing:9} {row.seeds:5d}"
    return f"{who} {reached:>22} {row.drift:8.2g} {row.drift_max:8.2g} {row.kept:8.2g}"


def _round(value: float) -> float:
    return float(f"{value:.4g}")


def main() -> None:
    """Run the study, print the table, and write `study.json` and the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs="+", default=[4, 16, 64, 256, 1024])
    parser.add_argument("--updates", type=float, default=200.0, help="time limit, in updates of an average learner")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=1, help="number of parallel simulations")
    parser.add_argument("--small", action="store_true", help="4 and 16 learners, 60 updates, 2 seeds")
    parser.add_argument("--output", type=Path, default=Path("benchmarks/results/topology"))
    arguments = parser.parse_args()
    if arguments.small:
        arguments.sizes, arguments.updates, arguments.seeds = [4, 16], 60.0, 2
    began = time.monotonic()
    rows = []
    print(format_header())
    for row in run_study(list_tasks(arguments.sizes, arguments.updates, arguments.seeds), arguments.jobs):
        rows.append(row)
        print(format_row(row), flush=True)
    cpu = sum(resource.getrusage(who).ru_utime for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    print(f"{len(rows)} simulations in {time.monotonic() - began:.0f} s ({cpu:.0f} s of CPU)")
    arguments.output.mkdir(parents=True, exist_ok=True)
    document: dict[str, Any] = {
        "conditions": [asdict(conditions) for conditions in CONDITIONS],
        "consensus": CONSENSUS,
        "rows": [asdict(row) for row in rows],
    }
    (arguments.output / "study.json").write_text(json.dumps(document, separators=(",", ":")) + "\n")
    for path in topology_figures.draw(document, arguments.output):
        print(path)


if __name__ == "__main__":
    main()
