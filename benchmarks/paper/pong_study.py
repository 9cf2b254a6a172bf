"""Make the missing runs of pong-study.yaml, seed by seed, until the budget is spent.

    python benchmarks/paper/pong_study.py [--rows FILE] [--output FOLDER] [--cpu-hours 24]

Each run appends a row when it ends, so the study can go on wherever the file is. An interrupted run starts over. It
needs Linux. pong_verdicts.py judges the rows, and benchmarks/results/claims.md has the method.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import yaml
from pong_rows import ROWS, SEARCH_SEED, Row, append_row, read_rows

import gala
from gala.errors import GalaError
from gala.experiment import definition, matrix
from gala.experiment.matrix import PlannedRun
from gala.report.read import Run, get_number, read_run
from gala.report.series import build_mean_return
from gala.studies.analysis.correlation import compute_correlation
from gala.studies.analysis.radius import compute_epsilon_ball
from gala.studies.figures.curves import find_first_crossing

EXPERIMENT: Final = Path(__file__).with_name("pong-study.yaml")
CHECK_SECONDS: Final = 20.0
"""The time between two checks for the threshold, each of which reads all records."""
SCALED_CONTENDER: Final = "paper"
"""Its rates at both sizes follow from one choice."""


def identify(planned: PlannedRun) -> dict[str, Any]:
    """Return the fields of `Row` that name a run."""
    levels = planned.entry.factors
    return {"simulators": levels["totalSimulators"], **{key: levels[key] for key in ("contender", "rate", "seed")}}


def choose_rate(rows: Sequence[Row], contender: str, simulators: int) -> str:
    """Return the rate whose runs in the search missed the threshold least often, and then took the fewest steps.

    Among equals, the higher last return decides.
    """
    tried = [
        row
        for row in rows
        if (row.seed, row.contender) == (SEARCH_SEED, contender)
        and (row.simulators == simulators or contender == SCALED_CONTENDER)
    ]

    def rank(rate: str) -> tuple[float, ...]:
        runs = [row for row in tried if row.rate == rate]
        returns = sum(-math.inf if row.last_return is None else row.last_return for row in runs)
        return sum(not row.has_reached for row in runs), math.prod(row.steps for row in runs), -returns

    return min((row.rate for row in tried), key=rank)


def find_next(runs: Sequence[PlannedRun], rows: Sequence[Row]) -> PlannedRun | None:
    """Return the first run that is due and has no row. `runs` are ordered by seed, so the search comes first."""
    for planned in runs:
        name = identify(planned)
        if any(name.items() <= vars(row).items() for row in rows):
            continue
        if name["seed"] == SEARCH_SEED or name["rate"] == choose_rate(rows, name["contender"], name["simulators"]):
            return planned
    return None


@contextlib.contextmanager
def limit_cores(count: int) -> Iterator[None]:
    """Run on at most `count` cores. With one for each learner, no CPU time is lost to threads that spin."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, sorted(cores)[:count])
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def find_steps(run: Run, threshold: float) -> float:
    """Return the steps at which the training return first reached the threshold; NaN if it has not."""
    return find_first_crossing(build_mean_return(run.learners, "globalSteps"), threshold)


def count_cpu_seconds(run: Run, steps: float) -> float:
    """Return the CPU time that all learners had used at these steps of the run."""
    total = 0.0
    for records in filter(None, (learner.train for learner in run.learners)):
        at, used = ([get_number(record, key) for record in records] for key in ("globalSteps", "cpuSeconds"))
        total += float(np.interp(steps, at, used))
    return round(total, 1)


def measure_diagnostics(run: Run) -> dict[str, float]:
    """Return the fields of `Row` that need diagnostics, as far as the run has them."""
    found = {}
    if correlation := compute_correlation(run):
        found["cosine"] = round(correlation.mean(), 4)
    if run.gossips and (ball := compute_epsilon_ball(run)) and np.isfinite(ball.bound).any():
        found["radius_over_bound"] = round(float(np.nanmax(ball.radius / (ball.bound + ball.rounding))), 4)
    return found


def measure(planned: PlannedRun, threshold: float, output: Path) -> Row:
    """Train until the threshold or the end. A run that fails after its start has not reached it.

    Raises:
        GalaError: the run has not made a step.
    """
    folder, failure, checked = output / planned.name, "", time.monotonic()

    def stop_at_threshold(training: gala.TrainingRun) -> None:
        nonlocal checked
        if time.monotonic() > checked + CHECK_SECONDS:
            checked = time.monotonic()
            if not math.isnan(find_steps(read_run(folder), threshold)):
                training.finish()

    try:
        with limit_cores(planned.entry.learners):
            gala.train(planned.document, output=output, force=True, progress=False, callback=stop_at_threshold)
    except GalaError as error:
        if not folder.exists() or not read_run(folder).global_steps:
            raise
        failure = str(error)
    run = read_run(folder)
    steps, curve = find_steps(run, threshold), build_mean_return(run.learners, "globalSteps")
    has_reached = not math.isnan(steps)
    cpu = Path("/proc/cpuinfo").read_text()
    commit = subprocess.run(
        ["git", "rev-parse", "--short=8", "HEAD"], cwd=EXPERIMENT.parent, capture_output=True, text=True, check=False
    )
    return Row(
        **identify(planned),
        has_reached=has_reached,
        steps=round(steps) if has_reached else planned.entry.total_steps,
        cpu_seconds=count_cpu_seconds(run, steps if has_reached else math.inf),
        last_return=round(float(curve.known.y[-1]), 2) if curve else None,
        spent_seconds=count_cpu_seconds(run, math.inf),
        failure=failure,
        processor=cpu.partition("model name\t: ")[2].partition("\n")[0],
        commit=commit.stdout.strip(),
        **measure_diagnostics(run),  # type: ignore[arg-type]
    )


def main() -> None:
    """Make runs until none is missing or the budget is spent."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--output", type=Path, default=Path("runs/pong-study"))
    parser.add_argument("--cpu-hours", type=float, default=24.0, help="no run starts once the rows have spent this")
    options = parser.parse_args()
    expansion = matrix.expand(definition.parse(yaml.safe_load(EXPERIMENT.read_text())))
    while planned := find_next(expansion.runs, rows := read_rows(options.rows)):
        if (hours := sum(row.spent_seconds for row in rows) / 3600) >= options.cpu_hours:
            break
        print(f"{hours:.1f} CPU hours spent; running {planned.name}", flush=True)
        threshold = expansion.index.thresholds[planned.entry.environment]["return"]
        append_row(options.rows, measure(planned, threshold, options.output))
        for snapshots in (options.output / planned.name).glob("learner-*/diagnostics"):  # up to a gigabyte for a run
            shutil.rmtree(snapshots)


if __name__ == "__main__":
    main()
