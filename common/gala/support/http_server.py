"""Base class of the workers' and the operator's HTTP servers, with limits on the resources that clients can hold.

It needs aiohttp, which the base install lacks, so the command line must not import it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from typing import Any, Final

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.typedefs import Handler

from gala.support.rate_limited_log import RateLimitedLogger

log = logging.getLogger(__name__)

MAX_BODY_BYTES: Final = 1024
"""No route takes a request body."""
MAX_CONNECTIONS: Final = 64
"""Beyond this, each new connection closes an old one, so that clients cannot exhaust file descriptors or memory."""
WRITE_SECONDS: Final = 60.0
"""A client that has not read a chunk within this time is disconnected."""
_LIMITS: Final = {"keepalive_timeout": 15.0, "max_line_size": 4096, "max_field_size": 4096}
_ACCEPT_BATCH: Final = 64
"""Up to twice this many further connections may be open before the first of them is counted."""
_TLS_HANDSHAKE: Final = b"\x16"
"""The first byte of every TLS connection, and of no HTTP request."""
_MAX_LOGGED_CHARACTERS: Final = 200
"""Maximum length of a logged error, which quotes the client's input."""


class HttpServer(ABC):
    """An HTTP server that listens between `start` and `stop`. Subclasses define the routes."""

    def __init__(
        self,
        hosts: Sequence[str | None],
        port: int,
        *,
        reuse_port: bool = False,
        tls: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        """A host of None means all IPv4 and IPv6 addresses. Port 0 picks a free port.

        With `tls`, which gives a connection's context, the port speaks both HTTP and HTTPS.
        """
        self._tls = tls
        self._openings: list[asyncio.Task[None]] = []  # connections before their first byte, or in their handshake
        self._hosts = hosts
        self._port = port
        self._reuse_port = reuse_port
        self._health_error: Callable[[], str | None] = lambda: None
        """Returns the reason to restart the process, which /healthz reports with a 503; None while it is healthy."""
        self._runner: web.AppRunner | None = None
        self._listeners: list[asyncio.Server] = []
        self._sockets: dict[web.RequestHandler, asyncio.Transport] = {}  # in the order of their arrival
        self._streaming: set[web.RequestHandler] = set()
        self._log = _ClientErrorLogger(log)

    @abstractmethod
    def routes(self) -> Iterable[web.RouteDef]:
        """Return the routes to serve in addition to /healthz."""

    async def handle(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Pass a request to its route's handler. A subclass may refuse it instead."""
        return await handler(request)

    async def _get_healthz(self, request: web.Request) -> web.Response:
        error = self._health_error()
        return web.Response(text="ok\n") if error is None else web.Response(status=503, text=error + "\n")

    @property
    def port(self) -> int:
        """The listening port: the requested one, or the one picked for port 0."""
        return int(self._listeners[0].sockets[0].getsockname()[1]) if self._listeners else self._port

    async def start(self) -> None:
        """Start listening.

        Raises:
            OSError: the address cannot be used.
        """

        @web.middleware
        async def handle(request: web.Request, handler: Handler) -> web.StreamResponse:
            return await self.handle(request, handler)

        app = web.Application(client_max_size=MAX_BODY_BYTES, middlewares=[handle])
        app.add_routes((web.get("/healthz", self._get_healthz), *self.routes()))
        self._runner = web.AppRunner(app, shutdown_timeout=1.0)
        await self._runner.setup()
        loop, server = asyncio.get_running_loop(), self._runner.server
        assert server is not None

        def connection() -> _Connection:
            return _Connection(self, server, loop=loop, logger=self._log, access_log=None, **_LIMITS)

        def accept() -> asyncio.Protocol:
            return connection() if self._tls is None else _Handover(lambda client: self._open(client, connection))

        for host in self._hosts:
            listener = await loop.create_server(
                accept, host, self._port, reuse_port=self._reuse_port, backlog=_ACCEPT_BATCH
            )
            self._listeners.append(listener)

    def _open(self, client: socket.socket, connection: Callable[[], asyncio.Protocol]) -> None:
        """Serve a client with or without TLS, as its first byte says."""
        loop = asyncio.get_running_loop()

        async def serve() -> None:
            has_sent = asyncio.Event()
            loop.add_reader(client, has_sent.set)
            try:
                await has_sent.wait()
            finally:
                loop.remove_reader(client)
            tls = self._tls() if self._tls and client.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE else None
            await loop.connect_accepted_socket(connection, client.dup(), ssl=tls)

        def end(task: asyncio.Task[None]) -> None:
            self._openings.remove(task)
            client.close()
            if not task.cancelled() and (error := task.exception()):
                self._log.error("cannot open a connection", exc_info=error)

        self._openings.append(loop.create_task(serve()))
        self._openings[-1].add_done_callback(end)
        for oldest in self._openings[:-MAX_CONNECTIONS]:
            oldest.cancel()

    async def stop(self) -> None:
        """Close the port and every connection."""
        runner, self._runner = self._runner, None
        while self._listeners:
            self._listeners.pop().close()
        for opening in self._openings:
            opening.cancel()
        await asyncio.gather(*self._openings, return_exceptions=True)
        if runner is not None:
            await runner.cleanup()
        for connection in list(self._sockets):
            self._abort(connection)
        await asyncio.sleep(0)  # the event loop closes the sockets in its next iteration

    async def stream(
        self, request: web.Request, chunks: AsyncGenerator[bytes], *, num_bytes: int, content_type: str
    ) -> web.StreamResponse:
        """Respond with `chunks`, which total `num_bytes`, at the client's pace.

        This avoids `sendfile`, which waits forever for a stalled client, even after `abort`.
        """
        response = web.StreamResponse(headers={"Content-Type": content_type})
        response.content_length = num_bytes
        self._streaming.add(request.protocol)
        try:
            await response.prepare(request)
            async with contextlib.aclosing(chunks):
                async for chunk in chunks:
                    await self._write(request, response, chunk)
            await response.write_eof()
        finally:
            self._streaming.discard(request.protocol)
        return response

    async def _write(self, request: web.Request, response: web.StreamResponse, chunk: bytes) -> None:
        try:
            async with asyncio.timeout(WRITE_SECONDS):
                await response.write(chunk)
        except TimeoutError as error:
            self._abort(request.protocol)
            raise ConnectionResetError(f"client did not read {len(chunk):,} bytes in {WRITE_SECONDS:g} s") from error

    def register_connection(self, connection: web.RequestHandler, socket: asyncio.Transport) -> None:
        """Register a connection. Above the limit, evict the oldest one without a streaming response, else the oldest.

        The newest connections are exempt, so that a new client can send its request even if all others are streaming.
        """
        self._sockets[connection] = socket
        excess = len(self._sockets) - MAX_CONNECTIONS
        if excess > 0:
            older = list(self._sockets)[: -(MAX_CONNECTIONS // 4)]
            for victim in sorted(older, key=self._streaming.__contains__)[:excess]:
                self._abort(victim)

    def unregister_connection(self, connection: web.RequestHandler) -> None:
        """Unregister a connection whose socket has closed."""
        self._sockets.pop(connection, None)

    def _abort(self, connection: web.RequestHandler) -> None:
        """Abort a connection. `close` would wait until the client has read all buffered data."""
        if (transport := self._sockets.pop(connection, None)) is not None:
            transport.abort()


class _Handover(asyncio.Protocol):
    """Passes an accepted socket on before asyncio has read from it."""

    def __init__(self, take: Callable[[socket.socket], None]) -> None:
        self._take = take

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        with contextlib.closing(transport):
            self._take(transport.get_extra_info("socket").dup())


class _Connection(web.RequestHandler):
    """An aiohttp connection that reports the opening and closing of its socket to the server.

    aiohttp drops its reference to the transport on close, although the socket stays open while data remains unsent.
    """

    __slots__ = ("_host",)

    def __init__(self, host: HttpServer, server: web.Server, **options: Any) -> None:
        super().__init__(server, **options)
        self._host = host

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        super().connection_made(transport)
        self._host.register_connection(self, transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self._host.unregister_connection(self)


class _ClientErrorLogger(logging.LoggerAdapter[logging.Logger]):
    """Logger for aiohttp that reduces client-caused errors (bad requests, disconnects) to rate-limited single lines."""

    def __init__(self, logger: logging.Logger) -> None:
        super().__init__(logger)
        self._rate_limited = RateLimitedLogger(logger)

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        error = kwargs.get("exc_info")
        if not isinstance(error, (HttpProcessingError, web.RequestPayloadError, ConnectionError, ssl.SSLError)):
            super().log(level, msg, *args, **kwargs)
            return
        problem = " ".join(f"{type(error).__name__}: {error}".split())[:_MAX_LOGGED_CHARACTERS]
        self._rate_limited.add(type(error).__name__, None, f"an HTTP request failed: {problem}", time.monotonic())
