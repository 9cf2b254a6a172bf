"""Claims that are bound to a lost node, and so keep their pod from being scheduled.

The operator reads neither Nodes nor PersistentVolumes. It gives up one of its own claims if the scheduler says that the
volume keeps the pod from nodes that have room, and the training on it exists elsewhere. A disk that can move never gets
that far, because the pod is scheduled.
"""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from gala import names
from gala.crd.status_schema import LostPod
from gala_operator import times
from gala_operator.actions import DeleteClaim, plan_deletions
from gala_operator.observed import Observed, ObservedChild, ObservedPod, RunObject
from gala_operator.reconcile.base import lost_nodes
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.lost_nodes import NodeLosses
from gala_operator.reconcile.base.pod_diagnosis import FULL_NODES, UNSCHEDULABLE, VOLUME_LOST, PodProblem
from gala_operator.reconcile.learners import copies

SCHEDULING_DELAY: Final = timedelta(seconds=5)
"""Age of an unschedulable pod at which its claim is given up. It is below `results.HOST_DELAY`."""
DOUBT_DELAY: Final = timedelta(minutes=10)
"""The same if the volume may be usable after all: an autoscaler has this long to add a node in its zone."""
_VOLUME_CONFLICT: Final = re.compile(
    r"volume node affinity conflict|PersistentVolume's node affinity|nodeinfo not found|\[VolumeBinding\]"
)
"""Matches the words of the scheduler's versions for nodes that a bound volume cannot be used on."""
_NODE_COUNTS: Final = re.compile(r"0/(\d+) nodes are available: (\d+) node\(s\) [^,]*?\.( |$)")
"""Matches a message with a single cause. Schedulers 1.27 to 1.29 look only at the node of a local volume."""
_CORDONED: Final = "were unschedulable"


def is_bound_elsewhere(pod: ObservedPod) -> bool:
    """Return whether the pod waits for a node, and its volume rules some out."""
    if pod.deleting or pod.node is not None or (message := pod.scheduling_problem) is None or not pod.claim:
        return False
    if pod.avoids_nodes:  # perhaps the volume's own; its successor will not
        return False
    counts = _NODE_COUNTS.match(message)
    return bool(_VOLUME_CONFLICT.search(message) or (counts and int(counts[2]) < int(counts[1])))


def find_claim(run: RunObject, observed: Observed, name: str | None) -> ObservedChild | None:
    """Return the claim of that name if the operator made it for this run."""
    claims = (each for each in observed.children if each.kind == "PersistentVolumeClaim")
    return next((claim for claim in claims if claim.name == name and claim.owner_uid == run.uid), None)


def find_due_time(pod: ObservedPod, claim: ObservedChild, record: LostPod, patience: timedelta) -> datetime | None:
    """Return the time at which the claim of a pod that `is_bound_elsewhere` counts as lost; None for never."""
    message, since = pod.scheduling_problem or "", record.time or pod.created
    is_full = FULL_NODES.search(message) is not None
    if record.pod_uid and (claim.created or since) <= since:
        # The full nodes may be in the volume's zone.
        return max(since + patience, pod.created + (DOUBT_DELAY if is_full else SCHEDULING_DELAY))
    # No node was seen to be lost, but one may have been drained and then deleted. A volume that was not made for a
    # node may never have fitted any, and neither would the next.
    if is_full or _CORDONED in message or claim.node is None:
        return None
    return max(since, pod.created) + max(patience, DOUBT_DELAY)


def assess_claims(ctx: ReconcileContext, losses: NodeLosses) -> NodeLosses:
    """Return the losses of an active run with the claims that keep its pods from starting."""
    records, problems = dict(losses.records), dict(losses.problems)
    delete, delete_claims, due = list(losses.delete), list(losses.delete_claims), list(losses.due)
    patience = lost_nodes.read_patience(ctx.run)
    for pod in ctx.pods.values():
        claim = find_claim(ctx.run, ctx.observed, pod.claim)
        if claim is not None and claim.deleting and pod.phase == "Pending":
            delete += plan_deletions([pod])  # it would never start, and once it has a node it keeps the claim
        elif not is_bound_elsewhere(pod) or (pod.rank or 0) >= ctx.spec.learners:
            continue
        elif claim is None:
            if losses.is_lost(pod.name) and pod.claim != pod.name:
                problems[pod.name] = _describe(pod, _describe_users_claim(ctx))
        elif (claim.created or pod.created) <= pod.created:  # or the scheduler's message is about its predecessor
            record = records.setdefault(pod.name, LostPod(name=pod.name, time=ctx.now, steps=ctx.recorded.steps))
            at = find_due_time(pod, claim, record, patience or timedelta())
            command = f"kubectl delete pvc {claim.name} --namespace {ctx.run.namespace}"
            if not copies.has_other_copy(ctx, pod, record):
                outlook = f"it may hold the only copy of the training, so it is kept. To give that up: {command}"
            elif patience is None or at is None:
                outlook = f"if that node is gone for good, give up its checkpoints: {command}"
            elif ctx.now < at:
                outlook = f"it is replaced by an empty claim at {times.format_time(at)}"
                outlook += f". To give up its checkpoints now: {command}"
                due.append(at)
            else:
                outlook = "it is replaced by an empty claim"
                delete_claims.append(DeleteClaim(name=claim.name, uid=claim.uid))
                delete += plan_deletions([pod])
            if at is not None:
                problems[pod.name] = _describe(pod, outlook)
            else:
                message = f"{pod.name}: {pod.scheduling_problem} Its claim is bound to a node or zone; {outlook}"
                problems[pod.name] = PodProblem(reason=UNSCHEDULABLE, message=message)
    return replace(
        losses, records=records, problems=problems, delete=tuple(delete), delete_claims=tuple(delete_claims),
        due=tuple(due),
    )  # fmt: skip


def _describe(pod: ObservedPod, outlook: str) -> PodProblem:
    message = f"{pod.name} cannot start: its claim {pod.claim} is bound to a node that is lost; {outlook}"
    return PodProblem(reason=VOLUME_LOST, message=message)


def _describe_users_claim(ctx: ReconcileContext) -> str:
    patch = """--type=merge --patch '{"spec":{"checkpoint":{"volume":{"claimName":"NEW"}}}}'"""
    where = f"--namespace {ctx.run.namespace}"
    return (
        f"the operator never deletes a claim of yours. To use another: kubectl patch galarun {ctx.run.name} {where}"
        f" {patch} && kubectl delete pod {where} --selector {names.LABEL_RUN}={ctx.run.name}"
        " --field-selector status.phase=Pending"
    )
