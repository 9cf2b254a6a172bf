"""Learners that share a pod (`worker.learnersPerPod` above 1): their assessment, and the actions that they need.

While the pod runs, its supervisor restarts failed learners and counts their failures, and the status copies its report.
A new pod inherits the counts from the status. Where a learner with a pod of its own would be deleted or created, the
supervisor is asked to stop or start it, so that the others in the pod are not disturbed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final

from gala import names
from gala.formats import pod_status
from gala.placement import pods
from gala_operator.actions import DeletePod, WorkerRequest, plan_deletions
from gala_operator.observed import ObservedPod
from gala_operator.reconcile.base import failure_policy, pod_diagnosis
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.failure_policy import FailureHistory
from gala_operator.reconcile.base.pod_diagnosis import PodProblem
from gala_operator.reconcile.children.children import ChildrenDiff
from gala_operator.reconcile.learners import learners
from gala_operator.reconcile.learners.learners import BACKING_OFF, FAILED, FINISHED, LearnerAssessment

UNREACHABLE: Final = "SupervisorUnreachable"
"""Reason of PodsReady while a ready pod's supervisor has not answered a poll."""


def assess_learner(ctx: ReconcileContext, rank: int, diff: ChildrenDiff) -> LearnerAssessment:
    """Return the state of one rank, and the action that it or its pod needs."""
    pod, history = ctx.pod_of(rank), ctx.history(rank)
    if pod is None:
        return learners.with_disruption(ctx, learners.assess_missing(ctx, rank, history, diff))
    name, progress = ctx.learner_name(rank), ctx.observed.progress.get(rank)
    learner = LearnerAssessment(
        rank=rank,
        name=name,
        pod=pod,
        history=history,
        state="starting",
        progress=progress if progress is not None and progress.pod_uid == pod.uid else None,
        is_process_ready=False,
        failure=pod_diagnosis.diagnose_failures(name, history, ctx.spec.run_policy.backoff_limit),
    )
    return learners.with_disruption(ctx, _assess_in_pod(ctx, learner, pod))


def _assess_in_pod(ctx: ReconcileContext, learner: LearnerAssessment, pod: ObservedPod) -> LearnerAssessment:
    entry, report = ctx.entry(learner.rank), ctx.supervised(learner.rank)
    # As with a pod of its own, a lowered backoffLimit does not end a learner that is running.
    is_down = entry.state == FAILED if report is None else report.state == pod_status.FAILED
    if (is_down or failure_policy.has_failed(pod)) and learner.history.is_final(ctx.spec.run_policy.backoff_limit):
        return replace(learner, state=FAILED, progress=None, problem=learner.failure)
    if pod.deleting:
        return replace(learner, state="stopping", problem=pod_diagnosis.diagnose_deletion(pod, ctx.now))
    has_exited = pod.phase == "Succeeded" if report is None else report.state == pod_status.FINISHED
    if has_exited and pod.phase != "Failed" and not pod.disrupted and learners.has_finished(learner.progress, entry):
        return replace(learner, state=FINISHED)
    if pod.phase in ("Succeeded", "Failed"):
        return _assess_ended(ctx, learner, pod)
    if report is None or report.state in (pod_status.STARTING, pod_status.RUNNING):
        return _assess_running(ctx, learner, pod, report)
    if report.state in (pod_status.BACKOFF, pod_status.FAILED):
        return replace(learner, state=BACKING_OFF, progress=None, problem=learner.failure)
    # It was stopped, or exited before it had finished. Its next process must not read an outdated plan.
    supervisor = ctx.supervisor(pod)
    can_start = supervisor is not None and supervisor.epoch >= ctx.plan.epoch
    command = pod_status.STOP if has_exited else pod_status.START if can_start else None
    return replace(learner, state="pending", progress=None, command=command)


def _assess_running(
    ctx: ReconcileContext, learner: LearnerAssessment, pod: ObservedPod, report: pod_status.LearnerState | None
) -> LearnerAssessment:
    entry = ctx.entry(learner.rank)
    is_unpolled = ctx.supervisor(pod) is None
    # After a restart of the operator the status stands in for the report.
    is_up = is_unpolled and entry.ready if report is None else report.ready
    learner = replace(learner, is_process_ready=is_up)
    state = learners.derive_state(pod, learner.progress, entry, is_ready=learner.ready)
    if learner.ready:
        return replace(learner, state=state)
    why = pod_diagnosis.diagnose_startup(pod, ctx.now) or learners.explain_restart(
        ctx, learner.name, None, learner.history
    )
    if why is None and is_unpolled and learners.is_ready(pod):
        message = f"{pod.name} is ready, but has not answered the operator at port {names.PORT_SUPERVISOR} yet"
        why = PodProblem(reason=UNREACHABLE, message=message)
    return replace(learner, state=state, problem=why)


def _assess_ended(ctx: ReconcileContext, learner: LearnerAssessment, pod: ObservedPod) -> LearnerAssessment:
    """Assess a rank that needs a new pod. The old one is deleted once the failures of all its ranks are recorded."""
    at: datetime = failure_policy.replaceable_at(pod)
    learner = replace(learner, state="pending", progress=None)
    if learner.history.has_counted(pod):
        at = learner.history.retry_at(ctx.settings, ctx.now) or ctx.now
        learner = replace(learner, state=BACKING_OFF, problem=learner.failure)
    ranks = pods.ranks_in_pod(ctx.spec, learner.rank)
    if any(ctx.history(rank) != FailureHistory.from_status(ctx.entry(rank)) for rank in ranks):
        return replace(learner, requeue_at=ctx.now + failure_policy.STATUS_WRITE_DELAY)
    return replace(learner, delete=at <= ctx.now, requeue_at=at)


def encode_failures(ctx: ReconcileContext, members: Iterable[LearnerAssessment]) -> str:
    """Return the value of GALA_FAILURES for a new pod with these learners; empty if it needs none."""
    if not ctx.is_shared:
        return ""
    histories = {learner.rank: learner.history for learner in members}
    environment = pod_status.failures_environment(
        {rank: history.failures for rank, history in histories.items()},
        [rank for rank, history in histories.items() if history.is_misconfigured],
    )
    return environment.get(pod_status.ENV_FAILURES, "")


def plan_stops(
    ctx: ReconcileContext, leaving: Sequence[LearnerAssessment]
) -> tuple[tuple[DeletePod, ...], tuple[WorkerRequest, ...]]:
    """Return the actions that end these learners: a command in a shared pod that runs, else the pod's deletion."""
    supervised = [each for each in leaving if ctx.is_shared and each.pod is not None and each.pod.phase == "Running"]
    ranks = {learner.rank for learner in supervised}
    deletions = plan_deletions(learner.pod for learner in leaving if learner.rank not in ranks)
    return deletions, plan_commands(replace(learner, command=pod_status.STOP) for learner in supervised)


def plan_commands(members: Iterable[LearnerAssessment]) -> tuple[WorkerRequest, ...]:
    """Return the requests to the supervisors of the learners that have a `command`."""
    return tuple(
        WorkerRequest(ip=pod.ip, port=names.PORT_SUPERVISOR, path=pod_status.command_path(each.rank, each.command))
        for each in members
        if each.command is not None and (pod := each.pod) is not None and pod.ip is not None and not pod.deleting
    )
