"""The requests that adopt objects without an owner, or mark them as released; `reconcile.restore` chooses them."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable

from gala import names
from gala.support.safe_json import mapping
from gala_operator.kinds import CLAIM, RUN
from gala_operator.kube.cache import Cache
from gala_operator.kube.client import KubeClient
from gala_operator.kube.parse import Raw, get_run_key
from gala_operator.manifests.metadata import build_metadata
from gala_operator.observed import ANNOTATION_RELEASED, RunObject

log = logging.getLogger(__name__)


async def adopt(cluster: KubeClient, cache: Cache, run: RunObject, orphans: Iterable[tuple[str, str]]) -> None:
    """Adopt the objects with these kinds and names, and the unwatched ConfigMaps of the run's code and results."""
    if not await _still_exists(cluster, run):
        return
    # Only code that `gala submit` has applied has a random suffix. Printed manifests belong to whoever applies them.
    for label, suffix in ((names.LABEL_CODE, r"-code-\w+-\w{6}"), (names.LABEL_RESULTS, r"-results-\w+-\d+")):
        async for metadata in cluster.list_metadata("ConfigMap", run.namespace, f"{label}={run.name}"):
            if re.fullmatch(re.escape(run.name) + suffix, metadata["name"]):
                await _set_owner(cluster, run, "ConfigMap", metadata)
    for kind, name in orphans:
        found = await cluster.get(kind, run.namespace, name)
        if found is not None and get_run_key(kind, found) == (run.namespace, run.name):
            cache.put(kind, (adopted := await _set_owner(cluster, run, kind, found["metadata"])) or found)
            if kind == CLAIM and adopted is None:  # it has changed; the plan must wait until that is decided on
                return


async def mark_released(cluster: KubeClient, cache: Cache, run: RunObject, claims: Iterable[str]) -> None:
    """Annotate the claims with these names, unless it was the run's deletion that took their owner."""
    if not await _still_exists(cluster, run):
        return
    for name in claims:
        log.info("claim %s is released, and outlives the run", name)
        patch = {"annotations": {ANNOTATION_RELEASED: "true"}}
        if marked := await cluster.patch_metadata(CLAIM, run.namespace, name, patch):
            cache.put(CLAIM, marked)


async def _still_exists(cluster: KubeClient, run: RunObject) -> bool:
    """Ask the server: the cache may show the orphans of `kubectl delete --cascade=orphan` before the deletion."""
    latest = mapping(await cluster.get(RUN, run.namespace, run.name), "metadata")
    return latest.get("uid") == run.uid and "deletionTimestamp" not in latest


async def _set_owner(cluster: KubeClient, run: RunObject, kind: str, metadata: Raw) -> Raw | None:
    if metadata.get("ownerReferences") or (kind == CLAIM and ANNOTATION_RELEASED in mapping(metadata, "annotations")):
        return None
    log.info("adopting %s %s", kind, metadata["name"])
    # With the shared labels, which a policy may demand of every update.
    patch = build_metadata(run, metadata["name"], mapping(metadata, "labels"), mapping(metadata, "annotations"))
    patch["resourceVersion"] = metadata["resourceVersion"]
    return await cluster.patch_metadata(kind, run.namespace, metadata["name"], patch)
