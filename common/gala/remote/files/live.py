"""Downloads of the files that running learners serve: metrics, TensorBoard events and best models.

`gala.formats.live_files` describes the routes.
"""

from __future__ import annotations

import io
import shutil
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import quote, urlencode

from gala import names
from gala.errors import ClusterError, NotFoundError, RunError, UsageError
from gala.formats import frozen_files, live_files
from gala.placement import pods
from gala.remote.archive import MAX_BYTES
from gala.remote.client import RemoteCluster
from gala.remote.files.pod_http import PodConnection, connect_to_pod
from gala.remote.view import RunView
from gala.spec import GalaRun
from gala.support.safe_json import count, items, json_object, text

MAX_ATTEMPTS: Final = 3
"""Attempts per learner. A better model may replace the one that is being downloaded."""
MAX_LISTING_BYTES: Final = 1 << 20


@dataclass(kw_only=True, slots=True)
class LiveDownload:
    """The outcome of a download from all learners."""

    reached: list[int] = field(default_factory=list)
    missing: dict[int, str] = field(default_factory=dict)
    """The reason by rank, for each learner whose files could not be read."""

    def describe_missing(self) -> list[str]:
        """Return one line for each distinct reason, with its learners."""
        ranks: dict[str, list[str]] = {}
        for rank, reason in sorted(self.missing.items()):
            ranks.setdefault(reason, []).append(str(rank))
        return [f"nothing from learner {', '.join(affected)}: {reason}" for reason, affected in ranks.items()]


def require_document(run: RunView) -> GalaRun:
    """Return the run's parsed document. Raises: UsageError if this version of GALA cannot parse it."""
    document = run.parse_document()
    if document is None:
        raise UsageError(f"this version of gala cannot read the spec of {run.name}; use the operator's version")
    return document


def download_live(
    cluster: RemoteCluster, run: RunView, folder: Path, *, include: Callable[[str], bool] = lambda path: True
) -> LiveDownload:
    """Download the files of every running learner into `folder`/learner-N/. Existing event files are extended.

    Args:
        include: selects files by their path in the learner's folder.

    Raises:
        UsageError: the user may not list the pods or forward their ports.
        RunError: `folder` cannot be written.
    """
    spec = require_document(run).spec
    running = {pod.rank: pod.name for pod in cluster.list_pods(run.name, run.identity) if pod.running}
    outcome = LiveDownload()
    for rank in range(spec.learners):
        pod = running.get(pods.first_rank(spec, rank))
        if pod is None:
            outcome.missing[rank] = "no pod is running"
            continue
        for _ in range(MAX_ATTEMPTS):
            try:
                with connect_to_pod(cluster, pod, pods.http_port(spec, rank)) as connection:
                    _download_learner(connection, run, rank, folder, include)
            except (ClusterError, NotFoundError) as error:
                outcome.missing[rank] = str(error)
            else:
                outcome.missing.pop(rank, None)
                outcome.reached.append(rank)
                break
    return outcome


def _download_learner(
    connection: PodConnection, run: RunView, rank: int, folder: Path, include: Callable[[str], bool]
) -> None:
    """Download one learner's files. They appear together, so that a model always has its own record beside it."""
    listed, present = list_files(connection, run, rank), frozen_files.list_paths(folder)
    entries = {path: entry for path, entry in listed.items() if include(path) and path not in present}
    learner = folder / names.learner_directory(rank)
    try:
        with tempfile.TemporaryDirectory(prefix=".", dir=folder) as scratch:
            parts = {path: Path(scratch, str(number)) for number, path in enumerate(entries)}
            for path, part in parts.items():
                has_start = live_files.is_event_file(path) and (learner / path).exists()
                with part.open("wb") as file:
                    download_file(connection, entries[path], (learner / path).stat().st_size if has_start else 0, file)
            for path, part in parts.items():
                target = frozen_files.locate(learner, path)
                target.parent.mkdir(parents=True, exist_ok=True)
                with part.open("rb") as new, target.open("ab" if live_files.is_event_file(path) else "wb") as file:
                    shutil.copyfileobj(new, file)
    except ConnectionError, TimeoutError:
        raise  # the port-forward explains these
    except OSError as error:
        raise RunError(f"{learner} cannot be written: {error.strerror or error}") from error


def list_files(connection: PodConnection, run: RunView, rank: int) -> dict[str, Mapping[str, Any]]:
    """Return the entries of the files that a learner serves, by path. Raises: ClusterError."""
    body = io.BytesIO()
    connection.download(live_files.ROUTE, body, max_bytes=MAX_LISTING_BYTES)
    listing = json_object(body.getvalue())
    if text(listing, "uid") != run.identity or count(listing, "rank") != rank:
        raise ClusterError(f"pod {connection.pod} does not answer as this learner of {run.name}")
    entries = {text(entry, live_files.PATH): entry for entry in items(listing, live_files.FILES)}
    entries = {path: entry for path, entry in entries.items() if live_files.is_live_path(path)}
    if sum(count(entry, live_files.BYTES) or 0 for entry in entries.values()) > MAX_BYTES:
        raise ClusterError(f"pod {connection.pod} lists more than {MAX_BYTES:,} bytes")
    return entries


def download_file(connection: PodConnection, entry: Mapping[str, Any], offset: int, file: IO[bytes]) -> None:
    """Write a listed file from byte `offset` to at least its listed size, or to its last whole line."""
    route = f"{live_files.ROUTE}/{quote(text(entry, live_files.PATH))}"
    while offset < (size := count(entry, live_files.BYTES) or 0):
        query = urlencode({live_files.OFFSET: offset, live_files.ID: text(entry, live_files.ID)})
        received = connection.download(f"{route}?{query}", file, max_bytes=size - offset + live_files.MAX_BYTES)
        if not received:
            return
        offset += received
