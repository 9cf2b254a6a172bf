"""What a correction was trained on: its controller, and the missing readings that it has seen.

Every rank writes it into its metrics as `correction` events, which outlast a restart, a resume and the rank itself.
A run's model has their union in its record, under the same key.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np

from gala import names
from gala.formats import model_card
from gala.plan import RunPlan
from gala.spec import Controller
from gala.support.safe_json import array, count, json_object, mapping, number, text
from gala_worker.checkpointing.model_file import FALLBACK
from gala_worker.checkpointing.state import Counters
from gala_worker.model.flat import ModelDescription
from gala_worker.model.guard import Guard, find_missing
from gala_worker.observability.metrics import CORRECTION_EVENT, MetricsWriter, read_records
from gala_worker.system.user_code.controller_hashes import describe_change, identify_controller

KEY: Final = CORRECTION_EVENT
CONTROLLER, MISSING = "controller", "missingReadings"
_Seen = dict[str, dict[str, list[int]]]


def begin_record(
    plan: RunPlan, description: ModelDescription, metrics: MetricsWriter, counters: Counters
) -> Callable[[Any, Any], None] | None:
    """Record the controller, and return a function for the simulators' space and rows; None without a correction."""
    if (controller := plan.spec.environment.corrected) is None:
        return None
    seen: dict[str, dict[str, Any]] = {each["key"]: {} for each in description.observations or ()}

    def write(details: Mapping[str, Any]) -> None:
        metrics.event(KEY, uid=plan.run_uid, globalSteps=counters.global_steps, **details)

    def watch(space: Any, rows: Any) -> None:
        for name, kind, flags in find_missing(space, rows):
            if name in seen and (new := flags.any(0) > seen[name].get(kind, False)).any():
                seen[name][kind] = new | seen[name].get(kind, False)
                write({MISSING: {name: {kind: np.flatnonzero(new)}}})

    write({CONTROLLER: identify_controller(controller), MISSING: {name: {} for name in seen}})
    return watch


def inherit_record(plan: RunPlan, pretrained: Path, metrics: MetricsWriter) -> None:
    """Record the missing readings of the model that a run starts from."""
    record = json_object((model_card.read_metadata(pretrained) or {}).get("record", ""))
    if seen := mapping(record, KEY, MISSING):
        metrics.event(KEY, uid=plan.run_uid, globalSteps=0, **{MISSING: seen})


def complete_record(record: Mapping[str, Any], run_dir: Path, apart: Collection[int] = ()) -> dict[str, Any]:
    """Return a model's record with `KEY`, from the earlier events of all ranks that have not trained `apart`."""
    if KEY in record:
        return dict(record)
    uid, events, is_whole = record.get("uid"), [], True
    steps = (count(record, "globalSteps") or 0) if "evaluation" in record else math.inf
    for path in run_dir.glob(f"learner-*/{names.METRICS_FILE}"):
        present, has_begun = None, False
        for event in read_records(path, "event"):
            if (present := event.get("uid", present)) == uid and event.get("event") == KEY:
                events.append(event)
                has_begun = True
            elif present == uid and event.get("event") == "started":  # up to 0.8.0, it follows no record
                is_whole, has_begun = is_whole and has_begun, False
    seen: _Seen = {}
    found: dict[str, Any] = {MISSING: seen} if is_whole else {}
    for event in sorted(events, key=lambda each: number(each, "time") or 0):
        if (count(event, "globalSteps") or 0) <= steps and event.get("rank") not in apart:
            _merge(seen, mapping(event, MISSING))
            found |= {CONTROLLER: event[CONTROLLER]} if CONTROLLER in event else {}
    return {**record, KEY: found} if events else dict(record)


def _merge(seen: _Seen, more: Mapping[str, Any]) -> _Seen:
    for name in more:
        kinds = seen.setdefault(name, {})
        for kind in mapping(more, name):
            positions = (each for each in array(more, name, kind) if isinstance(each, int))
            kinds[kind] = sorted({*kinds.get(kind, ()), *positions})
    return seen


def make_guard(record: Mapping[str, Any], *, trained: bool = False) -> Guard:
    """Return the guard of a correction with this record. `trained`: the correction acts even after a fallback."""
    seen = _merge({}, mapping(record, KEY, MISSING)) or None
    return Guard(seen, blocks_all=bool(text(record, FALLBACK)) and not trained)


def list_warnings(record: Mapping[str, Any], controller: Controller, option: str, *, trained: bool) -> list[str]:
    """Return what a user of the model must know. `option` is the way to ask for the trained correction."""
    found = [describe_change(mapping(record, KEY, CONTROLLER), controller)]
    if (reason := text(record, FALLBACK)) and not trained:
        found.append(f"this model is the controller itself, and {option} gives the trained correction ({reason})")
    elif "evaluation" in record and not trained:
        found.append("the best intermediate correction has no verdict, and may be worse than the controller")
    return [*filter(None, found)]
