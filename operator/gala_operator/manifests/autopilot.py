"""The second choice for a pod without a GPU, in a cluster that keeps such pods off its GPU nodes.

In a GPU run every pod has the run's node selector and tolerates the GPU taint, because there may be no other nodes.
GKE Autopilot refuses that unless the pod requests a GPU. No manifest suits both, so the API server's answer decides.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from gala.spec.pod.worker import GPU_RESOURCE, is_extended_resource
from gala_operator.actions import Manifest

_ABOUT_GPU_NODES: Final = re.compile(r"tolerat|nvidia\.com/gpu|gpu-limitation|gke-accelerator", re.IGNORECASE)
_GPU_LABELS: Final = tuple(f"cloud.google.com/{name}" for name in ("gke-accelerator", "gke-gpu", "compute-class"))
"""Prefixes of the node labels with which a pod asks GKE for GPUs."""
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"


def move_off_gpu_nodes(manifest: Manifest, refusal: str) -> Manifest | None:
    """Return a refused pod without its GPU tolerations and GKE's GPU selectors; None if that cannot help."""
    if manifest["kind"] != "Pod" or not _ABOUT_GPU_NODES.search(refusal):
        return None
    spec = dict(manifest["spec"])
    tolerations = spec.get("tolerations", [])
    asked = [container.get("resources", {}) for container in (*spec["containers"], *spec.get("initContainers", ()))]
    has_device = any("claims" in each or any(map(is_extended_resource, each.get("limits", ()))) for each in asked)
    if has_device or not any(each.get("key") == GPU_RESOURCE for each in tolerations):
        return None
    spec["tolerations"] = [each for each in tolerations if not each.get("key", "").startswith("nvidia.com/")]
    spec["nodeSelector"] = {
        key: value for key, value in spec["nodeSelector"].items() if not key.startswith(_GPU_LABELS)
    }
    if to_nodes := spec.get("affinity", {}).get("nodeAffinity"):
        spec["affinity"] = {**spec["affinity"], "nodeAffinity": _strip_affinity(to_nodes)}
    return {**manifest, "spec": spec}


def _strip_affinity(affinity: Mapping[str, Any]) -> dict[str, Any]:
    terms = [_strip_term(term) for term in (affinity.get(_REQUIRED) or {}).get("nodeSelectorTerms") or ()]
    preferred = [{**each, "preference": _strip_term(each["preference"])} for each in affinity.get(_PREFERRED) or ()]
    # The terms are alternatives, so one that has no condition left admits every node.
    required = {_REQUIRED: {"nodeSelectorTerms": terms}} if terms and all(terms) else {}
    return {**required, _PREFERRED: [each for each in preferred if each["preference"]]}


def _strip_term(term: Mapping[str, Any]) -> dict[str, Any]:
    kept = {kind: [each for each in term[kind] or () if not each["key"].startswith(_GPU_LABELS)] for kind in term}
    return {kind: conditions for kind, conditions in kept.items() if conditions}
