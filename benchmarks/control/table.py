"""Print the table of benchmarks/results/control.md.

PYTHONPATH=benchmarks python -m control.table [FILE]
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import numpy as np
from scipy import stats

ROWS: Final = Path(__file__).parents[1] / "results/control/runs.jsonl"
CONTROLLER: Final = "controller"
SCRATCH: Final = "GALA-SAC"
CORRECTING: Final = "GALA-SAC on the controller"
SBX: Final = "SBX"
NORMALISED_SBX: Final = "SBX, normalised"
TUNED: Final = "CMA-ES on the gains"
MODEL_SCRATCH: Final = "GALA-MB"
MODEL_CORRECTING: Final = "GALA-MB on the controller"
GALA_RUNS: Final = {
    SCRATCH: ("GALA-SAC", False),
    CORRECTING: ("GALA-SAC", True),
    MODEL_SCRATCH: ("GALA-MB", False),
    MODEL_CORRECTING: ("GALA-MB", True),
}
"""The algorithm of each, and whether it corrects the controller."""
COMPARED: Final = (CONTROLLER, TUNED, CORRECTING, MODEL_CORRECTING)
"""The contenders that start from the controller, which are measured unless others are named."""
CONTENDERS: Final = (*COMPARED, SCRATCH, MODEL_SCRATCH, SBX, NORMALISED_SBX)
HEADER: Final = (
    *("task", "contender", "steps", "final score", "its seeds"),
    *("against the controller", "steps to reach it", "to within 5 %", "failures in training", "CPU seconds"),
)

Row = dict[str, Any]


def read_rows(file: Path) -> list[Row]:
    """Return the rows of a file, which may not exist yet."""
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def compute_lead(returns: list[float], controller: list[float]) -> float:
    """Return (score - controller's) / |controller's| on the episodes of `returns`: -90 against -100 gives 0.1."""
    baseline = fmean(controller[: len(returns)])
    return (fmean(returns) - baseline) / abs(baseline)


def compute_margin(runs: list[Row], controller: list[float]) -> float:
    """Return half the 95 % interval of the mean lead: the root of the summed squares of two of Student's.

    One is over the seeds, and the other over the episodes, which all seeds share. With one seed there is no first one.
    """
    leads = (np.array([run["returns"] for run in runs]) - controller) / abs(fmean(controller))
    means = [each for each in (leads.mean(0), leads.mean(1)) if len(each) > 1]
    return float(np.linalg.norm([stats.t.ppf(0.975, len(each) - 1) * stats.sem(each) for each in means]))


def find_crossing(run: Row, controller: list[float], tolerance: float = 0.0) -> int | None:
    """Return the steps of the first check from which on every lead is at least -`tolerance`, if there is one.

    The final score is the last check. A lead must last, since an untrained correction ties with its controller.
    """
    crossing = None
    for steps, returns in reversed([*run["checks"], (run["steps"], run["returns"])]):
        if compute_lead(returns, controller) < -tolerance:
            break
        crossing = steps
    return crossing


def format_score(score: float) -> str:
    """Return a score with three significant digits, or all those before the point."""
    return f"{score:,.0f}" if abs(score) >= 99.95 else f"{score:#.3g}"


def summarise(runs: list[Row], controller: list[float]) -> list[str]:
    """Return the cells of one contender's seeds, from `final score` on."""
    scores = [fmean(run["returns"]) for run in runs]
    crossings = [[find_crossing(run, controller, tolerance) for run in runs] for tolerance in (0.0, 0.05)]
    return [
        format_score(fmean(scores)),
        "; ".join(map(format_score, scores)),
        f"{100 * fmean(compute_lead(run['returns'], controller) for run in runs):+,.1f}"
        f" ± {100 * compute_margin(runs, controller):,.1f} %",
        *("; ".join("miss" if steps is None else f"{steps:,}" for steps in each) for each in crossings),
        "; ".join(f"{run['failures']:,}" for run in runs),
        f"{fmean(run['cpu_seconds'] for run in runs):,.0f}",
    ]


def format_table(rows: list[Row]) -> str:
    """Return a Markdown table with a line for each task and contender. Other steps or settings get their own line."""
    lines = [list(HEADER), ["---"] * len(HEADER)]
    for task, controller in {row["task"]: row["returns"] for row in rows if row["contender"] == CONTROLLER}.items():
        lines.append([f"**{task}**", CONTROLLER, "", format_score(fmean(controller)), *[""] * 6])
        groups: dict[tuple[int, int, tuple[str, ...]], list[Row]] = {}
        for row in rows:
            if row["task"] == task and row["contender"] != CONTROLLER:
                key = CONTENDERS.index(row["contender"]), row["steps"], tuple(row["settings"])
                groups.setdefault(key, []).append(row)
        for (index, steps, settings), runs in sorted(groups.items()):
            cells = summarise(sorted(runs, key=lambda run: run["seed"]), controller)
            lines.append(["", ", ".join([CONTENDERS[index], *settings]), f"{steps:,}", *cells])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("rows", type=Path, nargs="?", default=ROWS)
    print(format_table(read_rows(parser.parse_args().rows)))


if __name__ == "__main__":
    main()
