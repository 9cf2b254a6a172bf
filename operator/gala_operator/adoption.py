"""The requests that make a run the owner of objects that have none; `reconcile.restore` chooses them."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable

from gala import names
from gala.support.safe_json import mapping
from gala_operator.kinds import RUN
from gala_operator.kube.cache import Cache
from gala_operator.kube.client import KubeClient
from gala_operator.kube.parse import Raw, get_run_key
from gala_operator.manifests.metadata import build_metadata
from gala_operator.observed import RunObject

log = logging.getLogger(__name__)


async def adopt(cluster: KubeClient, cache: Cache, run: RunObject, orphans: Iterable[tuple[str, str]]) -> None:
    """Adopt the objects with these kinds and names, and the unwatched ConfigMaps of the run's code and results."""
    # `kubectl delete --cascade=orphan` may have just released them, and the cache may not show the deletion yet.
    latest = mapping(await cluster.get(RUN, run.namespace, run.name), "metadata")
    if latest.get("uid") != run.uid or "deletionTimestamp" in latest:
        return
    # Only code that `gala submit` has applied has a random suffix. Printed manifests belong to whoever applies them.
    for label, suffix in ((names.LABEL_CODE, r"-code-\w+-\w{6}"), (names.LABEL_RESULTS, r"-results-\w+-\d+")):
        async for metadata in cluster.list_metadata("ConfigMap", run.namespace, f"{label}={run.name}"):
            if re.fullmatch(re.escape(run.name) + suffix, metadata["name"]):
                await _set_owner(cluster, run, "ConfigMap", metadata)
    for kind, name in orphans:
        found = await cluster.get(kind, run.namespace, name)
        if found is not None and get_run_key(kind, found) == (run.namespace, run.name):
            cache.put(kind, await _set_owner(cluster, run, kind, found["metadata"]) or found)


async def _set_owner(cluster: KubeClient, run: RunObject, kind: str, metadata: Raw) -> Raw | None:
    if metadata.get("ownerReferences"):
        return None
    log.info("adopting %s %s", kind, metadata["name"])
    # With the shared labels, which a policy may demand of every update.
    patch = build_metadata(run, metadata["name"], mapping(metadata, "labels"), mapping(metadata, "annotations"))
    patch["resourceVersion"] = metadata["resourceVersion"]
    return await cluster.patch_metadata(kind, run.namespace, metadata["name"], patch)
