"""What paper_pong.py and paper_minatar.py share: a run of examples/paper.yaml, its row, and the loop over the runs."""

from __future__ import annotations

import argparse
import json
import math
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

import yaml
from pong_blindness import find_blind_steps
from pong_study import CHECK_SECONDS, count_cpu_seconds, find_steps, read_commit, read_processor, read_returns
from run_locks import lock_due_runs

import gala
from gala.errors import GalaError
from gala.report.read import Run, get_number, read_run

ROOT: Final = Path(__file__).parents[2]
RESULTS: Final = ROOT / "benchmarks/results/paper"
LEARNERS: Final = 4
BASE_RATE, BASE_SIMULATORS = 7e-4, 16
CURVE_STEPS: Final = 50_000
"""The distance between two points of a row's curve, and between two checkpoints."""


@dataclass(frozen=True, kw_only=True)
class Job:
    """A run that is to be made."""

    game: str
    contender: str
    """`a2c`, `paper` (the paper's rule) or `defaults` (GALA's)."""
    simulators: int
    """Of all learners together."""
    seed: int
    is_counted: bool
    """False for the pilot and the search, which no verdict uses."""
    total_steps: int
    threshold: float | None = None
    """The training return at which the run ends early."""
    max_cpu_seconds: float = math.inf
    """The learners' CPU time at which it ends early."""
    blind_limit: float = math.inf
    """The steps from which it ends early if its network is blind. Only for Pong; see pong_blindness.py."""
    fields: dict[str, dict[str, Any]] = field(default_factory=dict)
    """By section of the spec, the fields that replace those of examples/paper.yaml."""

    @property
    def name(self) -> str:
        """The name of the run's folder."""
        return f"{self.game}-{self.contender}-{self.simulators}-{self.seed}".replace("_", "-")


@dataclass(frozen=True, kw_only=True)
class Row:
    """One run that has ended."""

    game: str
    contender: str
    simulators: int
    seed: int
    threshold: float | None = None
    has_reached: bool = False
    steps: int
    """The steps to the threshold, or else to the end."""
    cpu_seconds: float
    """The CPU time of all learners up to `steps`."""
    spent_seconds: float
    """The CPU time that counts against the budget: up to the end, with the launcher and the final evaluation."""
    blind_steps: int | None = None
    """If the run was stopped because its network is blind: the steps since which it has been."""
    score: float | None = None
    """The final model's mean return with sampled actions; None if the run has failed."""
    mixes_per_update: float | None = None
    """With gossip: the share of the updates after which a learner mixed."""
    catch_ups: int = 0
    """How often a learner that was far behind took a neighbour's state."""
    resumes: int = 0
    failure: str = ""
    processor: str = ""
    commit: str = ""
    """That of GALA's source."""
    study_commit: str = ""
    """That of these programs."""
    curve: Sequence[tuple[int, float]] = ()
    """(steps, the mean return of the latest training episodes)."""


def read_rows(path: Path) -> list[Row]:
    """Return the rows of a file, which may not exist yet."""
    return [Row(**json.loads(line)) for line in path.read_text().splitlines()] if path.exists() else []


def append_row(path: Path, row: Row) -> None:
    """Add a row to a file, creating it if needed."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        print(json.dumps(asdict(row)), file=file)


def select(rows: Sequence[Row], game: str, contender: str, simulators: int, seeds: Sequence[int]) -> list[Row]:
    """Return the rows of one point that have one of these seeds."""
    point = game, contender, simulators
    return [row for row in rows if (row.game, row.contender, row.simulators) == point and row.seed in seeds]


def list_missing(jobs: Sequence[Job], rows: Sequence[Row]) -> list[Job]:
    """Return the jobs that have no row."""
    return [job for job in jobs if not select(rows, job.game, job.contender, job.simulators, [job.seed])]


def build_spec(job: Job) -> dict[str, Any]:
    """Return the spec of examples/paper.yaml for a job's contender and size."""
    spec: dict[str, Any] = yaml.safe_load((ROOT / "examples/paper.yaml").read_text())["spec"]
    learners = 1 if job.contender == "a2c" else LEARNERS
    if job.contender == "paper":
        # The reference never bypasses a silent learner, nor replaces parameters that are far behind. Both limits grow
        # with this timeout.
        spec["gossip"]["peerTimeoutSeconds"] = 3600
    else:
        del spec["gossip"], spec["topology"]
    spec |= {
        "algorithm": "A2C" if job.contender == "a2c" else "GALA-A2C",
        "learners": learners,
        "seed": job.seed,
        "totalSteps": job.total_steps,
        "checkpoint": {"everySteps": CURVE_STEPS},
        "evaluation": {"everySteps": 0, "episodes": 1},
        "callbacks": [{"id": "pong_return:LatestReturn", "kwargs": {"acting_ranks": learners}}],
    }
    if math.isfinite(job.blind_limit):
        spec["callbacks"].append({"id": "pong_blindness:SeenFrames"})
    spec["environment"]["simulators"] = job.simulators // learners
    spec["hyperparameters"]["learningRate"] = BASE_RATE * math.sqrt(job.simulators / BASE_SIMULATORS)
    return spec | {section: spec.get(section, {}) | fields for section, fields in job.fields.items()}


def find_crossing(job: Job, run: Run) -> float | None:
    """Return the steps at which the run reached the job's threshold; None if it has not, or there is none."""
    return None if job.threshold is None else find_steps(run, job.threshold)


def is_decided(job: Job, run: Run) -> bool:
    """Return whether the run may end before the job's `total_steps`."""
    return (
        find_crossing(job, run) is not None
        or ((run.global_steps or 0) >= job.blind_limit and find_blind_steps(run) is not None)
        or count_cpu_seconds(run, math.inf) >= job.max_cpu_seconds
    )


def sample_curve(run: Run) -> list[tuple[int, float]]:
    """Return the last measured return in each stretch of `CURVE_STEPS` steps."""
    last = {math.ceil(point.x / CURVE_STEPS): point for point in read_returns(run)}
    return [(round(point.x), round(point.mean, 2)) for point in last.values()]


def measure_mixing(run: Run) -> float | None:
    """Return the share of the updates after which a learner mixed; None without gossip."""
    ends = {(each.rank, record.get("incarnation")): record for each in run.learners for record in each.train}
    mixes, skips = (sum(get_number(end, "gossip", key) for end in ends.values()) for key in ("mixes", "skips"))
    return round(mixes / (mixes + skips), 3) if run.gossips and mixes + skips else None


def measure(job: Job, output: Path) -> Row:
    """Make a run, or resume it from its folder in `output`, and return its row.

    Raises:
        GalaError: the run could not start, or failed before its first step.
    """
    folder, failure, checked = output / job.name, "", time.monotonic()

    def stop_when_decided(training: gala.TrainingRun) -> None:
        nonlocal checked
        if time.monotonic() > checked + CHECK_SECONDS:
            checked, run = time.monotonic(), read_run(folder)
            if is_decided(job, run):
                training.finish()

    earlier = count_cpu_seconds(read_run(folder), math.inf) if folder.exists() else 0.0
    began = sum(os.times()[:4])
    try:
        if not folder.exists() or gala.TrainingRun(folder).state != "finished":
            gala.train(build_spec(job), name=job.name, output=output, progress=False, callback=stop_when_decided)
    except GalaError as error:
        if not folder.exists() or gala.TrainingRun(folder).state != "failed" or not read_run(folder).global_steps:
            raise
        failure = str(error)
    run = read_run(folder)
    crossing, score = find_crossing(job, run), get_number(run.card, "evaluation", "sampled", "meanReturn")
    return Row(
        game=job.game,
        contender=job.contender,
        simulators=job.simulators,
        seed=job.seed,
        threshold=job.threshold,
        has_reached=crossing is not None,
        steps=run.global_steps if crossing is None else round(crossing),
        cpu_seconds=count_cpu_seconds(run, math.inf if crossing is None else crossing),
        spent_seconds=round(max(earlier + sum(os.times()[:4]) - began, count_cpu_seconds(run, math.inf)), 1),
        blind_steps=find_blind_steps(run),
        score=None if math.isnan(score) else round(score, 2),
        mixes_per_update=measure_mixing(run),
        catch_ups=sum(event.get("event") == "caught-up" for each in run.learners for event in each.events),
        resumes=max(len(each.incarnations) for each in run.learners) - 1,
        failure=failure,
        processor=read_processor(),
        commit=read_commit(Path(gala.__file__).parent),
        study_commit=read_commit(ROOT),
        curve=sample_curve(run),
    )


def make_missing_runs(list_due: Callable[[Sequence[Row]], list[Job]], rows: Path, output: Path) -> None:
    """Make the runs that are due, given the rows so far. Stop between a pilot or search and the rest."""
    has_prepared = False
    for job in lock_due_runs(lambda: list_due(read_rows(rows)), output):
        if job.is_counted and has_prepared:
            print("The rows now fix the threshold. Run paper_tables.py --write, commit, and start this program again.")
            return
        has_prepared = not job.is_counted
        print(f"running {job.name}", flush=True)
        append_row(rows, measure(job, output))
    print("No run is due that another copy is not making; paper_tables.py prints the results.")


def run_study(description: str, list_due: Callable[[Sequence[Row]], list[Job]], rows: Path) -> None:
    """Read the command line, and make a study's missing runs on one core."""
    parser = argparse.ArgumentParser(description=description.splitlines()[0])
    parser.add_argument("--rows", type=Path, default=rows)
    parser.add_argument("--output", type=Path, default=Path("runs/paper-study"))
    parser.add_argument("--core", type=int, default=min(os.sched_getaffinity(0)))
    options = parser.parse_args()
    os.sched_setaffinity(0, [options.core])
    make_missing_runs(list_due, options.rows, options.output)
