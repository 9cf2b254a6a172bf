"""Learners that are ready but are not seen to train: they report a stall, or have stopped answering polls.

Kubernetes takes about a minute to notice a lost node, and a hung learner exits only after five.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from gala.crd.status_schema import Stall
from gala_operator import times
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.learners.learners import WORKING, LearnerAssessment

NO_STEPS: Final = "NoSteps"
NO_ANSWER: Final = "NoAnswer"
NO_PROGRESS: Final = "NoProgress"
"""Reason of Progressing while every learner that should train is stalled."""
SILENT_SECONDS: Final = 10.0
"""Time from the first to the latest of its unanswered polls at which a learner counts as stalled."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Standstill:
    """The stalled learners of a run."""

    description: str
    """Without a full stop."""
    is_total: bool
    """Whether no learner is seen to train."""


def find_stall(ctx: ReconcileContext, learner: LearnerAssessment) -> Stall | None:
    """Return a learner's stall. The status remembers its start, and the stall itself until the learner is polled."""
    if learner.pod is None or not learner.ready or learner.state not in WORKING:
        return None
    before, silence = ctx.entry(learner.rank).stall, ctx.observed.silences.get(learner.rank)
    if silence is not None and silence.pod_uid == learner.pod.uid and silence.seconds >= SILENT_SECONDS:
        reason, seconds = NO_ANSWER, silence.seconds
    elif learner.progress is None:
        return before
    elif learner.progress.stalled_seconds:
        reason, seconds = NO_STEPS, learner.progress.stalled_seconds
    else:
        return None
    if before is not None and before.reason == reason:
        return before
    return Stall(
        reason=reason, time=ctx.now - timedelta(seconds=min(seconds, (ctx.now - learner.pod.created).total_seconds()))
    )


def assess_standstill(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> Standstill | None:
    """Describe the stalled learners by the likeliest culprit: one that is silent, else one that waits for no other."""
    working = [learner for learner in learners if learner.ready and learner.state in WORKING]
    stalled = [(learner, stall) for learner in working if (stall := find_stall(ctx, learner)) is not None]
    if not stalled:
        return None
    learner, stall = min(stalled, key=lambda each: (each[1].reason != NO_ANSWER, each[0].state == "waiting"))
    if stall.reason == NO_ANSWER:
        node = learner.pod and learner.pod.node
        what = f"{f'on node {node} ' if node else ''}has not answered the operator"
    else:
        what = "has been waiting for other learners" if learner.state == "waiting" else "has made no step"
    description = f"{learner.name} {what} since {times.format_time(stall.time or ctx.now)}"
    if len(stalled) > 1:
        description += f" ({len(stalled)} of {len(learners)} learners are stalled)"
    return Standstill(description=description, is_total=len(stalled) == len(working))
