"""The notice for a run without storage whose nodes can be taken away.

The operator reads no Nodes, so it goes by the run's own scheduling fields and by the disruptions that it has seen.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from gala.formats.notices import Kind, Notice
from gala.spec import RunSpec
from gala.support.safe_json import at
from gala_operator.manifests.avoidance import PREFERRED, REQUIRED
from gala_operator.observed import PREEMPTIONS
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.learners.learners import LearnerAssessment

SPOT_MARKS: Final = {
    "cloud.google.com/gke-spot": "true",
    "cloud.google.com/gke-preemptible": "true",
    "cloud.google.com/gke-provisioning": "spot",
    "eks.amazonaws.com/capacityType": "spot",
    "kubernetes.azure.com/scalesetpriority": "spot",
    "kubernetes.azure.com/priority": "spot",
    "karpenter.sh/capacity-type": "spot",
}
"""The labels and taints of spot nodes on GKE, EKS and AKS and with Karpenter. Values are in lower case."""


def advise_storage(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> Iterator[Notice]:
    """Yield the notice if it applies. The status keeps only the first of a kind."""
    if ctx.spec.storage is not None or (evidence := next(_find_evidence(ctx, learners), None)) is None:
        return
    risk = "it starts over if all its learners are pre-empted"
    if ctx.spec.checkpoint.volume is not None:
        risk = "a learner's volume is out of reach while it has no node, so the others may resume from older training"
    message = f"{evidence}, and {risk}; spec.storage is the safe way on nodes that can be taken away"
    yield Notice(Kind.PREEMPTIBLE_WITHOUT_STORAGE, message)


def _find_evidence(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> Iterator[str]:
    for key, value in _list_accepted_marks(ctx.spec):
        if key in SPOT_MARKS and (value is None or value.lower() == SPOT_MARKS[key]):
            yield f"The run may use spot nodes ({key})"
    for each in learners:
        if each.last_disruption is not None and each.last_disruption.reason in PREEMPTIONS:
            yield f"The cluster ended {ctx.pod_name(each.rank)} ({each.last_disruption.reason})"


def _list_accepted_marks(spec: RunSpec) -> Iterator[tuple[str | None, str | None]]:
    """Yield the node labels and taints that the run selects or tolerates. The value None stands for any."""
    worker = spec.worker
    yield from worker.node_selector.items()
    yield from ((each.key, each.value or None) for each in worker.tolerations)
    affinity = (worker.affinity and worker.affinity.node_affinity) or {}
    required = at(affinity, REQUIRED, "nodeSelectorTerms")
    preferred = [at(each, "preference") for each in _as_list(affinity.get(PREFERRED))]
    for term in (*_as_list(required), *preferred):
        for each in _as_list(at(term, "matchExpressions")):
            key, operator = str(at(each, "key")), at(each, "operator")
            if operator == "In":
                yield from ((key, str(value)) for value in _as_list(at(each, "values")))
            elif operator == "Exists" and SPOT_MARKS.get(key) == "true":  # the other labels are on every node
                yield key, None


def _as_list(value: object) -> list[object]:
    return list(value) if isinstance(value, (list, tuple)) else []
