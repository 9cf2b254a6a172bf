"""The choice of the two episodes that the report draws, and their JSON (`gala.formats.traces`)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from gala.formats.limits import name_extremes
from gala.spec import Limit
from gala_worker.evaluation.final.verdict import measure_limits
from gala_worker.evaluation.results.outcomes import MODEL, PlayedEpisode
from gala_worker.evaluation.results.result import EvaluationResult


def select_traces(
    limits: Sequence[Limit], model: EvaluationResult, controller: EvaluationResult
) -> list[dict[str, Any]]:
    """Return the episodes of the median difference, and of the furthest broken limit or else the lowest difference."""
    own, other = ({it.id: it for it in each.played if it.trace} for each in (model, controller))
    differences = {key: own[key].episode.return_ - other[key].episode.return_ for key in own if key in other}
    ranked = sorted((key for key in differences if math.isfinite(differences[key])), key=differences.__getitem__)
    if not ranked:
        return []
    chosen = {"median": ranked[(len(ranked) - 1) // 2], "worst": max(ranked, key=lambda key: _excess(limits, own[key]))}
    return [
        {"role": role, "episode": [*own].index(key), "seed": key.seed}
        | ({} if key.task is None else {"task": key.task})
        | {"players": {each[key].player: _describe(limits, each[key]) for each in (own, other)}}
        for role, key in chosen.items()
    ]


def _excess(limits: Sequence[Limit], played: PlayedEpisode) -> float:
    """Return how far an episode goes beyond a limit; 0 if it keeps all."""
    broken = (row for row in measure_limits(limits, [played.episode.info]) if row[MODEL]["broken"])
    bounds = ((row.get("atLeast", -math.inf), row[MODEL]["worst"], row.get("atMost", math.inf)) for row in broken)
    return float(max((max(low - worst, worst - high) for low, worst, high in bounds), default=0.0))


def _describe(limits: Sequence[Limit], played: PlayedEpisode) -> dict[str, Any]:
    assert played.trace is not None
    groups: dict[str, dict[str, Any]] = {"observations": {}, "actions": {}, "info": {}}
    for (group, name), values in zip(played.trace.names, played.trace.values.T, strict=True):
        if np.isfinite(values).any():
            groups[group][name] = [float(f"{each:.7g}") if math.isfinite(each) else None for each in values]
    info = groups["info"]
    for limit in limits:  # a single number needs no two series
        lowest, highest = name_extremes(limit.key)
        if lowest in info and info[lowest] == info.get(highest):
            info[limit.key] = info.pop(lowest)
            del info[highest]
    return {"return": played.episode.return_, "steps": played.trace.steps, **groups}
