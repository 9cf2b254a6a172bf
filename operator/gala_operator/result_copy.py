"""The copy of a run's results from its pod into Secrets; see `gala.formats.result_archive`.

The operator may only create Secrets. They are named after the run's uid and their content, so one that exists is from
an earlier attempt. The parts of a copy that fails stay until the run is deleted.
"""

from __future__ import annotations

import asyncio
import base64
import gzip
import hashlib
import io
import tarfile
import zlib
from datetime import datetime
from typing import Any, Final

import aiohttp

from gala import names
from gala.crd.status_schema import MAX_CAUSE, CopyFailure, ResultArchive
from gala.formats import access, result_archive
from gala.formats.result_archive import MAX_PARTS, MAX_TAR_BYTES, MAX_TOTAL_PARTS, PART_BYTES
from gala.names import LABEL_RESULTS
from gala.placement.labels import build_recommended_labels
from gala.processes.ports import format_address
from gala.support import http_client, tar
from gala_operator.actions import CopyResult, Manifest
from gala_operator.kube.client import ApiError, KubeClient
from gala_operator.manifests.metadata import build_metadata
from gala_operator.manifests.protection import uses_https
from gala_operator.observed import RunObject
from gala_operator.pod_requests import ask_pod
from gala_operator.reconcile.base.conditions import REFUSED
from gala_operator.reconcile.ended.quota import NO_ROOM, TOO_LARGE, UNREADABLE

TIMEOUT: Final = aiohttp.ClientTimeout(total=30, sock_connect=3)
MAX_FILES: Final = 50_000
"""As many as `gala fetch` accepts."""


async def copy_result(
    cluster: KubeClient, run: RunObject, source: CopyResult, token: str, now: datetime, *, used_parts: int = 0
) -> ResultArchive | CopyFailure:
    """Download the results, verify the model, and create the Secrets. `used_parts` are those of all other runs.

    Raises: ApiError, unless it is a refusal.
    """
    room = MAX_TOTAL_PARTS - used_parts

    def fail(reason: str, message: str) -> CopyFailure:
        return CopyFailure(reason=reason, message=message[:MAX_CAUSE], time=now)

    no_room = f"the results of all runs would exceed {MAX_TOTAL_PARTS} Secrets; fetch others and delete them"
    if room <= 0:
        return fail(NO_ROOM, no_room)
    try:
        url = f"http://{format_address(source.ip, source.port)}/archive"
        data = await ask_pod(lambda url: _download(url, token), url, uses_https=uses_https(run))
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
    parts = [f"{names.results_name(run.name)}-{run.uid[:8]}-{digest[:10]}-{index}" for index in range(len(starts))]
    for name, start in zip(parts, starts, strict=True):
        try:
            await cluster.create(_build_secret(run, name, data[start : start + PART_BYTES]))
        except ApiError as error:
            if not error.is_refusal:
                raise
            return fail(REFUSED, error.message)
    return ResultArchive(format=result_archive.FORMAT, secrets=parts, sha256=digest)


async def _download(url: str, token: str) -> bytes:
    """Return the compressed response to GET /archive."""
    compressor, data = zlib.compressobj(wbits=zlib.MAX_WBITS | 16), bytearray()  # gzip without a timestamp

    def append(compressed: bytes) -> None:
        data.extend(compressed)
        if len(data) > MAX_PARTS * PART_BYTES:
            raise http_client.TooLargeError(MAX_PARTS * PART_BYTES)

    async with aiohttp.ClientSession(headers=access.to_headers(token), timeout=TIMEOUT) as session:
        await http_client.get(
            session, url, lambda chunk: append(compressor.compress(chunk)), max_bytes=MAX_TAR_BYTES, ssl=False
        )
    append(compressor.flush())
    return bytes(data)


def _hash_model(data: bytes) -> str | None:
    """Return the SHA-256 of the final model in a compressed tar; None if it has none. Raises: ArchiveError."""
    digests: dict[str, str] = {}

    def visit(member: tarfile.TarInfo, content: Any) -> None:
        digests[member.name] = hashlib.file_digest(content, "sha256").hexdigest()

    with gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
        tar.read_files(file, visit, max_bytes=MAX_TAR_BYTES, max_files=MAX_FILES)
    return digests.get(f"{names.FINAL_DIRECTORY}/{names.MODEL_FILE}")


def _build_secret(run: RunObject, name: str, part: bytes) -> Manifest:
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": build_metadata(
            run, name, {**build_recommended_labels(run.name, names.ROLE_RESULTS), LABEL_RESULTS: run.name}
        ),
        "immutable": True,
        "data": {result_archive.KEY: base64.b64encode(part).decode()},
    }
