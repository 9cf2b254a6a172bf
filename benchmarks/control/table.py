"""Print the tables of benchmarks/results/control.md.

PYTHONPATH=benchmarks python -m control.table [FILE]
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import numpy as np
from scipy import stats

ROWS: Final = Path(__file__).parents[1] / "results/control/runs.jsonl"
CONTROLLER: Final = "controller"
EXPERT: Final = "a better controller"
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
COMPARED: Final = (CONTROLLER, EXPERT, TUNED, CORRECTING, MODEL_CORRECTING)
"""The contenders that start from the controller, which are measured unless others are named."""
CONTENDERS: Final = (*COMPARED, SCRATCH, MODEL_SCRATCH, SBX, NORMALISED_SBX)
HELD_OUT: Final = ("lander", "inventory", "microgrid")
"""The tasks on which no default was chosen."""
LIMITED: Final = ("cessna", "slew", "flame")
"""The tasks that declare a limit."""
HEADER: Final = (
    *("task", "contender", "steps", "score", "gain", "verdict", "gain of each seed, %"),
    *("gain at the checks, %", "failures in training", "breaches in training", "breaches in the score", "CPU seconds"),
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


def format_score(score: float) -> str:
    """Return a score with three significant digits, or all those before the point."""
    return f"{score:,.0f}" if abs(score) >= 99.95 else f"{score:#.3g}"


def _format_share(broken: int, episodes: int) -> str:
    return f"{broken}/{episodes}"


def summarise(runs: list[Row], controller: list[float], *, has_limit: bool) -> list[str]:
    """Return the cells of one contender's seeds, from `score` on."""
    leads, margin = [compute_lead(run["returns"], controller) for run in runs], compute_margin(runs, controller)
    checks = zip(*(run.get("checks", ()) for run in runs), strict=False)
    earlier = [fmean(compute_lead(returns, controller) for _, returns in check) for check in checks]
    return [
        format_score(fmean(fmean(run["returns"]) for run in runs)),
        f"{100 * fmean(leads):+,.1f} ± {100 * margin:,.1f} %",
        "better" if fmean(leads) > margin else "worse" if fmean(leads) < -margin else "undecided",
        *("; ".join(f"{100 * lead:+,.1f}" for lead in each) for each in (leads, earlier)),
        "; ".join(f"{run['failures']:,}" for run in runs if "seed" in run),
        "; ".join(_format_share(run["breaches"], run["episodes"]) for run in runs if has_limit and "seed" in run),
        "; ".join(_format_share(run["broken"], len(run["returns"])) for run in runs if has_limit),
        f"{fmean(run['cpu_seconds'] for run in runs):,.0f}",
    ]


def group_runs(rows: list[Row]) -> dict[tuple[str, int], list[Row]]:
    """Return the seeds of each name and number of steps. A name is a contender with its settings."""
    groups: dict[tuple[str, int], list[Row]] = {}
    trainings = [row for row in rows if row["contender"] != CONTROLLER]
    for row in sorted(
        trainings, key=lambda row: (CONTENDERS.index(row["contender"]), row.get("settings"), row.get("seed"))
    ):
        name = ", ".join(
            [row["contender"], *(each.removeprefix("spec.hyperparameters.") for each in row.get("settings", ()))]
        )
        groups.setdefault((name, row.get("steps", 0)), []).append(row)
    return groups


def get_controllers(rows: list[Row]) -> dict[str, list[float]]:
    """Return the returns of each task's controller."""
    return {row["task"]: row["returns"] for row in rows if row["contender"] == CONTROLLER}


def format_markdown(header: Sequence[str], lines: list[list[str]]) -> str:
    """Return a Markdown table."""
    return "\n".join(f"| {' | '.join(line)} |" for line in (header, ["---"] * len(header), *lines))


def format_table(rows: list[Row]) -> str:
    """Return the table of the contenders that start from the controller. Other steps or settings get their own line."""
    lines = []
    for task, controller in get_controllers(rows).items():
        title = f"**{task}**, held out" if task in HELD_OUT else f"**{task}**"
        own = [row for row in rows if row["task"] == task and row["contender"] in COMPARED]
        broken = next(row.get("broken") for row in own if row["contender"] == CONTROLLER)
        breaches = _format_share(broken or 0, len(controller)) if task in LIMITED else ""
        lines.append([title, CONTROLLER, "", format_score(fmean(controller)), *[""] * 6, breaches, ""])
        for (name, steps), runs in group_runs(own).items():
            cells = summarise(runs, controller, has_limit=task in LIMITED and "broken" in runs[0])
            lines.append(["", name, f"{steps:,}" if steps else "", *cells])
    return format_markdown(HEADER, lines)


def format_scratch(rows: list[Row]) -> str:
    """Return the table of the runs from scratch: a line for each task, and a column with each contender's seeds."""
    controllers, trainings = get_controllers(rows), [row for row in rows if row["contender"] not in COMPARED]
    names, lines = list(dict.fromkeys(name for name, _ in group_runs(trainings))), []
    for task, steps in dict.fromkeys((row["task"], row["steps"]) for row in trainings):
        groups = group_runs([row for row in trainings if row["task"] == task])
        cells = ("; ".join(format_score(fmean(run["returns"])) for run in groups.get((it, steps), [])) for it in names)
        lines.append(
            [task, f"{steps:,}", format_score(fmean(controllers[task])) if task in controllers else "", *cells]
        )
    return format_markdown(["task", "steps", CONTROLLER, *names], lines)


def print_tables(file: Path) -> None:
    """Print both tables of a file of rows."""
    rows = read_rows(file)
    print(format_table(rows), format_scratch(rows), sep="\n\n")


def main() -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("rows", type=Path, nargs="?", default=ROWS)
    print_tables(parser.parse_args().rows)


if __name__ == "__main__":
    main()
