"""Checks of a pod: the restricted Pod Security Standard on a real API server, and this project's stricter rules."""

from __future__ import annotations

from collections.abc import Iterator

from bare_api_server import ApiNamespace
from gala_operator.actions import Manifest


def admission_errors(namespace: ApiNamespace, pod: Manifest) -> list[str]:
    """Return the API server's error and warnings for a dry run of the pod in a restricted namespace."""
    metadata = {key: value for key, value in pod["metadata"].items() if key != "namespace"}
    if account := pod["spec"].get("serviceAccountName"):
        namespace.create({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": account}})
    response = namespace.create({**pod, "metadata": metadata}, dry_run=True)
    return [text for text in (response.message, *response.warnings) if text]


def laxities(pod: Manifest) -> Iterator[str]:
    """Yield the pod's settings that this project forbids although the standard allows them."""
    spec = pod["spec"]
    if spec.get("automountServiceAccountToken") is not False:
        yield "an API token"
    sources = [source for volume in spec["volumes"] for source in volume.get("projected", {}).get("sources", ())]
    if any(source.keys() != {"configMap"} for source in sources):
        yield "a projected token"
    if spec.get("enableServiceLinks") is not False:
        yield "service links"
    if spec.get("shareProcessNamespace"):
        yield "shareProcessNamespace"
    for container in (*spec.get("initContainers", ()), *spec["containers"]):
        if not container["securityContext"].get("readOnlyRootFilesystem"):
            yield "a writable root"
        if "lifecycle" in container or any(
            "exec" in value for key, value in container.items() if key.endswith("Probe")
        ):
            yield "commands beside the learner"
        if "restartPolicy" in container:
            yield "a sidecar"
