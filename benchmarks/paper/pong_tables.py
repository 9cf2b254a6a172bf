"""Print the results of the study on Pong and the verdicts on the paper's claims, from the committed rows.

    python benchmarks/paper/pong_tables.py [--write]

`--write` also replaces the tables in docs/results.md and benchmarks/results/paper.md.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from pong_rows import ROWS, SEARCH_SEED, Row, read_rows
from pong_verdicts import MIN_RUNS, RINGS, Verdict, judge_runs, judge_speeds, share_processor

ROOT: Final = Path(__file__).parents[2]
SPEEDS: Final = ROWS.with_name("speeds.json")
CONTENDERS: Final = {"a2c": "A2C", **RINGS, "a3c": "A3C", "impala": "IMPALA"}
TABLE: Final = re.compile(r"(?<=<!-- pong_tables.py -->\n\n)\|.*(\n\n?\|.*)*")


def format_table(head: Sequence[str], body: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table."""
    return "\n".join(f"| {' | '.join(line)} |" for line in (head, ["---"] * len(head), *body))


def format_word(verdict: Verdict) -> str:
    """Return a verdict's word, and its number of runs if they are too few."""
    if verdict.runs < MIN_RUNS:
        return f"{verdict.word} ({verdict.runs} of {MIN_RUNS} runs)"
    return verdict.word if verdict.word in ("undecided", "exploratory") else f"**{verdict.word}**"


def format_estimate(verdict: Verdict) -> str:
    """Return a verdict's word with its interval, and its estimate if there is one."""
    if math.isnan(verdict.estimate.low):
        return format_word(verdict)
    value, low, high = (f"{each:.2f}" if math.isfinite(each) else "any" for each in verdict.estimate)
    figures = f"{low} to {high}" if math.isnan(verdict.estimate.value) else f"{value} ({low} to {high})"
    return f"{format_word(verdict)}: {figures}"


def format_verdicts(verdicts: Sequence[Verdict], format_cell: Callable[[Verdict], str] = format_estimate) -> str:
    """Return a table with a line for each claim and a column for each ring that has verdicts."""
    cells = {(verdict.claim, verdict.ring): format_cell(verdict) for verdict in verdicts}
    claims = dict.fromkeys(claim for claim, _ in cells)
    rings = [ring for ring in RINGS if any(verdict.ring == ring for verdict in verdicts)]
    body = [[claim, *(cells.get((claim, ring), "") for ring in rings)] for claim in claims]
    return format_table(["GALA-A2C", *(f"with {RINGS[ring]}" for ring in rings)], body)


def format_median(runs: Sequence[Any], field: str, unit: float) -> str:
    """Return the median cost of runs and its range, in which a run that has not converged is the highest."""
    costs = sorted(getattr(row, field) / unit if row.has_reached else math.inf for row in runs)
    median, low, high = (
        f"{each:,.0f}" if math.isfinite(each) else "unknown" for each in (statistics.median(costs), costs[0], costs[-1])
    )
    return f"{median} ({low} to {high})"


def format_points(rows: Sequence[Row]) -> str:
    """Return a table with a line for each contender and size that has runs beside the search."""
    counted, body = [row for row in rows if row.seed != SEARCH_SEED], []
    for simulators in sorted({row.simulators for row in counted}):
        for contender, name in CONTENDERS.items():
            if runs := [row for row in counted if (row.contender, row.simulators) == (contender, simulators)]:
                share = f"{sum(row.has_reached for row in runs)} of {len(runs)}"
                is_comparable = share_processor([*runs, *(row for row in counted if row.contender == "a2c")])
                minutes = format_median(runs, "cpu_seconds", 60) if is_comparable else "another processor"
                body.append([str(simulators), name, runs[0].rate, share, format_median(runs, "steps", 1000), minutes])
    return format_table(["simulators", "contender", "rate", "converged", "thousand steps", "CPU minutes"], body)


def build_tables() -> dict[Path, str]:
    """Return the tables of each page. The manual has all verdicts, without their figures."""
    rows = read_rows(ROWS)
    speeds = json.loads(SPEEDS.read_text())["results"] if SPEEDS.exists() else {}
    verdicts = [*judge_runs(rows), *judge_speeds(speeds)]
    return {
        ROOT / "benchmarks/results/paper.md": f"{format_verdicts(verdicts)}\n\n{format_points(rows)}",
        ROOT / "docs/results.md": format_verdicts(verdicts, format_word),
    }


def main() -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--write", action="store_true")
    options = parser.parse_args()
    for page, table in build_tables().items():
        print(f"{page.relative_to(ROOT)}\n\n{table}\n")
        if options.write:
            page.write_text(TABLE.sub(table, page.read_text()))


if __name__ == "__main__":
    main()
