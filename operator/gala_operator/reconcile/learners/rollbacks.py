"""Rollbacks: the run's training goes back, because every process that had it is gone and the successors have less.

`learnerStatuses[].incarnation` names the process of each stateful rank that is known to have the training which
`status.steps` counts. A new process gets that mark once it has reached those steps, and one that has ended loses it
once the others have trained on. While no marked process is left, `status.steps` stands still until the successors have
answered, since any of them may have the newest checkpoint.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from gala.crd.status_schema import Rollback, RunStatus
from gala.formats.complaints import find_unsaved
from gala_operator import times
from gala_operator.observed import LearnerProgress
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.failure_policy import MAX_MESSAGE
from gala_operator.reconcile.learners.learners import FAILED, LOST, LearnerAssessment, is_ready

START_TIMEOUT: Final = timedelta(seconds=45)
"""Age up to which a pod that has a problem, such as its predecessor's failure, is still expected to answer."""
NO_DURABLE_CHECKPOINTS: Final = "the run has neither claims nor storage"
_REBOOTED: Final = ("Unknown", "ContainerStatusUnknown")
"""Reasons of a container that was running when its node went down."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Continuity:
    """The processes that have the run's training, and its steps."""

    incarnations: Mapping[int, int | None]
    """The next `learnerStatuses[].incarnation`, by rank."""
    steps: int | None = None
    """The next `status.steps`; None if the responses do not name their processes."""
    rollback: Rollback | None = None
    """The rollback that this reconcile has found."""

    def to_status(self, before: RunStatus) -> RunStatus:
        """Return `status.rollbacks` and `status.lastRollback`."""
        if self.rollback is None:
            return RunStatus(rollbacks=before.rollbacks, last_rollback=before.last_rollback)
        return RunStatus(rollbacks=(before.rollbacks or 0) + 1, last_rollback=self.rollback)


def recall_continuity(ctx: ReconcileContext) -> Continuity:
    """Return what the last status says."""
    return Continuity(incarnations={rank: ctx.entry(rank).incarnation for rank in ctx.plan.stateful_ranks})


def assess_continuity(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> Continuity:
    """Mark the new processes that have the run's training, or find that it has gone back."""
    marks, recorded = dict(recall_continuity(ctx).incarnations), ctx.recorded.steps or 0
    answers = {rank: each for rank, each in ctx.observed.progress.items() if each.state != "starting"}
    if not any(each.incarnation for each in answers.values()):
        return Continuity(incarnations=marks)
    live = {
        each.rank: answers[each.rank]
        for each in learners
        if each.rank in answers and each.progress is not None and each.state != LOST
    }
    stateful = [each for rank, each in live.items() if rank in marks]
    marked = [each.global_steps for rank, each in answers.items() if each.incarnation == marks.get(rank, -1)]
    if not any(each.incarnation == marks[each.rank] for each in stateful):
        recorded = max([recorded, *marked])
        if not stateful:
            return Continuity(incarnations=marks, steps=recorded)
        # Without any mark, as after an upgrade, these processes may themselves have made the recorded steps.
        source, steps = _find_source(stateful, are_new=any(marks.values()))
        if steps < recorded:
            if any(_may_bring_more(ctx, each) for each in learners if each.rank in marks and each.rank not in live):
                return Continuity(incarnations=marks, steps=recorded)
            return Continuity(
                incarnations={each.rank: each.incarnation for each in stateful},
                steps=max(each.global_steps for each in stateful),
                rollback=_explain(ctx, learners, source, recorded, steps),
            )
    arrived = [each for each in stateful if each.global_steps >= recorded]
    counted = (*arrived, *(each for rank, each in live.items() if rank not in marks))
    if any(each.global_steps > recorded and is_ready(ctx.pod_of(each.rank)) for each in arrived):
        marks |= {rank: None for rank in marks if _has_ended(ctx, rank, live.get(rank))}
    return Continuity(
        incarnations=marks | {each.rank: each.incarnation for each in arrived},
        steps=max([*marked, *(each.global_steps for each in counted)], default=recorded),
    )


def _has_ended(ctx: ReconcileContext, rank: int, answer: LearnerProgress | None) -> bool:
    """Return whether a rank's marked process is known to have ended. One that only does not answer may return."""
    if answer is not None and answer.incarnation != ctx.entry(rank).incarnation:
        return True
    return (pod := ctx.pod_of(rank)) is None or pod.phase != "Running"


def _find_source(answers: Sequence[LearnerProgress], *, are_new: bool) -> tuple[LearnerProgress, int]:
    """Return the process from whose state the run continues, and that state's steps.

    One that began with a peer's state has it from another of these.
    """
    starts = [(each, each.start.global_steps) for each in answers if each.start and each.start.origin != "peer"]
    found = starts if are_new and starts else [(each, each.global_steps) for each in answers]
    return max(found, key=lambda pair: pair[1])


def _may_bring_more(ctx: ReconcileContext, learner: LearnerAssessment) -> bool:
    """Return whether a stateful learner that has not answered is worth waiting for."""
    pod = learner.pod
    if learner.state in (FAILED, LOST) or not (ctx.has_durable_checkpoints or (pod and pod.phase == "Running")):
        return False
    is_young = pod is not None and not pod.has_exited and ctx.now < pod.created + START_TIMEOUT
    return learner.problem is None or is_young or learner.rank in ctx.plan.essential_ranks


def _explain(
    ctx: ReconcileContext, learners: Sequence[LearnerAssessment], source: LearnerProgress, before: int, after: int
) -> Rollback:
    name, origin = ctx.learner_name(source.rank), source.start and source.start.origin
    if origin == "none":
        reason, found = "NoCheckpoint", f"{name} found no checkpoint"
    elif origin in ("checkpoint", "storage"):
        reason, found = "OldCheckpoint", f"{name} resumed from the newest checkpoint that it could reach"
    else:
        reason, found = "Restarted", f"{name} started again"
    if failure := find_unsaved((each.kind, each.message) for each in ctx.recorded.complaints or ()):
        reason, found = "CheckpointsFailed", f"{found}; it had not been saved: {failure}"
    elif origin == "none" and not ctx.has_durable_checkpoints:
        found = f"{found}: {NO_DURABLE_CHECKPOINTS}"
    message = f"The training went back from {before:,} to {after:,} steps: {_describe_end(ctx, learners)}, and {found}"
    message += _locate_newer(ctx, learners, before)
    return Rollback(
        from_steps=before, to_steps=after, reason=reason, message=f"{message[: MAX_MESSAGE - 1]}.", time=ctx.now
    )


def _describe_end(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> str:
    """Say what ended the last process that had the training. An incarnation is about the time of its pod's creation."""
    marks = recall_continuity(ctx).incarnations
    began = {rank: times.from_milliseconds(mark).replace(microsecond=0) for rank, mark in marks.items() if mark}
    if began and ctx.recorded.start_time is not None and ctx.recorded.start_time > max(began.values()):
        return "the run was suspended"
    ends = [
        (end.time, each.name, "its node went down" if end.reason in _REBOOTED else end.reason)
        for each in learners
        for end in (each.history.last, each.last_disruption)
        if end is not None and each.rank in began and end.time >= began[each.rank]
    ]
    if not ends:
        if len(began) == 1:
            return f"{ctx.learner_name(*began)}, the last learner that had it, was deleted or lost"
        return "every pod that had it was deleted or lost"
    _, name, cause = max(ends)
    return f"{name}, the last learner that had it, ended ({cause})"


def _locate_newer(ctx: ReconcileContext, learners: Sequence[LearnerAssessment], steps: int) -> str:
    """Return a further sentence on the claim of an absent learner that had the training; empty if there is none."""
    for each in learners:
        pod, is_absent = each.pod, each.progress is None or each.progress.state == "starting" or each.state == LOST
        has_claim = ctx.spec.checkpoint.volume is not None and not (pod and pod.temporary_output)
        if is_absent and has_claim and ctx.entry(each.rank).incarnation:
            return (
                f". A checkpoint of up to {steps:,} steps may be on the claim {ctx.pod_name(each.rank)}; when"
                f" {each.name} returns, the training with more steps continues"
            )
    return ""


def describe_recovery(ctx: ReconcileContext, learner: LearnerAssessment) -> str:
    """Say which state an absent essential learner will continue from, in words that follow its name."""
    if any(_has_training(ctx, rank, learner) for rank in ctx.plan.stateful_ranks if rank != learner.rank):
        return "resumes from their state"
    restarts_in_pod = ctx.supervised(learner.rank) is not None and learner.pod is not None and learner.pod.ready
    if not ctx.has_durable_checkpoints and not restarts_in_pod:
        return f"starts over when it is back: {NO_DURABLE_CHECKPOINTS}"
    return "resumes from its last checkpoint, if it has one"


def _has_training(ctx: ReconcileContext, rank: int, absent: LearnerAssessment) -> bool:
    """Return whether a rank's process has the run's training. One on a node that has gone may still look ready."""
    pod, answer, other = ctx.pod_of(rank), ctx.observed.progress.get(rank), absent.pod
    if pod is None or not is_ready(pod) or answer is None or answer.pod_uid != pod.uid:
        return False
    lost = {each.node for each in ctx.losses.records.values() if each.time is not None and each.time >= pod.created}
    if other is not None and other.termination_reason in _REBOOTED:
        lost.add(other.node)
    return answer.incarnation == ctx.entry(rank).incarnation and (pod.node is None or pod.node not in lost)
