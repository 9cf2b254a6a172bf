"""Make the missing runs on MinAtar: raise A2C's simulators until it fails, and then run it against both rings.

    python benchmarks/paper/paper_minatar.py [--rows FILE] [--output FOLDER] [--core 0]

Each run appends a row when it ends, and an interrupted one resumes from its folder. The program needs Linux and
`pip install minatar`. Copies with the same FILE and FOLDER and other cores divide the runs among them.
paper_tables.py prints the verdicts, and benchmarks/results/paper.md has the rules.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Sequence
from typing import Final

from paper_runs import RESULTS, ROOT, Job, Row, list_missing, run_study, select

ROWS: Final = RESULTS / "minatar.jsonl"
GAMES: Final = ("breakout", "space_invaders")
CONTENDERS: Final = ("a2c", "paper", "defaults")
SIZES: Final = (16, 64, 128, 256, 512, 1024, 2048, 4096)
"""The simulators that the search tries in turn."""
SMALL: Final = SIZES[0]
SEARCH_SEEDS: Final = range(101, 106)
SEEDS: Final = range(1, 11)
MIN_FAILURES: Final = 2
"""The runs of the search that must fail at the large size."""
TOTAL_STEPS: Final = 400_000
BUDGET_SECONDS: Final = 8 * 3600


def make_job(game: str, contender: str, simulators: int, seed: int) -> Job:
    """Return the job of one run."""
    return Job(
        game=game,
        contender=contender,
        simulators=simulators,
        seed=seed,
        is_counted=seed in SEEDS,
        total_steps=TOTAL_STEPS,
        fields={
            "environment": {"id": "minatar_breakout:make", "kwargs": {"game": game}},
            "hyperparameters": {"rewardClipping": True},  # as in Atari; otherwise the rewards would be normalised
            "policy": {"normalizeObservations": False},  # pixels / 255, as in Atari
            "evaluation": {"episodes": 100},
        },
    )


def fix_threshold(rows: Sequence[Row], game: str) -> float | None:
    """Return half the median score of the search's runs at the small size; None while one is missing."""
    runs = select(rows, game, "a2c", SMALL, SEARCH_SEEDS)
    return statistics.median(row.score or 0.0 for row in runs) / 2 if len(runs) == len(SEARCH_SEEDS) else None


def list_outcomes(runs: Sequence[Row], threshold: float) -> list[bool]:
    """Return for each run whether it has converged."""
    return [row.score is not None and row.score >= threshold for row in runs]


def fix_large_size(rows: Sequence[Row], game: str) -> int | None:
    """Return the first size above the small one at which enough runs of the search fail; None if there is none yet."""
    if (threshold := fix_threshold(rows, game)) is None:
        return None
    for size in SIZES[1:]:
        outcomes = list_outcomes(select(rows, game, "a2c", size, SEARCH_SEEDS), threshold)
        if len(outcomes) == len(SEARCH_SEEDS) and outcomes.count(False) >= MIN_FAILURES:
            return size
    return None


def list_search(rows: Sequence[Row], game: str) -> list[Job]:
    """Return the search's missing runs at the first size that has any; none if the search has ended."""
    if fix_large_size(rows, game):
        return []
    missing = (list_missing([make_job(game, "a2c", size, seed) for seed in SEARCH_SEEDS], rows) for size in SIZES)
    return next(filter(None, missing), [])


def list_due(rows: Sequence[Row]) -> list[Job]:
    """Return the runs that may start, in order; none if one as long as the longest so far would exceed the budget."""
    spent = [row.spent_seconds for row in rows]
    if sum(spent) + max(spent, default=0) > BUDGET_SECONDS:
        return []
    if search := [job for game in GAMES for job in list_search(rows, game)]:
        return search
    large = {game: size for game in GAMES if (size := fix_large_size(rows, game))}
    # The large size decides the main claim, so it comes first in case the budget ends early. The small rings cost most.
    stages = (True, CONTENDERS), (False, CONTENDERS[:1]), (False, CONTENDERS[1:])
    counted = [
        make_job(game, contender, large[game] if is_large else SMALL, seed)
        for is_large, contenders in stages
        for seed in SEEDS
        for game in large
        for contender in contenders
    ]
    return list_missing(counted, rows)


if __name__ == "__main__":
    sys.path.append(str(ROOT / "benchmarks/simulators"))  # the learners import minatar_breakout from there
    run_study(__doc__, list_due, ROWS)
