"""A worker's HTTP endpoints, polled by the kubelet, Prometheus, the operator and the local launcher.

The server shares the asyncio thread with gossip and only reads values that the learner thread has published.

    /healthz        200, or 503 if the learner thread is hung, which restarts the pod
    /readyz         200 while training or holding; else 503
    /metrics        Prometheus text
    /status         JSON; docs/reference/metrics.md lists the keys
    /live           the metrics, TensorBoard events and best model so far; see `gala.formats.live_files`
    /files          while holding: a JSON list of {path, bytes, sha256}; else 409
    /files/<path>   one of these files
    /release        POST while holding: 204, and the worker exits; else 409
    /finalize       POST while holding: 202, and the worker makes the run's final model, once; else 409
    /archive        the run directory as a tar, once this worker has made the final model; else 409

All but the first four need a token (`gala.formats.access`).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, Protocol

from aiohttp import web

from gala.formats import live_files, worker_status
from gala_worker.observability import live
from gala_worker.observability.downloads import OCTETS, Downloads, FilesServer
from gala_worker.observability.health import LearnerHeartbeat
from gala_worker.observability.metrics import to_json
from gala_worker.system.network.access import NOBODY, Access

READY_STATES: Final = frozenset({"training", "waiting"})
MAX_HOLD_FACTOR: Final = 30
"""The longest hold, as a multiple of its idle timeout: a dashboard that keeps polling must not block a GPU forever."""
EXPOSITION_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class ResultsHost(Protocol):
    """Makes and serves the final model inside a finished learner. Called on the asyncio thread."""

    def start(self) -> None:
        """Start the work in the background, unless it has been started."""

    def status(self) -> Mapping[str, Any] | None:
        """Return the progress for /status; None if this learner cannot make the model."""

    def open_archive(self) -> tuple[AsyncGenerator[bytes], int] | None:
        """Return the archive's chunks and length; None until the model is made."""


class StatusServer(FilesServer):
    """Serves one worker. `status` returns at least `state`: starting, training, waiting, stopping or finished."""

    def __init__(
        self,
        address: str,
        *,
        status: Callable[[], Mapping[str, Any]],
        exposition: Callable[[], bytes],
        heartbeat: LearnerHeartbeat,
        learner_dir: Path | None = None,
        access: Access = NOBODY,
    ) -> None:
        """Configure the server for `host:port`. The callbacks run on the asyncio thread and must be fast.

        Args:
            learner_dir: the folder that /live serves from; without it, /live answers 404.
        """
        super().__init__(address, None, access)
        self._learner_dir = learner_dir
        self._status = status
        self._exposition = exposition
        self._health_error = heartbeat.health_error
        self._release: Callable[[], None] | None = None
        self._results: ResultsHost | None = None
        self._holding_since = self._last_polled = time.monotonic()

    def hold(self, downloads: Downloads, release: Callable[[], None], results: ResultsHost | None = None) -> None:
        """Start serving the finished worker's files, report ready, and accept POST /release.

        Thread-safe; `release` is called on the asyncio thread.
        """
        self._holding_since = self._last_polled = time.monotonic()
        self._release = release
        self._results = results
        self._downloads = downloads

    def is_hold_expired(self, seconds: float) -> bool:
        """Whether /status has not been polled for `seconds`, or the hold has reached its limit. Thread-safe."""
        now = time.monotonic()
        return now - self._last_polled >= seconds or now - self._holding_since >= MAX_HOLD_FACTOR * seconds

    def routes(self) -> Iterable[web.RouteDef]:
        """Return all routes except /healthz, which the base class serves."""
        return (
            web.get("/readyz", self._get_readyz),
            web.get("/metrics", self._get_metrics),
            web.get("/status", self._get_status),
            web.get(live_files.ROUTE, self._get_live_files),
            web.get(live_files.ROUTE + "/{path:.+}", self._get_live_file, allow_head=False),
            *super().routes(),
            web.post("/release", self._post_release),
            web.post("/finalize", self._post_finalize),
            web.get("/archive", self._get_archive, allow_head=False),
        )

    async def _get_readyz(self, request: web.Request) -> web.Response:
        state = self._status()[worker_status.STATE]
        ready = state in READY_STATES or self._downloads is not None
        return web.Response(status=200 if ready else 503, text=f"{state}\n")

    async def _get_metrics(self, request: web.Request) -> web.Response:
        return web.Response(body=self._exposition(), headers={"Content-Type": EXPOSITION_CONTENT_TYPE})

    async def _get_status(self, request: web.Request) -> web.Response:
        self._last_polled = time.monotonic()
        status = dict(self._status())
        if self._results is not None:
            status[worker_status.RESULTS] = self._results.status()
        return web.json_response(to_json(status), dumps=json.dumps)

    async def _get_live_files(self, request: web.Request) -> web.Response:
        files = await asyncio.to_thread(live.list_files, self._require_learner_dir())
        status = self._status()
        identity = {key: status.get(key) for key in (worker_status.RUN, worker_status.UID, worker_status.RANK)}
        return web.json_response({**identity, live_files.FILES: files})

    async def _get_live_file(self, request: web.Request) -> web.StreamResponse:
        text = request.query.get(live_files.OFFSET, "0")
        if not re.fullmatch(r"[0-9]{1,18}", text):
            raise web.HTTPBadRequest(text=f"{live_files.OFFSET} must be a whole number of bytes, at least 0\n")
        offset = int(text)
        try:
            file = await asyncio.to_thread(live.LiveFile, self._require_learner_dir(), request.match_info["path"])
        except OSError:
            raise web.HTTPNotFound(text="no such file is served\n") from None
        with contextlib.closing(file):
            if request.query.get(live_files.ID, file.id) != file.id:
                raise web.HTTPPreconditionFailed(text="the file has been replaced\n")
            if offset > file.num_bytes:
                raise web.HTTPRequestRangeNotSatisfiable(text=f"the file has {file.num_bytes} bytes\n")
            size = await asyncio.to_thread(file.answer_bytes, offset)
            return await self.stream(request, file.chunks(offset, size), num_bytes=size, content_type=OCTETS)

    async def _post_release(self, request: web.Request) -> web.Response:
        self._require_downloads()
        assert self._release is not None
        self._release()
        return web.Response(status=204)

    async def _post_finalize(self, request: web.Request) -> web.Response:
        self._require_downloads()
        if self._results is None:
            raise web.HTTPConflict(text="this learner cannot make the final model\n")
        self._results.start()
        return web.Response(status=202)

    async def _get_archive(self, request: web.Request) -> web.StreamResponse:
        archive = None if self._results is None else self._results.open_archive()
        if archive is None:
            raise web.HTTPConflict(text="this learner has not made the final model\n")
        chunks, num_bytes = archive
        return await self.stream(request, chunks, num_bytes=num_bytes, content_type="application/x-tar")

    def _require_learner_dir(self) -> Path:
        if self._learner_dir is None:
            raise web.HTTPNotFound(text="this worker serves no live files\n")
        return self._learner_dir

    def _require_downloads(self) -> Downloads:
        if self._downloads is None:
            raise web.HTTPConflict(text=f"not yet: this learner is {self._status()[worker_status.STATE]}\n")
        return self._downloads
