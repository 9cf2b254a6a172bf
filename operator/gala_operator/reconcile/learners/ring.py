"""Connections between learners: the condition RingFormed, and essential ranks.

The others wait for an essential rank (`plan.essential_ranks`). A2C, A3C and IMPALA have such ranks; gossip has none.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from gala.formats.ring_split import SPLIT, describe_split
from gala.placement import pods
from gala_operator.observed import LearnerProgress
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.learners.learners import FAILED, FINISHED, LearnerAssessment, is_isolated
from gala_operator.reconcile.learners.rollbacks import describe_recovery

FORMING: Final = "Forming"
"""Reason until the ring is first complete. Any other reason means that it has been."""
ISOLATED: Final = "Isolated"
"""Reason while a learner says that it receives from nobody."""
APART: Final = (ISOLATED, SPLIT)
"""The reasons with which some learners train apart."""
ESSENTIAL_AWAY: Final = "EssentialLearnerAway"
"""Reason of Progressing while the others wait for an essential rank."""
ESSENTIAL_FAILED: Final = "EssentialLearnerFailed"
"""Reason of Failed when an essential rank has failed permanently."""
STRANDED_TIMEOUT: Final = timedelta(seconds=60)
"""Time for rank 0 of A3C or IMPALA to finish after the other ranks have."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RingCondition:
    """The condition RingFormed."""

    formed: bool
    reason: str
    message: str

    @property
    def was_formed(self) -> bool:
        """Whether the ring is formed, or has been."""
        return self.reason != FORMING


def assess_ring(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> RingCondition:
    """Assess RingFormed: every ready learner has the plan, an in-peer, and all essential in-peers; none is cut off.

    At first it waits for all learners without a diagnosed problem, so that a start is not mistaken for a loss.
    """
    before = ctx.recorded.condition("RingFormed")
    once, was_true = before.reason not in ("", FORMING, "Suspended"), before.is_true
    same_size = ctx.recorded.learners == len(learners)
    ready = [learner for learner in learners if learner.ready]
    if not once and (not ready or any(not learner.ready and learner.problem is None for learner in learners)):
        return RingCondition(formed=False, reason=FORMING, message="Learners are starting.")
    if not ready:
        return RingCondition(formed=False, reason="NoLearners", message="No learner is ready.")
    answers = (learner.progress for learner in ready if learner.progress is not None)
    if split := describe_split(answers, lambda rank: ctx.plan.learner(rank).address.gossip):
        split = f"{split[0].upper()}{split[1:]}."
    if alone := [learner.name for learner in ready if is_isolated(ctx, learner)]:
        who = f"{alone[0]} receives" if len(alone) == 1 else f"{alone[0]} and {len(alone) - 1} more receive"
        return RingCondition(formed=False, reason=ISOLATED, message=f"{who} from nobody. {split}".rstrip())
    if split:
        return RingCondition(formed=False, reason=SPLIT, message=split)
    silent: LearnerAssessment | None = None
    for learner in ready:
        progress = learner.progress
        if learner.state == FINISHED or len(learners) == 1:
            continue
        if progress is None:
            silent = silent or learner
        elif progress.epoch < ctx.plan.epoch and not (was_true and same_size):
            return _not_formed(once, f"{learner.name} has not loaded plan {ctx.plan.epoch} yet.")
        elif (lack := _describe_missing_peer(ctx, learner, progress)) is not None:
            return _not_formed(once, lack)
    if silent is not None and not was_true:
        return _not_formed(once, describe_silence(ctx, silent))
    return RingCondition(formed=True, reason="Formed", message="Every ready learner has the connections that it needs.")


def describe_silence(ctx: ReconcileContext, learner: LearnerAssessment) -> str:
    """Say that a ready learner has not answered a poll."""
    return f"{learner.name} has not answered the operator at port {pods.http_port(ctx.spec, learner.rank)} yet."


def _describe_missing_peer(ctx: ReconcileContext, learner: LearnerAssessment, progress: LearnerProgress) -> str | None:
    """Describe a learner's missing connection; return None if it has an in-peer and all essential ones."""
    plan = ctx.plan
    needed = set(plan.learner(learner.rank).in_peers) & set(plan.essential_ranks)
    if missing := sorted(needed - set(progress.in_peers)):
        return f"{learner.name} is not connected to {ctx.learner_name(missing[0])}."
    if progress.in_peers:
        return None
    problem = "is connected to no other learner" if plan.essential_ranks else "receives from no neighbour"
    return f"{learner.name} {problem}."


def _not_formed(once: bool, message: str) -> RingCondition:
    return RingCondition(formed=False, reason="Reforming" if once else FORMING, message=message)


def find_absent_essential(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> LearnerAssessment | None:
    """Return the first essential rank that is not ready while other learners are."""
    if not any(learner.ready for learner in learners):
        return None
    return next((each for each in learners if each.rank in ctx.plan.essential_ranks and not each.ready), None)


def find_failed_essential(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> LearnerAssessment | None:
    """Return the first essential rank that has failed permanently."""
    return next((each for each in learners if each.rank in ctx.plan.essential_ranks and each.state == FAILED), None)


def describe_wait(ctx: ReconcileContext, learner: LearnerAssessment) -> str:
    """Describe the wait for an essential rank and the state that it resumes from, without a full stop."""
    return f"the others wait for {learner.name}, which {describe_recovery(ctx, learner)}"


def find_stranded(
    ctx: ReconcileContext, learners: Sequence[LearnerAssessment]
) -> tuple[Sequence[LearnerAssessment], datetime | None]:
    """Return stateless ranks that have finished while rank 0 is still training alone, and a requeue time.

    This happens when rank 0 announced the end, was lost, and resumed from an earlier checkpoint: they wait to be
    released, and it waits for them. They hold no state, so they are replaced and their successors join it.

    Until `STRANDED_TIMEOUT` is over, the result is no ranks and the time at which it will be.
    """
    stateful = [learner for learner in learners if learner.rank in ctx.plan.stateful_ranks]
    finished = [learner for learner in learners if learner.state == FINISHED]
    if not finished or not all(_is_alone(learner) for learner in stateful):
        return (), None
    before = ctx.recorded.condition("RingFormed")
    since = before.last_transition_time if before.is_false else None
    until = (since or ctx.now) + STRANDED_TIMEOUT
    return (finished, None) if until <= ctx.now else ((), until)


def _is_alone(learner: LearnerAssessment) -> bool:
    """Return whether a learner is training without any connection."""
    return (
        learner.ready and learner.state != FINISHED and learner.progress is not None and not learner.progress.in_peers
    )
