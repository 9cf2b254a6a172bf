"""Make the missing runs of pong-study.yaml, seed by seed, until the budget is spent.

    python benchmarks/paper/pong_study.py [--rows FILE] [--output FOLDER] [--cpu-hours 32] [--core 0]

Each run appends a row when it ends, so the study can go on wherever the file is. An interrupted run starts over. The
program needs Linux and uses one core; copies with the same FOLDER and other cores divide the runs among them.
pong_tables.py prints the verdicts, and benchmarks/results/paper.md has the method.
"""

from __future__ import annotations

import argparse
import itertools
import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import yaml
from pong_return import MEASURE
from pong_rows import ROWS, SEARCH_SEED, Row, append_row, read_rows
from run_locks import lock_due_runs

import gala
from gala.errors import GalaError
from gala.experiment import definition, matrix
from gala.experiment.matrix import PlannedRun
from gala.report.metrics import STEPS, Point, combine_learners, select_current
from gala.report.read import Run, get_number, read_run
from gala.studies.analysis.correlation import compute_correlation
from gala.studies.analysis.radius import compute_epsilon_ball

EXPERIMENT: Final = Path(__file__).with_name("pong-study.yaml")
CHECK_SECONDS: Final = 20.0
"""The time between two checks for the threshold, each of which reads all records."""
RATES: Final = 2
SIZES: Final = 2
SCALED_CONTENDER: Final = "paper"
"""Its rates at both sizes follow from one choice."""
FIRST_POINTS: Final = {(contender, 128) for contender in ("a2c", "paper", "a3c", "impala")}
"""They test every claim on learning. Their counted runs come first, since a budget may not cover all points."""


def identify(planned: PlannedRun) -> dict[str, Any]:
    """Return the fields of `Row` that name a run."""
    levels = planned.entry.factors
    return {"simulators": levels["totalSimulators"], **{key: levels[key] for key in ("contender", "rate", "seed")}}


def select_search(rows: Sequence[Row], contender: str, simulators: int) -> list[Row]:
    """Return the rows of the search that decide a contender's rate at one size."""
    return [
        row
        for row in rows
        if (row.seed, row.contender) == (SEARCH_SEED, contender)
        and (row.simulators == simulators or contender == SCALED_CONTENDER)
    ]


def choose_rate(rows: Sequence[Row], contender: str, simulators: int) -> str | None:
    """Return the rate whose runs in the search missed the threshold least often, and then took the fewest steps.

    Among equals, the higher last return decides. None if a run of the search is missing.
    """
    tried = select_search(rows, contender, simulators)
    if len(tried) < RATES * (SIZES if contender == SCALED_CONTENDER else 1):
        return None

    def rank(rate: str) -> tuple[float, ...]:
        runs = [row for row in tried if row.rate == rate]
        returns = sum(-math.inf if row.last_return is None else row.last_return for row in runs)
        return sum(not row.has_reached for row in runs), math.prod(row.steps for row in runs), -returns

    return min((row.rate for row in tried), key=rank)


def has_lost(planned: PlannedRun, steps: float, rows: Sequence[Row]) -> bool:
    """Return whether this is a run of the search that has made more steps than the other rate needed."""
    name = identify(planned)
    if name["seed"] != SEARCH_SEED or name["contender"] == SCALED_CONTENDER:
        return False
    rivals = select_search(rows, name["contender"], name["simulators"])
    return any(row.has_reached and row.steps < steps for row in rivals)


def comes_last(planned: PlannedRun) -> bool:
    """Return whether this run belongs neither to the search nor to `FIRST_POINTS`."""
    name = identify(planned)
    return name["seed"] != SEARCH_SEED and (name["contender"], name["simulators"]) not in FIRST_POINTS


def select_due(runs: Sequence[PlannedRun], rows: Sequence[Row]) -> Iterator[PlannedRun]:
    """Yield the runs that are due and have no row. `runs` are ordered by seed, so the search comes first."""
    for planned in sorted(runs, key=comes_last):
        name = identify(planned)
        if any(name.items() <= vars(row).items() for row in rows):
            continue
        if name["seed"] == SEARCH_SEED or name["rate"] == choose_rate(rows, name["contender"], name["simulators"]):
            yield planned


def read_returns(run: Run) -> list[Point]:
    """Return the mean return of the latest episodes against the steps of the run."""
    points = combine_learners(run.learners, STEPS, f"measures.{MEASURE}", sys.maxsize)
    return [point for point in points if not math.isnan(point.mean)]


def find_steps(run: Run, threshold: float) -> float | None:
    """Return the steps at which the return first reached the threshold; None if it has not."""
    return next((point.x for point in read_returns(run) if point.mean >= threshold), None)


def count_cpu_seconds(run: Run, steps: float) -> float:
    """Return the CPU time that all learners had used at these steps of the run, over all their processes."""
    total = 0.0
    for records in filter(None, (learner.train for learner in run.learners)):
        earlier, summed = 0.0, []
        for _, process in itertools.groupby(records, key=lambda record: record.get("incarnation")):
            summed += [{**record, "cpuSeconds": earlier + get_number(record, "cpuSeconds")} for record in process]
            earlier = summed[-1]["cpuSeconds"]
        at, current = zip(*select_current(summed, STEPS), strict=True)
        total += float(np.interp(steps, at, [record["cpuSeconds"] for record in current]))
    return round(total, 1)


def read_processor() -> str:
    """Return the processor's model name."""
    return Path("/proc/cpuinfo").read_text().partition("model name\t: ")[2].partition("\n")[0]


def read_commit(folder: Path) -> str:
    """Return the commit of the checkout that holds a folder; "" outside of one."""
    command = ["git", "rev-parse", "--short=8", "HEAD"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False).stdout.strip()


def measure_diagnostics(run: Run) -> dict[str, float]:
    """Return the fields of `Row` that need diagnostics, as far as the run has them."""
    found = {}
    if correlation := compute_correlation(run):
        found["cosine"] = round(correlation.mean(), 4)
    if run.gossips and (ball := compute_epsilon_ball(run)) and np.isfinite(ball.bound).any():
        found["radius_over_bound"] = round(float(np.nanmax(ball.radius / (ball.bound + ball.rounding))), 4)
    return found


def measure(planned: PlannedRun, threshold: float, rows: Path, output: Path) -> Row:
    """Train until the threshold or the end. A run that fails after its start has not reached it.

    Raises:
        GalaError: the run has not made a step.
    """
    folder, failure, checked = output / planned.name, "", time.monotonic()

    def stop_when_decided(training: gala.TrainingRun) -> None:
        nonlocal checked
        if time.monotonic() > checked + CHECK_SECONDS:
            checked, run = time.monotonic(), read_run(folder)
            if find_steps(run, threshold) is not None or has_lost(planned, run.global_steps or 0, read_rows(rows)):
                training.finish()

    spec = planned.document["spec"]
    acting_ranks = identify(planned)["simulators"] // spec["environment"]["simulators"]
    callbacks = [{"id": "pong_return:LatestReturn", "kwargs": {"acting_ranks": acting_ranks}}]
    document = {**planned.document, "spec": {**spec, "callbacks": callbacks}}
    try:
        gala.train(document, output=output, force=True, progress=False, callback=stop_when_decided)
    except GalaError as error:
        if not folder.exists() or not read_run(folder).global_steps:
            raise
        failure = str(error)
    run = read_run(folder)
    steps, returns = find_steps(run, threshold), read_returns(run)
    return Row(
        **identify(planned),
        has_reached=steps is not None,
        steps=planned.entry.total_steps if steps is None else round(steps),
        cpu_seconds=count_cpu_seconds(run, math.inf if steps is None else steps),
        last_return=round(returns[-1].mean, 2) if returns else None,
        spent_seconds=count_cpu_seconds(run, math.inf),
        failure=failure,
        processor=read_processor(),
        commit=read_commit(EXPERIMENT.parent),
        **measure_diagnostics(run),  # type: ignore[arg-type]
    )


def main() -> None:
    """Make runs until none is missing or the budget is spent."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--output", type=Path, default=Path("runs/pong-study"))
    parser.add_argument("--cpu-hours", type=float, default=32.0, help="no run starts once the rows have spent this")
    parser.add_argument("--core", type=int, default=min(os.sched_getaffinity(0)))
    options = parser.parse_args()
    # On one core, no CPU time is lost to threads that spin, and other work does not change the learners' timing.
    os.sched_setaffinity(0, [options.core])
    expansion = matrix.expand(definition.parse(yaml.safe_load(EXPERIMENT.read_text())))
    for planned in lock_due_runs(lambda: select_due(expansion.runs, read_rows(options.rows)), options.output):
        if (hours := sum(row.spent_seconds for row in read_rows(options.rows)) / 3600) >= options.cpu_hours:
            break
        print(f"{hours:.1f} CPU hours spent; running {planned.name}", flush=True)
        threshold = expansion.index.thresholds[planned.entry.environment]["return"]
        append_row(options.rows, measure(planned, threshold, options.rows, options.output))
        for snapshots in (options.output / planned.name).glob("learner-*/diagnostics"):  # up to a gigabyte for a run
            shutil.rmtree(snapshots)


if __name__ == "__main__":
    main()
