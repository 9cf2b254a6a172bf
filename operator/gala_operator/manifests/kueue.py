"""The labels and annotations that make learner pods a pod group of Kueue, which admits a group as one Workload.

Every learner pod has them, since a namespace's default queue takes pods without a label. Without Kueue they do nothing.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from gala import names
from gala.placement import pods, resources
from gala.spec import RunSpec
from gala.support.safe_json import mapping
from gala_operator.actions import Manifest
from gala_operator.manifests import overlay
from gala_operator.manifests.metadata import hash_json
from gala_operator.observed import RunObject
from gala_operator.settings import OperatorSettings

GROUP_NAME: Final = "kueue.x-k8s.io/pod-group-name"
"""Label of a member. The group's Workload has the same name."""
GROUP_SIZE: Final = "kueue.x-k8s.io/pod-group-total-count"
SERVING: Final = "kueue.x-k8s.io/pod-group-serving"
"""Annotation that keeps the place of a member that has exited with 0, as an evicted learner does."""
ROLE: Final = "kueue.x-k8s.io/role-hash"
"""Annotation that says which members can replace each other. Kueue's own value changes with the avoided nodes."""
CLOSED: Final = {SERVING: "false", "kueue.x-k8s.io/retriable-in-group": "false"}
"""Annotations with which Kueue expects no replacement, and frees the quota of members that have exited."""
PREBUILT: Final = "kueue.x-k8s.io/prebuilt-workload-name"
"""Label of a pod whose Workload the user has made."""
DEACTIVATED: Final = "WorkloadEvictedDueToDeactivated"
"""Prefix of the reason that Kueue gives a pod when it stops a deactivated Workload."""
EVICTED: Final = "WorkloadEvicted"
"""The same for any eviction. The Workload then waits in its queue again, unless it is deactivated."""
MANAGED: Final = "kueue.x-k8s.io/managed"
"""Label of every pod that Kueue manages, also through a namespace's default queue."""
_ADMITTED_FIELDS: Final = {
    "gpu_resource_name", "resource_claims", "node_selector", "tolerations", "affinity", "priority_class_name"
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class QueueGroup:
    """A pod group, and its number of members."""

    name: str
    size: int

    def add_to(self, pod: Manifest, role: str) -> Manifest:
        """Return a new pod that is a member."""
        metadata = pod["metadata"]
        if PREBUILT in metadata["labels"]:
            return pod
        labels = {**metadata["labels"], GROUP_NAME: self.name}
        annotations = {**metadata["annotations"], GROUP_SIZE: str(self.size), SERVING: "true", ROLE: role}
        return {**pod, "metadata": {**metadata, "labels": labels, "annotations": annotations}}


def put_in_queue(manifest: Manifest, owner: RunObject, refusal: str) -> Manifest | None:
    """Return a pod with the labels of its run's queue, if it was refused for lacking them; else None."""
    labels = {**owner.labels, **mapping(owner.document, "spec", "worker", "podTemplate", "metadata", "labels")}
    metadata = manifest["metadata"]
    lacking = {key: labels[key] for key in names.INHERITED_LABELS if key in labels and key not in metadata["labels"]}
    if manifest["kind"] != "Pod" or not lacking or not re.search("[qk]ueue|label", refusal, re.IGNORECASE):
        return None
    return {**manifest, "metadata": {**metadata, "labels": {**metadata["labels"], **lacking}}}


def hash_role(spec: RunSpec, owner: RunObject, rank: int, settings: OperatorSettings) -> str:
    """Hash everything for which Kueue admits the pod that holds `rank`: its queue, its resources and its nodes."""
    labels = {**owner.labels, **overlay.get_pod_metadata(spec.worker)[0]}
    # Without the chart's `runDefaults`: after a change of those, a replacement must still join its run's group.
    sized = resources.resolve_sidecars(spec.worker, settings.resource_defaults)
    return hash_json(
        [
            [labels.get(key) for key in names.INHERITED_LABELS],
            resources.resolve_resources(spec, rank, settings.resource_defaults).model_dump(mode="json"),
            pods.pod_gpus(spec, rank),
            sized.model_dump(mode="json", include=_ADMITTED_FIELDS, exclude_defaults=True),
            *(each.resources and each.resources.model_dump(mode="json") for each in sized.sidecars),
        ]
    )


def build_group_prefix(owner: RunObject, roles: Sequence[str]) -> str:
    """Return the beginning, at most 50 characters, of the name of every group for pods with these roles."""
    return f"{owner.name[:40]}-{hash_json([owner.identity, *roles])[:8]}-"
