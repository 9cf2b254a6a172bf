"""The controller's score on a model's episodes, and their comparison (`gala.formats.comparison`)."""

from __future__ import annotations

import math
from typing import Any

from gala.formats import comparison
from gala.spec import RunSpec
from gala.spec.environment import played_by_controller
from gala_worker.evaluation.final import verdict
from gala_worker.evaluation.results.result import EvaluationResult


def make_controller_spec(spec: RunSpec, episodes: int) -> RunSpec:
    """Return the spec whose evaluation of any model scores the controller."""
    # With the penalty, a controller that raises errors would get a low score, and any model would beat it.
    supervision = spec.supervision and spec.supervision.model_copy(update={"failure_penalty": None})
    evaluation = spec.evaluation.model_copy(update={"episodes": episodes})
    environment = played_by_controller(spec.environment)
    return spec.model_copy(update={"environment": environment, "supervision": supervision, "evaluation": evaluation})


def compare(
    spec: RunSpec, model: EvaluationResult | None, controller: EvaluationResult | None, error: str = ""
) -> dict[str, Any]:
    """Return the value of `comparison.KEY`. `error` says why a result is missing or partial."""
    assert spec.environment.controller is not None
    controller = controller and controller.without_crashes()  # any model would beat one that raises errors
    found = {"id": spec.environment.controller.id, **(controller.document() if controller else {})}
    found.pop("mode", None)
    finite = []
    if model is not None and controller is not None:
        own, other = (dict(zip(each.episode_ids, each.returns, strict=True)) for each in (model, controller))
        pairs = [(own[key], other[key]) for key in own if key in other]
        finite = [pair for pair in pairs if math.isfinite(pair[0] - pair[1])]
        first, second = ({it.id: it.start for it in each.played} for each in (model, controller))
        if different := sum(len({first[key], second.get(key)} - {None}) > 1 for key in first):
            found[comparison.DIFFERENT_STARTS] = different
        # The episodes that fail may be the hard ones, so the others are no fair sample.
        for name, result in (("controller", controller), ("model", model)):
            if failed := result.failures:
                error = error or f"{len(failed):,} of the {name}'s episodes failed, the first with {failed[0].error}"
        if len(finite) < len(pairs):
            error = error or f"the return is not finite in {len(pairs) - len(finite):,} of {len(pairs):,} episodes"
        if unpaired := len(own.keys() ^ other.keys()):
            error = error or f"only one of the two has played {unpaired:,} of the episodes"
    return found | verdict.judge(finite, measure_limits(spec, model, controller), error)


def measure_limits(
    spec: RunSpec, model: EvaluationResult | None, controller: EvaluationResult | None
) -> list[dict[str, Any]]:
    """Return the value of `limits.KEY`."""
    own, other = (
        [it.episode.info for it in each.played] + [{}] * each.crashed_episodes if each else []
        for each in (model, controller)
    )
    return verdict.measure_limits(spec.evaluation.limits, own, other) if own else []
