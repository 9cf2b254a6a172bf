"""The nodes on which a learner's pods have just failed, and which its next pod avoids.

After one failure the pod only prefers other nodes, so it starts at once even if there are none. But the scheduler's
scores favour an empty node, which a broken one soon is. After further failures the pod therefore requires another.

The operator reads no Nodes, so only the scheduler can tell whether there is another. If there is, but it is full or the
pod's volume rules it out, the pod waits for `ROOM_TIMEOUT`. A pod that stays unschedulable is replaced by one that
avoids no node. Karpenter needs that too, because it adds no node for a pod that selects nodes by name.

Learners that share a pod are restarted inside it. That pod is moved once all of them keep failing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from gala import names
from gala.crd.status_schema import MAX_FAILED_NODES, LostPod
from gala.formats import pod_status
from gala.placement import pods
from gala_operator import times
from gala_operator.actions import Manifest
from gala_operator.manifests import avoidance
from gala_operator.observed import ObservedPod
from gala_operator.reconcile.base import conditions, failure_policy
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.failure_policy import FailureHistory
from gala_operator.reconcile.base.pod_diagnosis import FULL_NODES, UNSCHEDULABLE, PodProblem
from gala_operator.reconcile.learners import copies, lost_claims
from gala_operator.reconcile.learners.learners import LearnerAssessment, explain_restart, is_ready

REJECTED: Final = "UnexpectedAdmissionError"
"""The kubelet's reason for a pod that it cannot give a device. It is no failure, but the next pod would meet it too."""
ROOM_TIMEOUT: Final = timedelta(minutes=10)
"""Time for another job to end, an autoscaler to add a node, or the user to give up a volume."""


def with_failed_nodes(ctx: ReconcileContext, learner: LearnerAssessment) -> LearnerAssessment:
    """Return the assessment with the nodes to avoid, and with the deletion of a pod that finds no other."""
    pod, nodes = learner.pod, tuple(ctx.entry(learner.rank).failed_nodes or ())
    if pod is None:
        # An admission policy may forbid the affinity.
        is_refused = learner.problem is not None and learner.problem.reason == conditions.REFUSED
        return replace(learner, failed_nodes=() if is_refused and not conditions.is_over_quota(ctx.recorded) else nodes)
    if pod.node is not None and (failure_policy.has_failed(pod) or pod.termination_reason == REJECTED):
        nodes = _add_node(nodes, pod.node)
    elif pod.node is not None and _fails_in_place(ctx, learner.rank, pod):
        nodes, ranks = _add_node(nodes, pod.node), pods.ranks_in_pod(ctx.spec, learner.rank)
        is_recorded = all(ctx.history(rank) == FailureHistory.from_status(ctx.entry(rank)) for rank in ranks)
        learner = replace(learner, delete=is_recorded, requeue_at=ctx.now + failure_policy.STATUS_WRITE_DELAY)
    elif is_ready(pod) and (ctx.now - pod.created).total_seconds() >= names.HEALTHY_SECONDS:
        nodes = ()
    elif _finds_no_other_node(pod):
        due, problem = _assess_wait(ctx, learner, pod, nodes)
        learner = replace(learner, problem=problem)
        if ctx.now < due:
            return replace(learner, failed_nodes=nodes, requeue_at=due)
        # The nodes leave the status before the pod is deleted, or its successor might avoid them again.
        return replace(learner, delete=not nodes, requeue_at=ctx.now + failure_policy.STATUS_WRITE_DELAY)
    return replace(learner, failed_nodes=nodes)


def avoid_failed_nodes(pod: Manifest, members: Sequence[LearnerAssessment]) -> Manifest:
    """Return the new pod of these learners with an affinity against the nodes on which they have failed."""
    nodes = sorted({node for each in members for node in each.failed_nodes})
    is_repeated = any(each.history.failures > 1 for each in members)
    was_rejected = any(each.last_disruption and each.last_disruption.reason == REJECTED for each in members)
    return avoidance.avoid_nodes(pod, nodes, is_required=is_repeated or was_rejected)


def _assess_wait(
    ctx: ReconcileContext, learner: LearnerAssessment, pod: ObservedPod, nodes: Sequence[str]
) -> tuple[datetime, PodProblem | None]:
    """Return until when an unschedulable pod avoids `nodes`, and the reason to report.

    The scheduler's message would blame an affinity that the user did not write.
    """
    due = pod.created + timedelta(seconds=ctx.settings.restart_seconds)
    is_tied = lost_claims.is_bound_elsewhere(replace(pod, avoids_nodes=False))
    ends = [each for each in (learner.history.last, learner.last_disruption) if each and each.node in nodes]
    if not ends or not (is_tied or FULL_NODES.search(pod.scheduling_problem or "")):
        return due, explain_restart(ctx, learner.name, None, learner.history)
    # Counted from the failure, so that a pod that is released and created again does not wait for ever.
    last = max(ends, key=lambda each: each.time)
    due = max(due, min(last.time + learner.history.delay(ctx.settings), pod.created) + ROOM_TIMEOUT)
    obstacle = "The other nodes are full"
    if is_tied:
        obstacle = (
            f"Its claim {pod.claim} rules out other nodes, which spec.storage would not. To move it without the claim's"
            f" checkpoints: kubectl delete pvc {pod.claim} --namespace {ctx.run.namespace}"
        )
    message = (
        f"{learner.name} failed{last.place} ({last}), and waits for another node until {times.format_time(due)}."
        f" {obstacle}"
    )
    return due, PodProblem(reason=UNSCHEDULABLE, message=message)


def _finds_no_other_node(pod: ObservedPod) -> bool:
    return pod.avoids_nodes and pod.scheduling_problem is not None and not (pod.gates or pod.deleting)


def _add_node(nodes: Sequence[str], node: str) -> tuple[str, ...]:
    return (*(each for each in nodes if each != node), node)[-MAX_FAILED_NODES:]


def _fails_in_place(ctx: ReconcileContext, rank: int, pod: ObservedPod) -> bool:
    """Return whether all learners of a running shared pod are down after repeated failures, and it may be deleted."""
    own = ctx.supervised(rank)
    if own is None or own.state != pod_status.BACKOFF or pod.phase != "Running":
        return False
    reports = (ctx.supervised(each) for each in pods.ranks_in_pod(ctx.spec, rank))
    down = (pod_status.BACKOFF, pod_status.FAILED)
    if not all(report is not None and report.state in down and report.failures > 1 for report in reports):
        return False
    return not copies.holds_only_copy(ctx, pod, LostPod(steps=ctx.recorded.steps))
