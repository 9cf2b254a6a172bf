"""The record of a correction's training.

It was trained on a controller, and on readings within some ranges, of which some may have been missing.
Every rank writes that into its metrics as `correction` events, which outlast a restart, a resume and the rank itself.
A run's model has their union in its record, under the same key.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import numpy as np

from gala import names
from gala.formats import model_card
from gala.plan import RunPlan
from gala.support.safe_json import array, count, json_object, mapping, number
from gala_worker.checkpointing.state import Counters
from gala_worker.model.flat import ModelDescription
from gala_worker.model.guard import Guard, find_missing, find_ranges
from gala_worker.observability.metrics import CORRECTION_EVENT, MetricsWriter, read_records
from gala_worker.system.identity.controller import identify_controller, identify_data

KEY: Final = CORRECTION_EVENT
CONTROLLER, MISSING, RANGES = "controller", "missingReadings", "ranges"
RANGE_GROWTH: Final = 0.1
"""A range is written again once a reading lies this share of it outside."""
_Seen = dict[str, dict[str, list[int]]]


def begin_record(
    plan: RunPlan, description: ModelDescription, metrics: MetricsWriter, counters: Counters
) -> Callable[[Any, Any], None] | None:
    """Record the controller, and return a function for the simulators' space and rows; None without a correction."""
    if (controller := plan.spec.environment.corrected) is None:
        return None
    seen: dict[str, dict[str, Any]] = {each["key"]: {} for each in description.observations or ()}
    ranges: dict[str, Any] = {}
    written: dict[str, Any] = {}
    identity = (code := identify_controller(controller)) | identify_data()

    def write(details: Mapping[str, Any]) -> None:
        metrics.event(KEY, uid=plan.run_uid, globalSteps=counters.global_steps, **details)

    def watch(space: Any, rows: Any) -> None:
        if (present := code | identify_data()) != identity:
            identity.clear()
            identity.update(present)
            write({CONTROLLER: present})
        for name, kind, flags in find_missing(space, rows):
            if name in seen and (new := flags.any(0) > seen[name].get(kind, False)).any():
                seen[name][kind] = new | seen[name].get(kind, False)
                write({MISSING: {name: {kind: np.flatnonzero(new)}}})
        for name, found in find_ranges(space, rows):
            known = ranges[name] = np.fmax(found, ranges.get(name, found))
            before = written.get(name, np.nan)
            if name in seen and (np.isfinite(known) > (known - before <= RANGE_GROWTH * known.sum(0))).any():
                written[name] = known
                write({RANGES: {name: [[*map(number, side)] for side in (known * [[-1], [1]]).tolist()]}})

    write({CONTROLLER: identity, MISSING: {name: {} for name in seen}})
    return watch


def inherit_record(plan: RunPlan, pretrained: Path, metrics: MetricsWriter) -> None:
    """Record the readings of the model that a run starts from."""
    record = json_object((model_card.read_metadata(pretrained) or {}).get("record", ""))
    if seen := {key: found for key in (MISSING, RANGES) if (found := mapping(record, KEY, key))}:
        metrics.event(KEY, uid=plan.run_uid, globalSteps=0, **seen)


def complete_record(record: Mapping[str, Any], run_dir: Path, apart: Collection[int] = ()) -> dict[str, Any]:
    """Return a model's record with `KEY`, from the earlier events of all ranks that have not trained `apart`."""
    if KEY in record:
        return dict(record)
    uid, events = record.get("uid"), []
    steps = (count(record, "globalSteps") or 0) if "evaluation" in record else math.inf
    for path in run_dir.glob(f"learner-*/{names.METRICS_FILE}"):
        present = None
        for event in read_records(path, "event"):
            if (present := event.get("uid", present)) == uid and event.get("event") == KEY:
                events.append(event)
    seen: _Seen = {}
    ranges: dict[str, Any] = {}
    found: dict[str, Any] = {MISSING: seen, RANGES: ranges}
    for event in sorted(events, key=lambda each: number(each, "time") or 0):
        if (count(event, "globalSteps") or 0) <= steps and event.get("rank") not in apart:
            _merge(seen, mapping(event, MISSING))
            _widen(ranges, mapping(event, RANGES))
            found |= {CONTROLLER: event[CONTROLLER]} if CONTROLLER in event else {}
    return {**record, KEY: found} if events else dict(record)


def _merge(seen: _Seen, more: Mapping[str, Any]) -> _Seen:
    for name in more:
        kinds = seen.setdefault(name, {})
        for kind in mapping(more, name):
            positions = (each for each in array(more, name, kind) if isinstance(each, int))
            kinds[kind] = sorted({*kinds.get(kind, ()), *positions})
    return seen


def _widen(ranges: dict[str, Any], more: Mapping[str, Any]) -> dict[str, Any]:
    """Add the lows and highs of some entries. None stands for a position without a reading."""
    for name, sides in more.items():
        with suppress(TypeError, ValueError):  # a damaged record
            low, high = np.array([sides, ranges.get(name, sides)], np.float64).swapaxes(0, 1)
            ranges[name] = [[*map(number, each.tolist())] for each in (np.fmin(*low), np.fmax(*high))]
    return ranges


def make_guard(record: Mapping[str, Any]) -> Guard:
    """Return the guard of a correction with this record."""
    return Guard(_merge({}, mapping(record, KEY, MISSING)) or None, ranges=_widen({}, mapping(record, KEY, RANGES)))
