"""A run's energy use, from the energy.jsonl that `gala.local.energy` writes on machines with energy counters."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

import numpy as np

from gala import names
from gala.report.clock import find_running_spans
from gala.report.experiment import ReportedRun
from gala.report.read import Record, Run, get_number, read_lines
from gala.report.series import EMPTY, Curve
from gala.support.safe_json import mapping, text

KILOJOULES: Final = "kilojoules"
"""The key that `add_energy` adds to train records."""

KINDS: Final = {"cpu": "Processor", "gpu": "GPU"}


def read_energy(run: Run) -> Curve:
    """Return the cumulative joules of processor and GPU over Unix seconds; empty if energy was not measured.

    Only the run's running time counts (see `clock.find_running_spans`). A counter that was unreadable from the start is
    ignored. If a counter fails later, the curve ends there.
    """
    x: list[float] = []
    y: list[float] = []
    kinds: list[str] = []
    for record in read_lines(run.directory / names.ENERGY_FILE):
        moment = get_number(record, "time")
        if math.isnan(moment):
            continue
        joules = {kind: value for kind in KINDS if not math.isnan(value := get_number(record, f"{kind}Joules"))}
        kinds = kinds or list(joules)
        if not kinds or any(kind not in joules for kind in kinds):
            break
        total = sum(joules[kind] for kind in kinds)
        # A restarted launcher continues from its last line, so time and energy decrease only in damaged lines.
        if not x or (moment > x[-1] and total >= y[-1]):
            x.append(moment)
            y.append(total)
    ran = find_running_spans(run.learners)
    if len(x) < 2 or not ran or not ran[0].begin < x[-1]:
        return EMPTY
    moments = np.unique([*x, *(moment for span in ran for moment in (span.begin, span.end))])
    moments = moments[(moments >= ran[0].begin) & (moments <= x[-1])]
    used = sum(np.interp(np.clip(moments, span.begin, span.end), x, y) - np.interp(span.begin, x, y) for span in ran)
    return Curve(moments, np.asarray(used))


def add_energy(entry: ReportedRun) -> ReportedRun:
    """Return the entry with the cumulative energy in kJ added to each train record in the measured period."""
    if entry.run is None:
        return entry
    used = read_energy(entry.run)
    if not used:
        return entry

    def measured(record: Record) -> Record:
        moment = get_number(record, "time")
        if math.isnan(moment) or not used.x[0] <= moment <= used.x[-1] + _SAMPLE_LAG_SECONDS:
            return record
        return {**record, KILOJOULES: float(np.interp(moment, used.x, used.y)) / 1000}

    learners = tuple(replace(one, train=tuple(map(measured, one.train))) for one in entry.run.learners)
    return replace(entry, run=replace(entry.run, learners=learners))


def describe_sources(runs: Iterable[Run]) -> str:
    """Describe the energy counters that the launchers used, or why there were none, without repeating sentences."""
    found: dict[str, None] = {}
    for run in runs:
        for kind, what in KINDS.items():
            facts: Mapping[str, object] = mapping(run.state, "energy", kind)
            if source := text(facts, "source"):
                found[f"{what}: {source}."] = None
            elif missing := text(facts, "missing"):
                found[f"{what}: not measured, {missing}."] = None
    return " ".join(list(found)[:_MAX_SOURCES])


_SAMPLE_LAG_SECONDS: Final = 15.0
"""Seconds by which a run's last records may be newer than the last line of energy.jsonl."""

_MAX_SOURCES: Final = 6
