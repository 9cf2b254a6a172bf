"""The results of a model and a controller as the keys of a card (`gala.formats.comparison`, `gala.formats.limits`)."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import numpy as np

from gala.formats import comparison, limits
from gala.spec import RunSpec
from gala_worker.evaluation.final import verdict
from gala_worker.evaluation.final.pairing import count_different_starts
from gala_worker.evaluation.results.result import ENDLESS_REMEDY, EvaluationResult


def compare(
    spec: RunSpec,
    model: EvaluationResult | None,
    controller: EvaluationResult | None,
    error: str = "",
    training: Mapping[str, Any] = {},
) -> dict[str, Any]:
    """Return `limits.KEY` and `comparison.KEY`, if the run has them. See `verdict.judge`."""
    of_controller = controller.infos if controller else None
    rows = verdict.measure_limits(spec.evaluation.limits, model.infos, of_controller) if model else []
    keys: dict[str, Any] = {limits.KEY: rows} if rows else {}
    if spec.environment.controller is None:
        return keys
    found: dict[str, Any] = {"id": spec.environment.controller.id}
    finite = []
    if controller is not None and controller.returns:
        found |= controller.document(by_episode=True)
        del found["mode"]
    if model is not None and controller is not None:
        own, other = (dict(zip(each.episode_ids, each.returns, strict=True)) for each in (model, controller))
        pairs = [(own[key], other[key]) for key in own if key in other]
        finite = [pair for pair in pairs if math.isfinite(pair[0] - pair[1])]
        found |= _measure_price(model, controller)
        if different := count_different_starts(model, controller):
            found[comparison.DIFFERENT_STARTS] = different
        # The episodes that fail may be the hard ones, so the others are no fair sample.
        for name, result in (("controller", controller), ("model", model)):
            if failed := result.failures:
                error = error or f"{len(failed):,} of the {name}'s episodes failed, the first with {failed[0].error}"
        if len(finite) < len(pairs):
            error = error or f"the return is not finite in {len(pairs) - len(finite):,} of {len(pairs):,} episodes"
        if model.cut_episodes and len(pairs) < comparison.MIN_EPISODES:  # the match has ended with the first
            error = error or f"an episode has not ended in {max(model.episode_steps):,} steps; {ENDLESS_REMEDY}"
        if unpaired := len(own.keys() ^ other.keys()):
            error = error or f"only one of the two has played {unpaired:,} of the episodes"
    return keys | {comparison.KEY: found | verdict.judge(finite, rows, error, training)}


def _measure_price(model: EvaluationResult, controller: EvaluationResult) -> dict[str, Any]:
    """Return the actuators' travel and the differences of the recorded `info` values, over the common episodes."""
    others, travel, values = {each.id: each for each in controller.played}, defaultdict(list), defaultdict(list)
    for own, other in ((each, others[each.id]) for each in model.played if each.id in others):
        for name in own.trace.travel if own.trace and other.trace else ():
            travel[name].append([each.trace.travel[name] for each in (own, other) if each.trace])
        for name in own.episode.info:
            if name in other.episode.info and not limits.is_own(name):
                values[name].append((own.episode.info[name], other.episode.info[name]))
    found = {
        comparison.TRAVEL: {name: np.mean(pairs, 0).tolist() for name, pairs in travel.items()},
        comparison.INFO_DIFFERENCES: {name: verdict.measure_difference(pairs) for name, pairs in values.items()},
    }
    return {key: each for key, each in found.items() if each}
