"""The annotations that tell Cluster Autoscaler and Karpenter whether they may evict a pod to remove its node.

Cluster Autoscaler evicts no unmarked pod that has an emptyDir or a custom controller. Karpenter evicts every one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from gala.placement import pods
from gala.plan import RunPlan
from gala.spec.pod.worker import WorkerSettings
from gala_operator.manifests import overlay

SAFE_TO_EVICT: Final = "cluster-autoscaler.kubernetes.io/safe-to-evict"
DO_NOT_EVICT: Final = {SAFE_TO_EVICT: "false", "karpenter.sh/do-not-disrupt": "true"}


def build_marks(worker: WorkerSettings, *, has_only_copy: bool) -> dict[str, str]:
    """Return a pod's marks. The run's own annotations count, unless the pod has the only copy of training or result."""
    if has_only_copy:
        return dict(DO_NOT_EVICT)
    _, users = overlay.get_pod_metadata(worker)
    return {SAFE_TO_EVICT: "true"} | {key: users[key] for key in DO_NOT_EVICT if key in users}


def find_lone_pod(plan: RunPlan, failed_ranks: Iterable[int] = ()) -> int | None:
    """Return the first rank of the pod with all ranks that keep state and have not failed; None if several have one."""
    holders = {pods.first_rank(plan.spec, rank) for rank in set(plan.stateful_ranks).difference(failed_ranks)}
    return holders.pop() if len(holders) == 1 else None
