"""An HTTP server on a worker's address in the plan."""

from __future__ import annotations

from functools import partial
from typing import ClassVar

from aiohttp import web
from aiohttp.typedefs import Handler

from gala.errors import RunError
from gala.formats.access import OPEN_PATHS
from gala.support.http_server import HttpServer
from gala_worker.system.network import address as addresses
from gala_worker.system.network.access import NOBODY, Access


class WorkerServer(HttpServer):
    """An HTTP server that runs on the worker's asyncio thread. `access` guards all routes but `OPEN_PATHS`."""

    refusal: ClassVar[str] = "this route needs the run's token; in a cluster over HTTPS, or else a port-forward"

    def __init__(self, address: str, access: Access = NOBODY) -> None:
        """`address` is `host:port`. `listening_hosts` chooses the interfaces."""
        self._address, self._access = address, access
        host, port = addresses.split(address)
        tls = None if access.certificate is None else partial(access.certificate.build_context, is_server=True)
        # The launcher reserves the port with SO_REUSEPORT too, so that no other program takes it during a restart.
        super().__init__(addresses.listening_hosts(host), port, reuse_port=True, tls=tls)

    async def handle(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Pass a request to its route's handler, or answer 401."""
        if request.path not in OPEN_PATHS and not self.admits(request):
            raise web.HTTPUnauthorized(text=f"{self.refusal}\n", headers={"WWW-Authenticate": "Bearer"})
        return await handler(request)

    def admits(self, request: web.Request) -> bool:
        """Return whether the client may use the routes that are not open."""
        server, *_ = request.get_extra_info("sockname", ("",))
        client = request.remote or ""
        return self._access.admits(request.headers, client=client, server=server, is_encrypted=request.secure)

    async def start(self) -> None:
        """Start listening.

        Raises:
            RunError: the address cannot be bound; a retry may succeed.
        """
        try:
            await super().start()
        except OSError as error:
            raise RunError(f"cannot listen on {self._address}: {error.strerror}") from error
