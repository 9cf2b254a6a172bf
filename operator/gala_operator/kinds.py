"""The Kubernetes kinds that the operator uses, and their API paths."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from gala import names

FIELD_MANAGER: Final = "gala-operator"
"""Field manager of all writes. It must never change, or versions of the operator would conflict."""

POD: Final = "Pod"
CLAIM: Final = "PersistentVolumeClaim"
RUN: Final = names.KIND


@dataclass(frozen=True, slots=True)
class Resource:
    """The group, version and plural of a kind."""

    group: str
    version: str
    plural: str

    @property
    def base(self) -> str:
        """The API prefix, such as `/api/v1` or `/apis/policy/v1`."""
        return f"/apis/{self.group}/{self.version}" if self.group else f"/api/{self.version}"

    def path(self, namespace: str | None, name: str, subresource: str) -> str:
        """Return the path of an object; without a name, of the collection; without a namespace, cluster-wide."""
        parts = [self.base, *(("namespaces", namespace) if namespace else ()), self.plural]
        return "/".join([*parts, *(part for part in (name, subresource) if part)])


RESOURCES: Final = {
    RUN: Resource(names.GROUP, names.VERSION, names.PLURAL),
    POD: Resource("", "v1", "pods"),
    "Service": Resource("", "v1", "services"),
    "ConfigMap": Resource("", "v1", "configmaps"),
    "NetworkPolicy": Resource("networking.k8s.io", "v1", "networkpolicies"),
    "PodDisruptionBudget": Resource("policy", "v1", "poddisruptionbudgets"),
    "PersistentVolumeClaim": Resource("", "v1", "persistentvolumeclaims"),
    "Secret": Resource("", "v1", "secrets"),
    "Event": Resource("", "v1", "events"),
    "Lease": Resource("coordination.k8s.io", "v1", "leases"),
}
UNHEALTHY_POLICY: Final = "unhealthyPodEvictionPolicy"
"""Field of a disruption budget that says whether unready pods may be evicted."""

CHILD_KINDS: Final = ("Service", "ConfigMap", "NetworkPolicy", "PodDisruptionBudget", "PersistentVolumeClaim")
WATCHED_KINDS: Final = (RUN, POD, *CHILD_KINDS)
