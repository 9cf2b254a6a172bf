"""The copy of a run's results from its pod into ConfigMaps; see `gala.formats.result_archive`.

The ConfigMaps are named after their content, so a copy that was interrupted continues with the missing ones. A copy
that fails removes its parts, which would otherwise use up a quota of ConfigMaps.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import gzip
import hashlib
import io
import logging
import tarfile
import zlib
from collections.abc import Collection
from datetime import datetime
from typing import IO, Final

import aiohttp

from gala import names
from gala.crd.status_schema import MAX_CAUSE, CopyFailure, ResultArchive
from gala.formats import access, result_archive
from gala.formats.result_archive import MAX_PARTS, MAX_TAR_BYTES, MAX_TOTAL_PARTS, PART_BYTES
from gala.names import LABEL_RESULTS
from gala.placement.labels import build_recommended_labels
from gala.support import http_client, tar
from gala.support.safe_json import items, mapping
from gala_operator.actions import CopyResult, Manifest
from gala_operator.kube.client import ApiError, KubeClient
from gala_operator.manifests.metadata import build_metadata
from gala_operator.observed import RunObject
from gala_operator.reconcile.base.conditions import REFUSED
from gala_operator.reconcile.ended.quota import NO_ROOM, TOO_LARGE, UNREADABLE

log = logging.getLogger(__name__)

TIMEOUT: Final = aiohttp.ClientTimeout(total=30, sock_connect=3)
MAX_FILES: Final = 50_000
"""As many as `gala fetch` accepts."""


async def copy_result(
    cluster: KubeClient, run: RunObject, source: CopyResult, token: str, now: datetime, *, used_parts: int = 0
) -> ResultArchive | CopyFailure:
    """Download the results, verify the model, and create the ConfigMaps. `used_parts` are those of all other runs.

    Raises: ApiError, unless it is a refusal.
    """
    outcome = await _copy(cluster, run, source, token, now, MAX_TOTAL_PARTS - used_parts)
    if isinstance(outcome, CopyFailure):
        await _remove_parts(cluster, run, kept=())
    return outcome


async def _copy(
    cluster: KubeClient, run: RunObject, source: CopyResult, token: str, now: datetime, room: int
) -> ResultArchive | CopyFailure:
    def fail(reason: str, message: str) -> CopyFailure:
        return CopyFailure(reason=reason, message=message[:MAX_CAUSE], time=now)

    no_room = f"the results of all runs would exceed {MAX_TOTAL_PARTS} ConfigMaps; fetch others and delete them"
    if room <= 0:
        return fail(NO_ROOM, no_room)
    try:
        omits, data = await _download_largest(source, token)
        found = await asyncio.to_thread(_hash_model, data)
    except http_client.TooLargeError:
        limits = f"{MAX_PARTS * PART_BYTES / 1e6:g} MB compressed or {MAX_TAR_BYTES / 1e6:g} MB uncompressed"
        return fail(TOO_LARGE, f"they exceed {limits}")
    except (http_client.ResponseError, tar.ArchiveError, aiohttp.ClientError, OSError) as error:
        return fail(UNREADABLE, f"the download failed: {str(error) or type(error).__name__}")
    if found is None or source.sha256 not in (None, found):
        return fail(UNREADABLE, f"the downloaded model does not match status.finalModel.sha256: got {found}")
    digest, starts = hashlib.sha256(data).hexdigest(), range(0, len(data), PART_BYTES)
    if len(starts) > room:
        return fail(NO_ROOM, no_room)
    parts = [f"{names.results_name(run.name)}-{digest[:10]}-{index}" for index in range(len(starts))]
    await _remove_parts(cluster, run, kept=parts)
    for name, start in zip(parts, starts, strict=True):
        manifest = _build_config_map(run, name, data[start : start + PART_BYTES])
        try:  # read first: a full quota also refuses an object that exists
            stored = await cluster.get("ConfigMap", run.namespace, name) or await cluster.create(manifest)
        except ApiError as error:
            if not error.is_refusal:
                raise
            return fail(REFUSED, error.message)
        if mapping(stored or {}, "binaryData") != manifest["binaryData"]:
            return fail(REFUSED, f"ConfigMap {name} exists with other content")
    return ResultArchive(format=result_archive.FORMAT, config_maps=parts, sha256=digest, omits=omits or None)


async def _remove_parts(cluster: KubeClient, run: RunObject, kept: Collection[str]) -> None:
    """Delete the run's parts except the `kept` ones. An earlier attempt may have had other content."""
    try:
        async for part in cluster.list_metadata("ConfigMap", run.namespace, f"{LABEL_RESULTS}={run.name}"):
            if part["name"] not in kept and any(
                owner.get("uid") == run.uid for owner in items(part, "ownerReferences")
            ):
                await cluster.delete_config_map(run.namespace, part["name"], part["uid"])
    except ApiError as error:
        if not error.is_refusal:
            raise
        log.warning("cannot remove the parts of an incomplete copy: %s", error.message)  # a role of an earlier chart


async def _download_largest(source: CopyResult, token: str) -> tuple[str, bytes]:
    """Return the first of the omissions, or "", with which the results fit, and their compressed tar."""
    *larger, smallest = ["", *result_archive.OMISSIONS] if source.may_omit else [""]
    for omits in larger:
        with contextlib.suppress(http_client.TooLargeError):
            return omits, await _download(source, token, omits)
    return smallest, await _download(source, token, smallest)


async def _download(source: CopyResult, token: str, omits: str) -> bytes:
    """Return the compressed response to GET /archive."""
    compressor, data = zlib.compressobj(wbits=zlib.MAX_WBITS | 16), bytearray()  # gzip without a timestamp

    def append(compressed: bytes) -> None:
        data.extend(compressed)
        if len(data) > MAX_PARTS * PART_BYTES:
            raise http_client.TooLargeError(MAX_PARTS * PART_BYTES)

    url = f"http://{f'[{source.ip}]' if ':' in source.ip else source.ip}:{source.port}/archive"
    url += f"?{result_archive.OMIT}={omits}" if omits else ""
    async with aiohttp.ClientSession(headers=access.to_headers(token), timeout=TIMEOUT) as session:
        await http_client.get(session, url, lambda chunk: append(compressor.compress(chunk)), max_bytes=MAX_TAR_BYTES)
    append(compressor.flush())
    return bytes(data)


def _hash_model(data: bytes) -> str | None:
    """Return the SHA-256 of the final model in a compressed tar; None if it has none. Raises: ArchiveError."""
    digest = None

    def visit(member: tarfile.TarInfo, content: IO[bytes]) -> None:
        nonlocal digest
        if member.name == f"{names.FINAL_DIRECTORY}/{names.MODEL_FILE}":
            digest = hashlib.sha256()
            while chunk := content.read(min(tar.CHUNK_BYTES, member.size - content.tell())):
                digest.update(chunk)

    with gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
        tar.read_files(file, visit, max_bytes=MAX_TAR_BYTES, max_files=MAX_FILES)
    return None if digest is None else digest.hexdigest()


def _build_config_map(run: RunObject, name: str, part: bytes) -> Manifest:
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": build_metadata(
            run, name, {**build_recommended_labels(run.name, names.ROLE_RESULTS), LABEL_RESULTS: run.name}
        ),
        "immutable": True,
        "binaryData": {result_archive.KEY: base64.b64encode(part).decode()},
    }
