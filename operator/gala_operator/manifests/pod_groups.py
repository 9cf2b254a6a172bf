"""The PodGroup with which Volcano, or the Coscheduling plugin of scheduler-plugins, places all essential pods or none.

The operator's settings name the scheduler that serves each API. A group has no `minResources`: Volcano would reserve
them in its queue even while the run has no pods. Volcano gives a pod without a group one that has them, so a run's
other pods get a second group, of which one member suffices.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, Final, Literal

from gala import names
from gala.placement import pods
from gala.plan import RunPlan
from gala.spec.pod.worker import PodTemplate
from gala_operator.actions import Manifest
from gala_operator.manifests.defaults import resolve_worker
from gala_operator.manifests.metadata import build_labels, build_metadata
from gala_operator.observed import ObservedPod, RunObject
from gala_operator.settings import OperatorSettings

DEFAULT_SCHEDULER: Final = "default-scheduler"
VOLCANO_QUEUE: Final = "scheduling.volcano.sh/queue-name"
"""The annotation from which Volcano takes the queue of a pod without a group."""


@dataclass(frozen=True, slots=True)
class PodGroupApi:
    """A scheduler's kind PodGroup, and the place where a pod names its group."""

    version: str
    section: Literal["labels", "annotations"]
    key: str


VOLCANO: Final = PodGroupApi("scheduling.volcano.sh/v1beta1", "annotations", "scheduling.k8s.io/group-name")
COSCHEDULING: Final = PodGroupApi("scheduling.x-k8s.io/v1alpha1", "labels", "scheduling.x-k8s.io/pod-group")


@dataclass(frozen=True, kw_only=True, slots=True)
class PodGroup:
    """A run's PodGroup."""

    api: PodGroupApi
    manifest: Manifest
    members: frozenset[str]
    """Names of the pods that are in it, or will be when they are created."""

    def add_to(self, pod: Manifest) -> Manifest:
        """Return a new pod with the name of the group, if it is a member."""
        metadata = pod["metadata"]
        if metadata["name"] not in self.members:
            return pod
        section = {**metadata[self.api.section], self.api.key: self.manifest["metadata"]["name"]}
        return {**pod, "metadata": {**metadata, self.api.section: section}}


def build_pod_group(
    owner: RunObject, plan: RunPlan, existing: Collection[ObservedPod], settings: OperatorSettings
) -> PodGroup | None:
    """Build the group of the essential pods; None if there are none, or the scheduler has no groups, or the pod
    template names a group of the user's.
    """
    worker = resolve_worker(plan.spec.worker, owner, settings)
    template = worker.pod_template or PodTemplate()
    apis = {settings.coscheduling_scheduler: COSCHEDULING, settings.volcano_scheduler: VOLCANO}
    api = apis.get(template.spec.scheduler_name or DEFAULT_SCHEDULER)
    if api is None or api.key in getattr(template.metadata, api.section):
        return None
    name = names.pod_group_name(owner.name, owner.identity)
    essential = {names.learner_name(owner.name, pods.first_rank(plan.spec, rank)) for rank in plan.essential_ranks}
    # The scheduler would wait for ever for a pod from before the group.
    members = essential - {pod.name for pod in existing if pod.pod_group != name}
    if not members:
        return None
    queue = template.metadata.annotations.get(VOLCANO_QUEUE)
    manifest = _build_manifest(api, owner, name, len(members), queue=queue, priority=worker.priority_class_name)
    return PodGroup(api=api, manifest=manifest, members=frozenset(members))


def build_remainder_group(owner: RunObject, created: Iterable[Manifest], settings: OperatorSettings) -> PodGroup | None:
    """Build the group of the new pods that Volcano schedules and that have no group yet; None if there are none."""
    left = [
        pod
        for pod in created
        if pod["spec"].get("schedulerName", DEFAULT_SCHEDULER) == settings.volcano_scheduler
        and VOLCANO.key not in pod["metadata"]["annotations"]
    ]
    if not left:
        return None
    name = f"{names.pod_group_name(owner.name, owner.identity)}-other"
    queue, priority = left[0]["metadata"]["annotations"].get(VOLCANO_QUEUE), left[0]["spec"].get("priorityClassName")
    manifest = _build_manifest(VOLCANO, owner, name, 1, queue=queue, priority=priority)
    return PodGroup(api=VOLCANO, manifest=manifest, members=frozenset(pod["metadata"]["name"] for pod in left))


def _build_manifest(
    api: PodGroupApi, owner: RunObject, name: str, size: int, *, queue: str | None, priority: str | None
) -> Manifest:
    spec: dict[str, Any] = {"minMember": size}
    if api is VOLCANO:
        spec |= {key: value for key, value in (("queue", queue), ("priorityClassName", priority)) if value}
    metadata = build_metadata(owner, name, build_labels(owner))
    return {"apiVersion": api.version, "kind": "PodGroup", "metadata": metadata, "spec": spec}
