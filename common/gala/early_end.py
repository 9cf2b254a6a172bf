"""The end of a run before `spec.totalSteps`, which both launchers decide in the same way.

Whatever the cause, the launcher writes the steps into the plan (`RunPlan.ends_at`), and the learners finish there.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from gala.formats.worker_status import EndSignals, Score
from gala.spec import RunSpec
from gala.support.safe_json import at, number

LIMITS: Final = ("evaluation.stopAtReturn", "evaluation.patience", "runPolicy.finishAtSteps")
"""The numbers in the spec that can end a run early. Raising or removing one asks for more training."""


@dataclass(frozen=True, slots=True)
class EarlyEnd:
    """The steps at which a run ends, with at most one cause; without any, it is `runPolicy.finishAtSteps`."""

    steps: int
    stop_at_return: float | None = None
    """The value of `evaluation.stopAtReturn` that was reached."""
    patience: int | None = None
    """The value of `evaluation.patience` that was used up."""
    callback: str | None = None
    """The id of the callback that asked for the end."""

    def holds(self, spec: RunSpec) -> bool:
        """Return whether the learners' signals for this end would also end a run with `spec`."""
        evaluation = spec.evaluation
        if self.stop_at_return is not None:
            return evaluation.stop_at_return is not None and evaluation.stop_at_return <= self.stop_at_return
        if self.patience is not None:
            return evaluation.patience is not None and evaluation.patience <= self.patience
        return any(callback.id == self.callback for callback in spec.callbacks or ())

    def describe(self) -> str:
        """Return the cause as a sentence without its full stop."""
        if self.stop_at_return is not None:
            return f"The model of {self.steps:,} steps has reached evaluation.stopAtReturn"
        if self.patience is not None:
            return f"The score has not improved within evaluation.patience ({self.patience}) at {self.steps:,} steps"
        if self.callback is not None:
            return f"The callback {self.callback} has asked for the end at {self.steps:,} steps"
        return f"The run has reached runPolicy.finishAtSteps ({self.steps:,})"


def find_planned_end(spec: RunSpec) -> EarlyEnd | None:
    """Return the end that `runPolicy.finishAtSteps` sets, if any."""
    steps = spec.run_policy.finish_at_steps
    return EarlyEnd(steps) if steps is not None and steps < spec.total_steps else None


def find_signalled_end(spec: RunSpec, learners: Sequence[EndSignals]) -> EarlyEnd | None:
    """Return the first end that the learners' scores or callbacks call for, if any.

    The learners are past it. Their present steps are not used, since the same scores must give the same plan.
    """
    evaluation = spec.evaluation
    ends = [EarlyEnd(each.request.global_steps, callback=each.request.callback) for each in learners if each.request]
    if (threshold := evaluation.stop_at_return) is not None:
        reached = (each.best for each in learners if each.best and each.best.mean_return >= threshold)
        ends += (EarlyEnd(best.global_steps, stop_at_return=threshold) for best in reached)
    if evaluation.patience is not None:
        scores = {score for each in learners for score in (each.best, *each.recent) if score is not None}
        if len(later := _list_steps_after_best(scores)) >= evaluation.patience:
            ends.append(EarlyEnd(later[evaluation.patience - 1], patience=evaluation.patience))
    return choose_first(*(end for end in ends if end.holds(spec)))


def choose_first(*ends: EarlyEnd | None) -> EarlyEnd | None:
    """Return the end with the fewest steps."""
    return min(filter(None, ends), key=lambda end: end.steps, default=None)


def list_limits(spec: Mapping[str, Any]) -> list[str]:
    """Return the paths of the fields that can end a run early, of those that this spec, as JSON, sets."""
    return [f"spec.{path}" for path in (*LIMITS, "callbacks") if at(spec, *path.split(".")) is not None]


def lifts_a_limit(before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    """Return whether a run that has ended early with the spec `before` trains on with `after`. Both are JSON."""
    limits = ((number(before, *path.split(".")), number(after, *path.split("."))) for path in LIMITS)
    is_raised = any(old is not None and (new is None or new > old) for old, new in limits)
    return is_raised or before.get("callbacks") not in (None, after.get("callbacks"))


def _list_steps_after_best(scores: set[Score]) -> list[int]:
    """Return the steps of the evaluations after the first with the best score.

    Counting evaluations, rather than steps, keeps one that is postponed or not yet polled from using up the patience.
    """
    best = max(scores, key=lambda score: (score.mean_return, -score.global_steps), default=None)
    return sorted(score.global_steps for score in scores if best and score.global_steps > best.global_steps)
