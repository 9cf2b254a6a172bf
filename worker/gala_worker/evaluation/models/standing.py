"""The decision whether a stored correction acts, from its model's record."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from gala.formats import comparison, limits, model_card
from gala.spec import Controller
from gala.support.safe_json import items, mapping, text
from gala_worker.checkpointing.model_file import FALLBACK, JUDGEMENT
from gala_worker.model.guard import Guard, estimate_ranges
from gala_worker.model.policy import PolicyNetwork
from gala_worker.observability.correction_record import CONTROLLER, KEY, make_guard
from gala_worker.system.identity.controller import describe_change

_OF_VERDICT: Final = (
    *("id", "verdict", "difference", "differenceLow", "differenceHigh", "pairedEpisodes", comparison.GAIN),
    *(comparison.ERROR, comparison.BROKEN_LIMITS, comparison.DIFFERENT_STARTS, comparison.DISASTERS),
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


def decide(
    record: Mapping[str, Any], edit: str, policy: PolicyNetwork | None, option: str, *, trained: bool
) -> Delivered:
    """Let a correction act only after the verdict `better` with no `edit` of its controller, or if `option` asks.

    Sets the guard of `policy`, which a custom trainer lacks.
    """
    found, guard = mapping(record, JUDGEMENT, comparison.KEY), make_guard(record)
    obstacle = edit or text(record, FALLBACK) or ("" if found else "it has no verdict")
    if policy is not None and not guard.ranges:
        guard = replace(guard, ranges=estimate_ranges(policy))
        obstacle = obstacle or ("" if guard.ranges else "it has no record of its training's readings; train it on")
    if trained:
        words = "this model is the controller with the trained correction, whatever its verdict"
        standing = Delivered(guard, words, [edit] if edit else [])
    elif not obstacle and comparison.get_verdict(found) == comparison.BETTER:
        words = "this model is the controller with the trained correction, since the run's verdict was better"
        standing = Delivered(guard, words, [])
    else:
        reason = obstacle or comparison.describe(found)
        words = f"this model is the controller itself, and {option} gives the trained correction ({reason})"
        standing = Delivered(replace(guard, blocks_all=True), words, [words])
    if policy is not None:
        policy.set_guard(standing.guard)
    return standing


def describe_for_export(record: Mapping[str, Any], standing: Delivered) -> dict[str, str]:
    """Return the metadata of a correction's ONNX file."""
    return {
        "delivered": standing.words,
        "verdict": json.dumps(mapping(record, JUDGEMENT, comparison.KEY)),
        "limits": json.dumps(items(record, JUDGEMENT, limits.KEY)),
        "controller": json.dumps(mapping(record, KEY, CONTROLLER)),
    }
