"""An HTTP server on a worker's address in the plan."""

from __future__ import annotations

from typing import ClassVar

from aiohttp import web
from aiohttp.typedefs import Handler

from gala.errors import RunError
from gala.formats.access import OPEN_PATHS
from gala.support.http_server import HttpServer
from gala_worker.system.network import address as addresses
from gala_worker.system.network.access import OPEN, Access


class WorkerServer(HttpServer):
    """An HTTP server that runs on the worker's asyncio thread. `access` guards all routes but `OPEN_PATHS`."""

    refusal: ClassVar[str] = "this route needs the run's token, or a port-forward as `gala fetch` uses"

    def __init__(self, address: str, access: Access = OPEN) -> None:
        """`address` is `host:port`. `listening_hosts` chooses the interfaces."""
        self._address, self._access = address, access
        host, port = addresses.split(address)
        # The launcher reserves the port with SO_REUSEPORT too, so that no other program takes it during a restart.
        super().__init__(addresses.listening_hosts(host), port, reuse_port=True)

    async def handle(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Pass a request to its route's handler, or answer 401."""
        if request.path not in OPEN_PATHS and not self.admits(request):
            raise web.HTTPUnauthorized(text=f"{self.refusal}\n", headers={"WWW-Authenticate": "Bearer"})
        return await handler(request)

    def admits(self, request: web.Request) -> bool:
        """Return whether the client may use the routes that are not open."""
        server, *_ = request.get_extra_info("sockname", ("",))
        return self._access.admits(request.headers, client=request.remote or "", server=server)

    async def start(self) -> None:
        """Start listening.

        Raises:
            RunError: the address cannot be bound; a retry may succeed.
        """
        try:
            await super().start()
        except OSError as error:
            raise RunError(f"cannot listen on {self._address}: {error.strerror}") from error
