"""The results of `gpu_table`: from records and logs to numbers, and from numbers to the table."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import Any, Final

type Record = dict[str, Any]
type Learners = Sequence[Sequence[Record]]
"""The train records of each learner, oldest first."""

COLUMNS: Final = {
    "row": ("row", ""),
    "goalSeconds": ("goal, s", ".0f"),
    "steps": ("steps", ","),
    "recentReturn": ("return", ".1f"),
    "stepsPerSecond": ("steps/s", ",.0f"),
    "gradientStepsPerSecond": ("gradient steps/s", ",.0f"),
    "startSeconds": ("start, s", ".0f"),
    "gpuUse": ("GPU", ".0%"),
    "watts": ("W", ".0f"),
    "cores": ("cores", ".1f"),
    "timeShares": ("time, %", ""),
    "mode": ("mode", ""),
    "note": ("note", ""),
}
"""The heading and the format of each key of a result. Text has no format."""


def find_start(learners: Learners) -> float | None:
    """Return the time at which all learners train, if they do. A replay learner does from its first gradient step."""
    firsts = [next((each["time"] for each in records if each.get("gradientSteps") != 0), None) for records in learners]
    return None if None in firsts else max(each for each in firsts if each is not None)


def select_window(learners: Learners, warm_up: float) -> Learners:
    """Return the records from `warm_up` seconds after the start; nothing until each learner has two of them."""
    if (start := find_start(learners)) is None:
        return []
    window = [[each for each in records if each["time"] >= start + warm_up] for records in learners]
    return window if all(len(records) > 1 for records in window) else []


def count_seconds(window: Learners) -> float:
    """Return the shortest time that a learner's records span."""
    return min((records[-1]["time"] - records[0]["time"] for records in window), default=0.0)


def summarise(window: Learners) -> Record:
    """Return the rates, summed over the learners, and their mean time shares."""
    result: Record = {"seconds": count_seconds(window)}
    for key in ("steps", "gradientSteps"):
        if all(key in records[0] for records in window):
            ends = ((records[0], records[-1]) for records in window)
            result[f"{key}PerSecond"] = sum((b[key] - a[key]) / (b["time"] - a["time"]) for a, b in ends)
    if shares := [each for records in window if (each := records[-1].get("timeShares"))]:
        result["timeShares"] = {name: fmean(each.get(name, 0.0) for each in shares) for name in shares[0]}
    return result


def summarise_race(learners: Learners, goal: float, began: float) -> Record:
    """Return the steps and the mean return of the last 100 episodes, and the time since `began` if that is `goal`."""
    last = [records[-1] for records in learners if records]
    result: Record = {"steps": sum(each["steps"] for each in last)}
    if len(last) == len(learners) and all(each.get("recentReturn") is not None for each in last):
        result["recentReturn"] = fmean(each["recentReturn"] for each in last)
        if result["recentReturn"] >= goal:
            result["goalSeconds"] = max(each["time"] for each in last) - began
    return result


def describe_modes(logs: Iterable[str]) -> str:
    """Return what the last mode line of each learner's log says about the GPU, without repetitions."""
    lines = (found[-1] for log in logs if (found := re.findall(r"\bmode: (.*)", log)))
    parts = (match[0].strip() if (match := re.search(r"[^;]*GPU.*", line)) else "CPU" for line in lines)
    return " / ".join(dict.fromkeys(parts))


def format_table(results: Sequence[Record]) -> str:
    """Return a Markdown table of the columns that any result has."""
    keys = [key for key in COLUMNS if any(each.get(key) not in (None, "") for each in results)]
    lines = [[COLUMNS[key][0] for key in keys], *([_format(key, each.get(key)) for key in keys] for each in results)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    layouts = [f"{'>' if COLUMNS[key][1] else '<'}{width}" for key, width in zip(keys, widths, strict=True)]
    return "\n".join(f"| {' | '.join(map(format, line, layouts, strict=False))} |" for line in lines)


def _format(key: str, value: Any) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{name} {100 * share:.0f}" for name, share in value.items() if share >= 0.005)
    return "" if value is None else format(value, COLUMNS[key][1])
