"""The results pod's HTTP endpoints: the operator polls the status, and `gala fetch` downloads the archive.

/healthz   200
/readyz    200 once the result is ready, else 503
/status    JSON: role, run, uid, state (collecting, evaluating, storing, ready or failed), message, card, sha256;
           with a storage also uri and storage
/archive   the run's folder as a tar, once the result is ready; else 409
/release   POST, once the result is stored: 204, and the pod exits; else 409

The last two need a token (`gala.formats.access`).
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from typing import Any, Literal

from aiohttp import web

from gala import names
from gala.formats import worker_status
from gala.plan import RunPlan
from gala.support.plural import format_plural
from gala_worker.observability.metrics import to_json
from gala_worker.results.archive import Archive
from gala_worker.system.network.access import NOBODY, Access
from gala_worker.system.network.http_server import WorkerServer

log = logging.getLogger(__name__)


class PipelineStatus:
    """The progress and outcome of the results pipeline. Written by the pipeline's thread, read by the server."""

    def __init__(self, plan: RunPlan) -> None:
        self._identity = {"role": names.ROLE_RESULTS, worker_status.RUN: plan.run_name, worker_status.UID: plan.run_uid}
        self._state: Literal["collecting", "evaluating", "storing", "ready", "failed"] = "collecting"
        self._message = f"fetching the final models of {format_plural(len(plan.learners), 'learner')}"
        self._card: dict[str, Any] | None = None
        self._sha256: str | None = None
        self.archive: Archive | None = None
        """None until the result is ready."""
        self.storage: worker_status.StorageStatus | None = None
        """None if the run has no storage."""
        self.uri: str | None = None
        """The stored final model; None until the result is ready, and without a storage."""

    def set_message(self, message: str) -> None:
        """Show and log the progress of the download."""
        self._message = message
        log.info("%s", message)

    def mark_evaluating(self, remark: str) -> None:
        """Enter the state `evaluating`. `remark` lists the ranks that were left out."""
        self._message = f"averaging and evaluating{remark}"
        self._state = "evaluating"
        log.info("%s", self._message)

    def mark_storing(self, message: str) -> None:
        """Enter the state `storing`."""
        if message != self._message:
            self.set_message(message)
        self._state = "storing"

    def mark_ready(self, card: dict[str, Any], sha256: str, archive: Archive, uri: str | None = None) -> None:
        """Publish the final result."""
        self._card, self._sha256, self.archive, self.uri = card, sha256, archive, uri
        self._message = f"the average of {len(card['averaged'])} of {card['learners']} learners"
        self._state = "ready"

    def mark_failed(self, message: str) -> None:
        """Publish a failure that a retry would repeat."""
        self._message = message
        self._state = "failed"

    def status(self) -> dict[str, Any]:
        """Return the body of /status."""
        progress: dict[str, Any] = {
            worker_status.STATE: self._state,
            worker_status.MESSAGE: self._message,
            worker_status.CARD: self._card,
            worker_status.SHA256: self._sha256,
        }
        if self.storage is not None:
            progress |= {worker_status.URI: self.uri, worker_status.STORAGE: self.storage.to_json()}
        return {**self._identity, **progress}


class ResultsServer(WorkerServer):
    """Serves one `PipelineStatus`."""

    def __init__(
        self, address: str, results: PipelineStatus, released: threading.Event | None = None, access: Access = NOBODY
    ) -> None:
        """`released` is set by POST /release."""
        super().__init__(address, access)
        self._released = released or threading.Event()
        self._results = results

    def routes(self) -> Iterable[web.RouteDef]:
        """Return all routes except /healthz, which the base class serves."""
        return (
            web.get("/readyz", self._get_readyz),
            web.get("/status", self._get_status),
            web.get("/archive", self._get_archive, allow_head=False),
            web.post("/release", self._post_release),
        )

    async def _get_readyz(self, request: web.Request) -> web.Response:
        status = 200 if self._results.archive is not None else 503
        return web.Response(status=status, text=f"{self._results.status()[worker_status.STATE]}\n")

    async def _get_status(self, request: web.Request) -> web.Response:
        return web.json_response(to_json(self._results.status()))

    async def _post_release(self, request: web.Request) -> web.Response:
        if self._results.uri is None:
            raise web.HTTPConflict(text="the result is not stored, so this pod may have the only copy\n")
        response = web.Response(status=204)
        await response.prepare(request)  # first, since the process exits at once
        await response.write_eof()
        self._released.set()
        return response

    async def _get_archive(self, request: web.Request) -> web.StreamResponse:
        archive = self._results.archive
        if archive is None:
            raise web.HTTPConflict(text=f"not yet: {self._results.status()[worker_status.MESSAGE]}\n")
        return await self.stream(
            request, archive.chunks(), num_bytes=archive.num_bytes, content_type="application/x-tar"
        )
