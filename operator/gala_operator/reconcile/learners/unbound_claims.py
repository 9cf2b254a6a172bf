"""Claims that hold nothing: they have never got a volume, or their run has never trained.

The operator reads no StorageClasses. The API server writes the default one into each new claim, so a claim without a
class shows that there is none.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Final

from gala_operator.actions import DeleteClaim, plan_deletions
from gala_operator.manifests.defaults import VOLUME_CHOICES, choose_storage_class
from gala_operator.observed import ObservedChild, ObservedPod
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.lost_nodes import NodeLosses
from gala_operator.reconcile.base.pod_diagnosis import NO_STORAGE_CLASS, NO_VOLUME, PodProblem
from gala_operator.reconcile.children.children import select_claims
from gala_operator.reconcile.learners import copies

PATIENCE: Final = timedelta(seconds=40)
"""The age at which a claim is reported if its pod waits for its volume. A cloud's disk takes some seconds."""


def assess_claims(ctx: ReconcileContext, losses: NodeLosses) -> NodeLosses:
    """Report the claims that keep their pods waiting, and delete with these pods those that are no longer asked for."""
    volume, problems, due = ctx.spec.checkpoint.volume, dict(losses.problems), list(losses.due)
    delete, delete_claims, are_blank = list(losses.delete), list(losses.delete_claims), copies.are_claims_blank(ctx)
    for claim in select_claims(ctx.run, ctx.observed):
        if claim.owner_uid != ctx.run.uid:
            continue
        pod, asked = ctx.pods.get(claim.name), volume and choose_storage_class(volume, ctx.settings)
        is_unbound = claim.is_empty and (pod is None or pod.node is None)
        if (is_unbound or are_blank) and (
            volume is None or volume.claim_name or asked not in (None, claim.storage_class)
        ):
            delete_claims.append(DeleteClaim(name=claim.name, uid=claim.uid))
            delete += plan_deletions([pod])
        elif is_unbound and claim.storage_class is None:
            message = f"the claim {claim.name} has no volume: there is no default StorageClass; {VOLUME_CHOICES}"
            problems[claim.name] = PodProblem(reason=NO_STORAGE_CLASS, message=message)
        elif pod is None or pod.deleting:
            continue
        elif claim.delays(pod):
            if ctx.now < (at := (claim.created or pod.created) + PATIENCE):
                due.append(at)
            else:
                problems[claim.name] = _describe(claim, "has no volume", claim.event or pod.scheduling_problem)
        elif _cannot_attach(pod) and not ctx.has_trained:  # later, its disk is usually still on an earlier node
            problems[claim.name] = _describe(claim, f"cannot be attached to {pod.node}", pod.warning)
    return replace(losses, problems=problems, delete=tuple(delete), delete_claims=tuple(delete_claims), due=tuple(due))


def _cannot_attach(pod: ObservedPod) -> bool:
    return pod.is_preparing and (pod.warning or "").startswith("FailedAttachVolume")


def _describe(claim: ObservedChild, what: str, event: str | None) -> PodProblem:
    said = f" ({event})" if event else ""
    message = f"the claim {claim.name} of class {claim.storage_class} {what}; {VOLUME_CHOICES}{said}"
    return PodProblem(reason=NO_VOLUME, message=message)
