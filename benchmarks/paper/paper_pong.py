"""Make the missing runs of examples/paper.yaml against A2C on Pong: a pilot, and then six seeds of each.

    python benchmarks/paper/paper_pong.py [--rows FILE] [--output FOLDER] [--core 0]

Each run appends a row when it ends, and an interrupted one resumes from its folder. The program needs Linux.
Copies with the same FILE and FOLDER and other cores divide the runs among them.
paper_tables.py prints the verdicts, and benchmarks/results/paper.md has the rules.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from paper_runs import RESULTS, Job, Row, list_missing, run_study, select

ROWS: Final = RESULTS / "pong.jsonl"
GAME, SIMULATORS = "pong", 64
CONTENDERS: Final = ("paper", "a2c")
SEEDS: Final = range(1, 7)
BUDGET_SECONDS: Final = 18 * 3600
RUN_SECONDS: Final = BUDGET_SECONDS / (len(CONTENDERS) * len(SEEDS))
MARGIN: Final = 1.5
"""A counted run may take this many times the pilot's steps to the threshold."""
MIN_THRESHOLD, MAX_THRESHOLD = -18, 18
"""Random play returns about -20, and a return above 18 measures polish more than learning."""
BLIND_LIMIT: Final = 2_500_000
"""No blind run is stopped before these steps. Every convergent run needed fewer, so the stop changes no run's rank."""
PILOT: Final = Job(
    game=GAME,
    contender="paper",
    simulators=SIMULATORS,
    seed=0,
    is_counted=False,
    total_steps=40_000_000,
    max_cpu_seconds=RUN_SECONDS,
)


class Design(NamedTuple):
    """What the pilot fixes."""

    total_steps: int
    threshold: int


def fix_design(rows: Sequence[Row]) -> Design | None:
    """Return the limit and the threshold of the counted runs; None without the pilot's row."""
    for pilot in select(rows, GAME, PILOT.contender, SIMULATORS, [PILOT.seed]):
        total_steps = int(pilot.steps * RUN_SECONDS / pilot.cpu_seconds) // 100_000 * 100_000
        best = max((mean for steps, mean in pilot.curve if steps * MARGIN <= total_steps), default=MIN_THRESHOLD)
        return Design(total_steps, max(MIN_THRESHOLD, min(math.floor(best), MAX_THRESHOLD)))
    return None


def list_due(rows: Sequence[Row]) -> list[Job]:
    """Return the runs that may start, in order; none if all are made, or the budget is spent."""
    if (design := fix_design(rows)) is None:
        return [PILOT]
    if sum(row.spent_seconds for row in rows if row.seed in SEEDS) >= BUDGET_SECONDS:
        return []
    counted = replace(PILOT, is_counted=True, max_cpu_seconds=math.inf, blind_limit=BLIND_LIMIT, **design._asdict())
    jobs = [replace(counted, contender=contender, seed=seed) for seed in SEEDS for contender in CONTENDERS]
    return list_missing(jobs, rows)


if __name__ == "__main__":
    run_study(__doc__, list_due, ROWS)
