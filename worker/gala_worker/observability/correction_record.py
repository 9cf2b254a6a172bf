"""The record of a correction's training, and the decision whether it acts.

It was trained on a controller, and on readings within some ranges, of which some may have been missing.
Every rank writes that into its metrics as `correction` events, which outlast a restart, a resume and the rank itself.
A run's model has their union in its record, under the same key.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from gala import names
from gala.formats import comparison, limits, model_card
from gala.plan import RunPlan
from gala.spec import Controller
from gala.support.safe_json import array, count, items, json_object, mapping, number, text
from gala_worker.checkpointing.model_file import FALLBACK, JUDGEMENT
from gala_worker.checkpointing.state import Counters
from gala_worker.model.flat import ModelDescription
from gala_worker.model.guard import Guard, find_missing, find_ranges
from gala_worker.observability.metrics import CORRECTION_EVENT, MetricsWriter, read_records
from gala_worker.system.user_code.controller_hashes import describe_change, identify_controller

KEY: Final = CORRECTION_EVENT
CONTROLLER, MISSING, RANGES = "controller", "missingReadings", "ranges"
RANGE_GROWTH: Final = 0.1
"""A range is written again once a reading lies this share of it outside."""
NO_RANGES: Final = (
    "the model does not record the ranges of its training's readings, so it takes an error code within the declared "
    "space for a reading; train it on for a while, or give the observations bounds"
)
_OF_VERDICT: Final = (
    *("id", "verdict", "difference", "differenceLow", "differenceHigh", "pairedEpisodes", comparison.GAIN),
    *(comparison.ERROR, comparison.BROKEN_LIMITS, comparison.DIFFERENT_STARTS, comparison.DISASTERS),
)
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

    def write(details: Mapping[str, Any]) -> None:
        metrics.event(KEY, uid=plan.run_uid, globalSteps=counters.global_steps, **details)

    def watch(space: Any, rows: Any) -> None:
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

    write({CONTROLLER: identify_controller(controller), MISSING: {name: {} for name in seen}})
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
    ranges: dict[str, Any] = {}
    found: dict[str, Any] = {MISSING: seen, RANGES: ranges} if is_whole else {}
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


def make_guard(record: Mapping[str, Any], *, blocks_all: bool = False) -> Guard:
    """Return the guard of a correction with this record."""
    return Guard(
        _merge({}, mapping(record, KEY, MISSING)) or None, blocks_all, _widen({}, mapping(record, KEY, RANGES))
    )


def describe_edit(record: Mapping[str, Any], controller: Controller) -> str:
    """Return a sentence if the controller is not the one in a model's record; else ""."""
    return describe_change(mapping(record, KEY, CONTROLLER), controller)


def select_judgement(card: Mapping[str, Any]) -> dict[str, Any]:
    """Return a card's verdict and limits, without the figures of single episodes."""
    found = {key: each for key, each in mapping(card, comparison.KEY).items() if key in _OF_VERDICT}
    return {comparison.KEY: found, limits.KEY: [*items(card, limits.KEY)]} if found else {}


def add_judgement(record: Mapping[str, Any], path: Path) -> dict[str, Any]:
    """Return the record of a model file with `JUDGEMENT`, which an earlier release's takes from its card."""
    return {JUDGEMENT: select_judgement(model_card.read_card_of(path) or {}), **record}


class Delivered(NamedTuple):
    """The guard of a loaded correction, and the words that tell a user whether it acts."""

    guard: Guard
    words: str
    """One sentence that says so."""
    warnings: list[str]
    """That sentence if the model is the controller itself, or else any doubts."""


def decide(record: Mapping[str, Any], controller: Controller, option: str, *, trained: bool) -> Delivered:
    """Let a correction act only after the verdict `better` with this controller, or if the user's `option` asks."""
    found, edit = mapping(record, JUDGEMENT, comparison.KEY), describe_edit(record, controller)
    if trained:
        words = "this model is the controller with the trained correction, whatever its verdict"
        return Delivered(make_guard(record), words, [edit] if edit else [])
    obstacle = edit or text(record, FALLBACK) or ("" if found else "it has no verdict")
    if not obstacle and comparison.get_verdict(found) == comparison.BETTER:
        words = "this model is the controller with the trained correction, since the run's verdict was better"
        return Delivered(make_guard(record), words, [] if RANGES in mapping(record, KEY) else [NO_RANGES])
    reason = obstacle or comparison.describe(found)
    words = f"this model is the controller itself, and {option} gives the trained correction ({reason})"
    return Delivered(make_guard(record, blocks_all=True), words, [words])


def describe_for_export(record: Mapping[str, Any], standing: Delivered) -> dict[str, str]:
    """Return the metadata of a correction's ONNX file."""
    return {
        "delivered": standing.words,
        "verdict": json.dumps(mapping(record, JUDGEMENT, comparison.KEY)),
        "limits": json.dumps(items(record, JUDGEMENT, limits.KEY)),
        "controller": json.dumps(mapping(record, KEY, CONTROLLER)),
    }
