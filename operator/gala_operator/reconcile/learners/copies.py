"""Whether the training in a pod or on its claim also exists elsewhere. The only copy is never given up."""

from __future__ import annotations

from typing import Final

from gala import names
from gala.algorithms import ALGORITHMS
from gala.crd.status_schema import LostPod
from gala.placement import pods
from gala_operator.observed import ObservedPod
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.children.children import select_claims
from gala_operator.reconcile.children.volumes import is_ephemeral
from gala_operator.reconcile.learners.learners import FINISHED, WORKING, is_ready

MIN_SHARE_OF_STEPS: Final = 0.9
"""Share of the run's steps at the loss that another learner must have. With fewer it may have started over since."""


def holds_only_copy(ctx: ReconcileContext, pod: ObservedPod, record: LostPod) -> bool:
    """Return whether deleting a pod of an active run could lose the training. Its claim would stay."""
    has_claim = ctx.spec.checkpoint.volume is not None and not pod.temporary_output
    may_have_trained = pod.phase == "Running" and (ctx.has_trained or pod.marked_time is not None)
    return may_have_trained and not has_claim and not has_other_copy(ctx, pod, record)


def refuse_suspension(ctx: ReconcileContext) -> str:
    """Return why a suspension has to wait, with the remedies; empty if it loses no training, or may."""
    holders = {
        rank: pod
        for rank in ctx.plan.stateful_ranks
        if (pod := ctx.pod_of(rank)) is not None and pod.is_live and pod.phase == "Running"
    }
    may_have_trained = bool(holders) and (ctx.has_trained or any(map(is_ready, holders.values())))
    if not ctx.spec.run_policy.suspend or not may_have_trained or is_ephemeral(ctx.run):
        return ""
    # A learner that is not ready may have yet to take the others' state.
    all_starting = not any(map(is_ready, holders.values()))
    if any(ctx.can_save(rank) and (all_starting or is_ready(pod)) for rank, pod in holders.items()):
        return ""
    remedy = "It is suspended once a learner can save it"
    if ctx.spec.storage is None and all(pod.temporary_output for pod in holders.values()):
        remedy = "Let the run finish"
        if len({pod.name for pod in holders.values()}) > 1:
            remedy += ", or set spec.checkpoint.volume.size and delete one pod, whose successor saves it on a claim"
    return (
        f"The run is not suspended, because its pods have the only copy of its training. {remedy}. To give it up:"
        f" kubectl delete pod --namespace {ctx.run.namespace} --selector {names.LABEL_RUN}={ctx.run.name}"
    )


def count_kept_learners(ctx: ReconcileContext) -> int:
    """Return the learners that a scale-down must keep until one of `spec.learners` has the training; 0 for none."""
    holders = [
        rank
        for rank, entry in ctx.entries.items()
        if rank >= ctx.spec.learners and entry.state in (*WORKING, FINISHED)
        if (pod := ctx.pod_of(rank)) is not None and pod.is_live and pod.phase == "Running"
    ]
    is_needed = (
        holders and ctx.has_trained and ALGORITHMS[ctx.spec.algorithm].gossips and not ctx.spec.run_policy.suspend
    )
    return min(holders) + 1 if is_needed and not _is_held_beside(ctx, None, ctx.recorded.steps) else 0


def are_claims_blank(ctx: ReconcileContext) -> bool:
    """Return whether the run has made its claims itself, and has never trained. A restored run may have, unrecorded."""
    run, answered = ctx.run, {each.pod_uid for each in ctx.observed.progress.values()}
    is_unasked = any(is_ready(pod) and pod.uid not in answered for pod in ctx.pods.values())
    if ctx.has_trained or is_unasked or run.created is None:
        return False
    claims = select_claims(run, ctx.observed)
    return all(it.owner_uid == it.run_uid == run.uid and it.created and it.created >= run.created for it in claims)


def has_other_copy(ctx: ReconcileContext, pod: ObservedPod, record: LostPod) -> bool:
    """Return whether the storage or a ready learner has the pod's state, or the pod needs none."""
    stateful = ctx.plan.stateful_ranks
    if pod.rank is not None and not set(stateful).intersection(pods.ranks_in_pod(ctx.spec, pod.rank)):
        return True
    return _is_held_beside(ctx, pod, record.steps)


def _is_held_beside(ctx: ReconcileContext, pod: ObservedPod | None, steps: int | None) -> bool:
    if ctx.spec.storage is not None and not ctx.recorded.condition("StorageAvailable").is_false:
        return True
    least = MIN_SHARE_OF_STEPS * (steps or 0)
    for rank in ctx.plan.stateful_ranks:
        other, progress = ctx.pod_of(rank), ctx.observed.progress.get(rank)
        if other is None or other is pod or not is_ready(other) or progress is None or progress.pod_uid != other.uid:
            continue
        if progress.state == FINISHED or (progress.state in WORKING and progress.global_steps >= least):
            return True
    return False
