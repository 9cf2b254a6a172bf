"""Updates of the learners' eviction marks: a pod gets or loses the only copy when the run is scaled or others fail."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from gala_operator.actions import AnnotatePod
from gala_operator.manifests import eviction
from gala_operator.manifests.defaults import resolve_worker
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.learners.learners import FAILED, LearnerAssessment


def plan_marks(ctx: ReconcileContext, learners: Sequence[LearnerAssessment], host: str | None) -> Iterator[AnnotatePod]:
    """Yield the marks that are out of date. `host` is the learner pod that makes the final model, if any.

    Pods without marks are an earlier operator's, and stay as they are.
    """
    lone = eviction.find_lone_pod(ctx.plan, (learner.rank for learner in learners if learner.state == FAILED))
    for pod in ctx.pods.values():
        if pod.rank is None or not pod.eviction_marks or pod.deleting or pod.has_exited:
            continue
        has_only_copy = (pod.rank == lone or pod.name == host) and not ctx.keeps_checkpoints(pod)
        marks = eviction.build_marks(
            resolve_worker(ctx.spec.worker, ctx.run, ctx.settings), has_only_copy=has_only_copy
        )
        if marks != pod.eviction_marks:
            patch = {key: marks.get(key) for key in eviction.DO_NOT_EVICT}
            yield AnnotatePod(name=pod.name, uid=pod.uid, annotations=patch, is_optional=True)
