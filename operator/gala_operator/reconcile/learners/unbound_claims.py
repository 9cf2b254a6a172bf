"""Claims that have never got a volume, and so hold nothing.

The operator reads no StorageClasses. The API server writes the default one into each new claim, so a claim without a
class shows that there is none.
"""

from __future__ import annotations

from dataclasses import replace

from gala_operator.actions import DeleteClaim, plan_deletions
from gala_operator.manifests.defaults import VOLUME_CHOICES
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.lost_nodes import NodeLosses
from gala_operator.reconcile.base.pod_diagnosis import NO_STORAGE_CLASS, PodProblem
from gala_operator.reconcile.children.children import select_claims


def assess_claims(ctx: ReconcileContext, losses: NodeLosses) -> NodeLosses:
    """Report the claims without a class, and delete with their pods those that the spec no longer asks for."""
    volume, problems = ctx.spec.checkpoint.volume, dict(losses.problems)
    delete, delete_claims = list(losses.delete), list(losses.delete_claims)
    for claim in select_claims(ctx.run, ctx.observed):
        pod = ctx.pods.get(claim.name)
        if not claim.is_empty or claim.owner_uid != ctx.run.uid or (pod is not None and pod.node is not None):
            continue
        if volume is None or volume.claim_name or volume.storage_class_name not in (None, claim.storage_class):
            delete_claims.append(DeleteClaim(name=claim.name, uid=claim.uid))
            delete += plan_deletions([pod])
        elif claim.storage_class is None:
            message = f"the claim {claim.name} has no volume: there is no default StorageClass; {VOLUME_CHOICES}"
            problems[claim.name] = PodProblem(reason=NO_STORAGE_CLASS, message=message)
    return replace(losses, problems=problems, delete=tuple(delete), delete_claims=tuple(delete_claims))
