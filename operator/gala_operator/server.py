"""/healthz, /readyz and /metrics of the operator."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from aiohttp import web

from gala.support.http_server import HttpServer
from gala_operator.metrics import Metrics
from gala_operator.watches.resync import Health

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class HealthServer(HttpServer):
    """The operator's HTTP server. It listens inside its `async with` block.

    - /healthz: 200, or 503 when the resync loop has stalled, so that the kubelet restarts the container.
    - /readyz: 200 while this replica leads with a synced cache, or is on standby; else 503.
    - /metrics: Prometheus text.
    """

    def __init__(self, port: int, *, health: Health, metrics: Metrics, host: str | None = None) -> None:
        """With `host` None, listen on all IPv4 and IPv6 addresses. Port 0 picks a free port."""
        super().__init__((host,), port)
        self._health = health
        self._health_error = health.check
        self._metrics = metrics

    async def __aenter__(self) -> HealthServer:
        await self.start()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.stop()

    def routes(self) -> Iterable[web.RouteDef]:
        """Return the routes other than /healthz."""
        return (
            web.get("/readyz", self._get_readyz),
            web.get("/metrics", self._get_metrics),
        )

    async def _get_readyz(self, request: web.Request) -> web.Response:
        ready = self._health.is_ready
        return web.Response(status=200 if ready else 503, text="ok\n" if ready else "starting\n")

    async def _get_metrics(self, request: web.Request) -> web.Response:
        return web.Response(body=self._metrics.exposition(), headers={"Content-Type": CONTENT_TYPE})
