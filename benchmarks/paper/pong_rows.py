"""The results of pong_study.py: one line of JSON for each run."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

ROWS: Final = Path(__file__).parents[1] / "results/claims/runs.jsonl"
SEARCH_SEED: Final = 0
"""The seed with which the learning rates are chosen. No verdict uses its runs."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """One run."""

    contender: str
    simulators: int
    rate: str
    seed: int
    has_reached: bool
    steps: int
    """The steps to the threshold; if the run has not reached it, `totalSteps`."""
    cpu_seconds: float
    """The CPU time of all learners up to the threshold, or to the end."""
    last_return: float | None
    spent_seconds: float
    """The CPU time of all learners up to the end, which counts against the budget."""
    cosine: float | None = None
    """With diagnostics: the mean cosine of two learners' gradients."""
    radius_over_bound: float | None = None
    """With diagnostics and gossip: the largest ratio of the epsilon-ball's radius to its bound."""
    failure: str = ""
    processor: str = ""
    commit: str = ""


def read_rows(path: Path) -> list[Row]:
    """Return the rows of a file, which may not exist yet."""
    return [Row(**json.loads(line)) for line in path.read_text().splitlines()] if path.exists() else []


def append_row(path: Path, row: Row) -> None:
    """Add a row to a file, creating it if needed."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        print(json.dumps(asdict(row)), file=file)
