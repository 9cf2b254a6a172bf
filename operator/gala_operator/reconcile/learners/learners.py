"""Assessment of one learner from its pod, its last poll and the status, and the action that its pod needs.

Running pods are never touched here: only terminated pods are deleted, and only missing ones are created. For
learners that share a pod see `shared_pods`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from gala.crd.status_schema import LEARNER_STATES, LearnerStatus
from gala.placement import pods
from gala_operator.observed import LearnerProgress, ObservedPod
from gala_operator.reconcile.base import conditions, failure_policy, pod_diagnosis
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.failure_policy import FailureHistory, PodFailure
from gala_operator.reconcile.base.pod_diagnosis import PodProblem
from gala_operator.reconcile.children.children import ChildrenDiff

WORKING: Final = frozenset({"training", "waiting"})
"""States of a training learner. It alternates between them too often for a status write each time."""
FINISHED: Final = "finished"
FAILED: Final = "failed"
BACKING_OFF: Final = "backing off"
LOST: Final = "lost"
"""State of a learner whose pod is on a lost node."""
_RESTART_WINDOW: Final = timedelta(seconds=60)
"""Time after a restart for which the last failure or disruption explains why a learner is not ready."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LearnerAssessment:
    """The state of one rank, and the action that its pod needs."""

    rank: int
    name: str
    """Its name in messages, which is its pod's unless it shares the pod."""
    pod: ObservedPod | None
    history: FailureHistory
    """Includes the failure of the current pod."""
    state: str
    """pending, starting, training, waiting, stopping, finished, backing off, failed or lost."""
    progress: LearnerProgress | None
    """The last poll of the current pod."""
    problem: PodProblem | None = None
    """The reason why it may not become ready by itself."""
    create: bool = False
    delete: bool = False
    requeue_at: datetime | None = None
    disrupted: bool = False
    """The cluster has ended, or is ending, its current or last pod, which is to be replaced."""
    last_disruption: PodFailure | None = None
    failed_nodes: tuple[str, ...] = ()
    """The nodes that its next pod avoids; see `failed_nodes`."""
    is_process_ready: bool = True
    """In a shared pod: whether the supervisor reports this learner as ready."""
    failure: PodProblem | None = None
    """In a shared pod: a description of its last failure. It may be ready again before that failure is noticed."""
    command: str | None = None
    """In a shared pod: `pod_status.START` or `STOP`, if it needs either."""

    @property
    def ready(self) -> bool:
        """Whether it is training, or has finished and serves its files."""
        return is_ready(self.pod) and self.is_process_ready


def is_isolated(ctx: ReconcileContext, learner: LearnerAssessment) -> bool:
    """Return whether a training learner receives from nobody. Until it is polled, the status remembers."""
    known = bool(ctx.entry(learner.rank).isolated) if learner.progress is None else learner.progress.is_isolated
    return known and learner.ready and learner.state in WORKING


def is_ready(pod: ObservedPod | None) -> bool:
    """Return whether a pod is running, ready and not being deleted."""
    return pod is not None and pod.ready and pod.phase == "Running" and not pod.deleting


def assess_learner(ctx: ReconcileContext, rank: int, diff: ChildrenDiff) -> LearnerAssessment:
    """Return the state of one rank and the action that its pod needs."""
    return with_disruption(ctx, _assess_pod(ctx, rank, diff))


def with_disruption(ctx: ReconcileContext, learner: LearnerAssessment) -> LearnerAssessment:
    """Return the assessment with the last disruption of the learner's pod, and the loss of its node or claim."""
    # A rank that joins a shared pod must not take an old disruption for a new one.
    last = PodFailure.from_status(ctx.entry(pods.first_rank(ctx.spec, learner.rank)).last_disruption)
    pod, name = learner.pod, ctx.pod_name(learner.rank)
    found = _find_disruption(ctx, name, pod)
    is_new = found is not None and (last is None or last.pod_uid != found.pod_uid)
    # The successor may exist already, if the status write of the reconcile that created it was lost.
    disrupted = found is not None and (is_new or pod is None or pod.uid == found.pod_uid)
    learner = replace(learner, disrupted=disrupted, last_disruption=found if is_new else last)
    is_successor = learner.last_disruption is not None or learner.history.last is not None
    if is_successor and pod is not None and not (learner.ready or learner.requeue_at) and is_just_restarted(ctx, pod):
        learner = replace(learner, requeue_at=pod.created + _RESTART_WINDOW)
    if (problem := ctx.losses.problems.get(name)) is None or learner.state == FAILED:
        return learner
    is_there = pod is not None and pod.node is not None and learner.state not in (FINISHED, "stopping")
    return replace(learner, state=LOST if is_there else learner.state, problem=problem, command=None)


def _find_disruption(ctx: ReconcileContext, name: str, pod: ObservedPod | None) -> PodFailure | None:
    """Return the disruption of the pod of that name, or of its predecessor."""
    victim = pod if pod is not None and pod.disrupted else ctx.observed.disrupted_pods.get(name)
    if victim is not None:
        return failure_policy.record_disruption(victim, ctx.now)
    lost = next((each for each in ctx.recorded.lost_pods or () if each.name == name), None)
    if lost is None or not lost.pod_uid or (pod is not None and pod.uid == lost.pod_uid):
        return None
    message = f"node {lost.node} stopped responding"
    return PodFailure(pod_uid=lost.pod_uid, reason=pod_diagnosis.NODE_LOST, message=message, time=lost.time or ctx.now)


def _assess_pod(ctx: ReconcileContext, rank: int, diff: ChildrenDiff) -> LearnerAssessment:
    name = ctx.pod_name(rank)
    pod = ctx.pods.get(name)
    entry = ctx.entry(rank)
    history = FailureHistory.from_status(entry)
    progress = ctx.observed.progress.get(rank)
    if pod is None or progress is None or progress.pod_uid != pod.uid:
        progress = None
    if pod is None:
        return assess_missing(ctx, rank, history, diff)
    if pod.deleting:
        return LearnerAssessment(
            rank=rank, name=name, pod=pod, history=history, state="stopping", progress=progress,
            problem=pod_diagnosis.diagnose_deletion(pod, ctx.now),
            requeue_at=pod_diagnosis.next_diagnosis_time([pod], ctx.now),
        )  # fmt: skip
    if failure_policy.has_failed(pod):
        return _assess_failed(ctx, rank, pod, history)
    if pod.phase == "Failed" or (pod.phase == "Succeeded" and (pod.disrupted or not has_finished(progress, entry))):
        return _assess_ended_early(ctx, rank, pod, history)
    state = derive_state(pod, progress, entry, is_ready=is_ready(pod))
    why = None
    if not is_ready(pod) and state != FINISHED:
        why = pod_diagnosis.diagnose_startup(pod, ctx.now) or explain_restart(ctx, name, pod, history)
    return LearnerAssessment(
        rank=rank, name=name, pod=pod, history=history, state=state, progress=progress, problem=why
    )


def disable_replacement(learner: LearnerAssessment) -> LearnerAssessment:
    """Return the assessment for a finishing run, in which no pod is replaced and any failure is final."""
    if learner.state == BACKING_OFF and (learner.pod is None or learner.pod.phase != "Running"):
        return replace(
            learner, state=FAILED, problem=pod_diagnosis.diagnose_failures(learner.name, learner.history, limit=0)
        )
    if learner.create:
        return replace(learner, state="pending", problem=None, create=False, disrupted=False)
    return replace(learner, disrupted=False)


def assess_missing(ctx: ReconcileContext, rank: int, history: FailureHistory, diff: ChildrenDiff) -> LearnerAssessment:
    """Assess a rank that has no pod."""
    name, pod_name = ctx.learner_name(rank), ctx.pod_name(rank)
    limit, now = ctx.spec.run_policy.backoff_limit, ctx.now
    if history.is_final(limit):
        why = pod_diagnosis.diagnose_failures(name, history, limit)
        return LearnerAssessment(
            rank=rank, name=name, pod=None, history=history, state=FAILED, progress=None, problem=why
        )
    why = explain_restart(ctx, name, None, history)
    retry_at = history.retry_at(ctx.settings, now)
    if retry_at is not None and retry_at > now:
        return LearnerAssessment(
            rank=rank, name=name, pod=None, history=history, state=BACKING_OFF, progress=None, problem=why,
            requeue_at=retry_at,
        )  # fmt: skip
    conflict = diff.claims.get(pod_name)
    if ctx.is_name_taken(pod_name):
        conflict = f"pod {pod_name} of an earlier run still exists"
    if conflict is not None and not (pod_name in diff.claims and pod_name in ctx.losses.records):  # being replaced
        why = PodProblem(reason=pod_diagnosis.NAME_CONFLICT, message=conflict)
    create = conflict is None and diff.conflict is None
    if create and (refusal := conditions.get_refusal(ctx.recorded)):
        why = PodProblem(reason=conditions.REFUSED, message=refusal)  # the ring forms without it
    # Report a pod that this reconcile creates as starting, which saves a second status write.
    return LearnerAssessment(
        rank=rank, name=name, pod=None, history=history, state="starting" if create else "pending", progress=None,
        problem=why, create=create,
    )  # fmt: skip


def _assess_failed(ctx: ReconcileContext, rank: int, pod: ObservedPod, before: FailureHistory) -> LearnerAssessment:
    limit = ctx.spec.run_policy.backoff_limit
    after = failure_policy.decide_restart(
        pod, before, limit=limit, now=ctx.now, settings=ctx.settings, has_trained=ctx.has_trained
    )
    return LearnerAssessment(
        rank=rank, name=pod.name, pod=pod, history=after.history, state=FAILED if after.is_final else BACKING_OFF,
        progress=None, problem=pod_diagnosis.diagnose_failures(pod.name, after.history, limit), delete=after.delete,
        requeue_at=after.requeue_at,
    )  # fmt: skip


def _assess_ended_early(
    ctx: ReconcileContext, rank: int, pod: ObservedPod, history: FailureHistory
) -> LearnerAssessment:
    """Replace, without counting a failure, a pod that was disrupted or exited because an older plan omitted it."""
    at = failure_policy.replaceable_at(pod)
    return LearnerAssessment(
        rank=rank, name=pod.name, pod=pod, history=history, state="pending", progress=None,
        delete=at <= ctx.now, requeue_at=at,
    )  # fmt: skip


def has_finished(progress: LearnerProgress | None, entry: LearnerStatus) -> bool:
    """Return whether a pod that exited with 0 had finished training, which is assumed unless it was last seen
    training.
    """
    return entry.state not in WORKING if progress is None else progress.state == FINISHED


def derive_state(pod: ObservedPod, progress: LearnerProgress | None, entry: LearnerStatus, *, is_ready: bool) -> str:
    """Return the state of a learner whose pod has not failed. `entry` is its last entry in the status."""
    if pod.phase == "Succeeded":
        return FINISHED
    if pod.phase == "Pending":
        return "pending" if pod.scheduling_problem is not None else "starting"
    if not is_ready:
        return "starting"
    if progress is None:
        # The operator has restarted and has not polled it yet.
        return entry.state if entry.state in WORKING or entry.state == FINISHED else "starting"
    return progress.state if progress.state in LEARNER_STATES else "training"


def is_just_restarted(ctx: ReconcileContext, pod: ObservedPod | None) -> bool:
    """Return whether the end of a pod's predecessor still explains that it is not ready. Later it has its own cause."""
    return pod is None or ctx.now < pod.created + _RESTART_WINDOW


def explain_restart(
    ctx: ReconcileContext, name: str, pod: ObservedPod | None, history: FailureHistory
) -> PodProblem | None:
    """Return the last failure as the reason why its successor is not ready, but only shortly after the restart."""
    if history.last is None or (pod is not None and pod.attempt != history.failures) or not is_just_restarted(ctx, pod):
        return None
    since = (ctx.now if pod is None else pod.created) - history.last.time
    if abs(since) > history.delay(ctx.settings) + _RESTART_WINDOW:
        return None
    return pod_diagnosis.diagnose_failures(name, history, ctx.spec.run_policy.backoff_limit)
