"""Download of the results that the operator has copied into Secrets; see `gala.formats.result_archive`."""

from __future__ import annotations

import base64
import gzip
import hashlib
import io
from pathlib import Path

from gala.crd.status_schema import ResultArchive
from gala.errors import ClusterError, NotFoundError, UsageError
from gala.formats import result_archive
from gala.remote.client import RemoteCluster
from gala.remote.view import RunView
from gala.support.safe_json import mapping, text


def download_archive(cluster: RemoteCluster, run: RunView, target: Path) -> None:
    """Write the tar of the run's results to the file `target`. Raises: GalaError, OSError."""
    archive = ResultArchive.read(mapping(run.final_model, "archive"))
    if archive.format not in range(1, result_archive.FORMAT + 1):
        raise UsageError(
            f"{run.name}: status.finalModel.archive.format is {archive.format}, and this version reads up to "
            f"{result_archive.FORMAT}; upgrade gala"
        )
    claim = text(run.final_model, "claimName")
    remedy = f"the model is also on the claim {claim}" if claim else "restore them from a backup, or train again"
    try:
        parts = [mapping(cluster.get_secret(name), "data") for name in archive.secrets or ()]
        parts += [mapping(cluster.get_config_map(name), "binaryData") for name in archive.config_maps or ()]
    except NotFoundError as error:
        raise UsageError(f"{run.name}: the copy of its results is incomplete: {error}; {remedy}") from error
    data = b"".join(base64.b64decode(text(part, result_archive.KEY)) for part in parts)
    if (found := hashlib.sha256(data).hexdigest()) != archive.sha256:
        raise ClusterError(
            f"{run.name}: the copy does not match status.finalModel.archive.sha256: got {found}; {remedy}"
        )
    with gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
        target.write_bytes(file.read(result_archive.MAX_TAR_BYTES))
