"""The gRPC `Transport`: one stream per directed edge, run on the worker's asyncio thread.

`stream` drives each stream, and `state_transfer` implements `FetchState`. `_SERVER_OPTIONS` and `_MAX_CONNECTIONS`
limit the resources that unidentified clients can hold.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
import traceback
from collections.abc import AsyncIterator, Callable
from concurrent import futures
from typing import Any, Final

import grpc
import grpc.aio

from gala.errors import GossipError, PeerTimeoutError
from gala.names import MAX_LEARNERS
from gala_worker.system.network import address as addresses
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.system.processes import open_files
from gala_worker.transport import framing
from gala_worker.transport.base import Endpoint, Link, Session
from gala_worker.transport.grpc import state_transfer
from gala_worker.transport.grpc.state_transfer import StateServer
from gala_worker.transport.grpc.stream import FLUSH_SECONDS, GrpcLink, Stream, StreamDriver, Wire, describe_error
from gala_worker.transport.grpc.tls import HANDSHAKE_SECONDS, Handler, MutualTls
from gala_worker.transport.messages import CHUNK_BYTES, MAX_FRAME_BYTES, Reason, StateRequest
from gala_worker.transport.timeouts import HELLO_SECONDS, POLL_SECONDS

log = logging.getLogger(__name__)

SERVICE: Final = "gala.wire.v1.Gossip"

_COMMON_OPTIONS: Final = (
    ("grpc.max_receive_message_length", MAX_FRAME_BYTES),
    ("grpc.http2.max_frame_size", CHUNK_BYTES),  # fewer HTTP/2 frames per chunk cost less CPU
    ("grpc.http2.lookahead_bytes", 4 << 20),
    ("grpc.enable_retries", 0),
)
_SERVER_OPTIONS: Final = (
    *_COMMON_OPTIONS,
    ("grpc.so_reuseport", 1),  # the launcher keeps the port reserved across worker restarts
    ("grpc.max_concurrent_streams", 8),  # per connection; a neighbour needs two
    ("grpc.server_handshake_timeout_ms", 1000 * HANDSHAKE_SECONDS),  # drops silent and very slow clients
    ("grpc.max_connection_idle_ms", 10_000),  # idle means no streams; a neighbour opens one immediately
    ("grpc.keepalive_time_ms", 2**31 - 1),  # disabled: it would time out after 20 s, not after peerTimeoutSeconds
)
_MAX_CONNECTIONS: Final = 2 * MAX_LEARNERS
"""Every other learner may hold one connection to push and one to fetch state."""
_CHANNEL_OPTIONS: Final = (
    *_COMMON_OPTIONS,
    ("grpc.use_local_subchannel_pool", 1),  # each channel gets a new connection and a new DNS lookup
    ("grpc.enable_http_proxy", 0),
)


GOSSIP: Final = Wire(SERVICE, "Push", framing.encode, framing.decode, serves_state=True)


class GrpcTransport:
    """A `Transport` over gRPC. Unencrypted unless `tls` is given."""

    def __init__(self, loop_thread: LoopThread, *, wire: Wire = GOSSIP, tls: MutualTls | None = None) -> None:
        self._thread = loop_thread
        self._aside = futures.ThreadPoolExecutor(1, "gossip-copies")
        self._wire = wire
        self._tls = tls
        self._server: grpc.aio.Server | None = None
        self._endpoint: Endpoint | None = None
        self._state_server: StateServer | None = None
        self._ticker: asyncio.Task[None] | None = None
        self._links: set[GrpcLink] = set()
        self._stream_tasks: set[asyncio.Task[Any]] = set()
        self._empty_calls: set[asyncio.Task[None]] = set()

    # ---------------------------------------------------------------- Transport

    def now(self) -> float:
        """Return the monotonic clock in seconds."""
        return time.monotonic()

    def is_this_machine(self, address: str) -> bool:
        """Return whether the address is a loopback address."""
        return addresses.is_loopback(addresses.split(address)[0])

    def serve(self, address: str, endpoint: Endpoint, tick_seconds: float) -> None:
        """Listen on the port of `address`: on its host if that is an IP address, otherwise on all interfaces."""
        self._thread.run(self._serve(addresses.listening_address(address), endpoint, tick_seconds))

    def watch(self, tick: Callable[[float], None], tick_seconds: float) -> None:
        """Call `tick` periodically without listening. For clients that only connect."""
        self._thread.run(self._watch(tick, tick_seconds))

    def connect(self, address: str, make_session: Callable[[Link], Session]) -> Session:
        """Open a new channel with one stream."""
        link = GrpcLink(self._thread)
        session = make_session(link)
        self._track(asyncio.get_running_loop().create_task(self._call(address, session, link), name=f"push {address}"))
        return session

    def fetch_state(
        self, address: str, request: StateRequest, *, seconds: float, max_bytes: int, give_up: Callable[[], bool]
    ) -> bytes:
        """Fetch one neighbour's state; see `Transport.fetch_state`."""
        answer = self._thread.submit(self._fetch(address, request, seconds, max_bytes))
        while not futures.wait([answer], POLL_SECONDS).done:
            if give_up():
                answer.cancel()
                raise PeerTimeoutError(f"the state request to {address} was cancelled")
        try:
            return answer.result()
        except grpc.RpcError as error:
            late = isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
            kind = PeerTimeoutError if late else GossipError
            raise kind(f"the state request to {address} failed: {describe_error(error)}") from error
        except TimeoutError as error:
            raise PeerTimeoutError(f"the state request to {address} timed out") from error

    def call_soon(self, function: Callable[[], object]) -> None:
        """Run a function on the event loop. Thread-safe."""
        self._thread.call_soon(function)

    def call_aside(self, function: Callable[[], object]) -> None:
        """Run a function on a thread that starts with the first call. An exception is logged."""
        self._aside.submit(function).add_done_callback(futures.Future.result)

    def wait(self, condition: threading.Condition, predicate: Callable[[], bool], seconds: float) -> bool:
        """Block until the predicate holds. Return False on timeout."""
        with condition:
            return bool(condition.wait_for(predicate, seconds))

    def close(self, grace_seconds: float) -> None:
        """Close all streams, the server and the channels."""
        self._aside.shutdown()
        self._thread.run(self._close(grace_seconds))

    # ---------------------------------------------------------------- server

    async def _serve(self, address: str, endpoint: Endpoint, tick_seconds: float) -> None:
        # Use at most half of the file descriptors, so that a flood of connections cannot block checkpoints.
        max_connections = min(_MAX_CONNECTIONS, open_files.get_limit() // 2)
        server = grpc.aio.server(options=(*_SERVER_OPTIONS, ("grpc.max_allowed_incoming_connections", max_connections)))
        calls: dict[str, Handler] = {self._wire.stream: self._push}
        if self._wire.serves_state:
            self._state_server = StateServer(endpoint)
            calls["FetchState"] = self._state_server.handle
        if self._tls is not None:
            calls = {name: self._tls.members_only(handle) for name, handle in calls.items()}
        handlers = {name: grpc.stream_stream_rpc_method_handler(handle) for name, handle in calls.items()}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(self._wire.service, handlers),))
        try:
            if self._tls is None:
                server.add_insecure_port(address)
            else:
                server.add_secure_port(address, self._tls.server_credentials())
        except RuntimeError as error:
            raise GossipError(f"cannot listen on {address}: {error}") from error
        self._endpoint, self._server = endpoint, server
        await server.start()
        await self._watch(endpoint.tick, tick_seconds)

    async def _watch(self, tick: Callable[[float], None], tick_seconds: float) -> None:
        self._ticker = asyncio.get_running_loop().create_task(self._tick(tick, tick_seconds), name="gossip tick")

    async def _tick(self, tick: Callable[[float], None], seconds: float) -> None:
        while True:
            await asyncio.sleep(seconds)
            try:
                tick(self.now())
            except Exception:  # a bug here must not silently stop liveness checks for the rest of the run
                log.exception("gossip tick failed")
            for link in self._links:  # heartbeats
                link.event.set()
            if self._tls is not None:
                self._tls.log_failed_handshakes(self.now())

    async def _push(self, _: AsyncIterator[bytes], context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
        assert self._endpoint is not None
        link = GrpcLink(self._thread)
        session = self._endpoint.accept(link, self.now())
        if session is None:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, Reason.TOO_BUSY.text)
            return
        task = asyncio.current_task()
        assert task is not None
        self._track(task)
        await self._run_stream(session, link, Stream(context.read, context.write))

    # ---------------------------------------------------------------- client

    def _channel(self, address: str) -> grpc.aio.Channel:
        if self._tls is None:
            return grpc.aio.insecure_channel(address, options=_CHANNEL_OPTIONS)
        return self._tls.channel(address, _CHANNEL_OPTIONS)

    async def _call(self, address: str, session: Session, link: GrpcLink) -> None:
        channel = self._channel(address)
        call = channel.stream_stream(f"/{self._wire.service}/{self._wire.stream}", None, None)(None)
        try:
            await self._run_stream(session, link, Stream(call.read, call.write, call.done_writing))
        finally:
            if self._tls is not None and call.done():
                self._tls.log_connection_failure(address, await call.details())
            call.cancel()
            await self._close_channel(channel, is_abandoned=link.aborted.is_set())

    async def _fetch(self, address: str, request: StateRequest, seconds: float, max_bytes: int) -> bytes:
        channel, is_abandoned = self._channel(address), False
        try:
            return await state_transfer.fetch(
                channel, self._wire.service, request, seconds=seconds, max_bytes=max_bytes
            )
        except TimeoutError, asyncio.CancelledError:
            is_abandoned = True
            raise
        except grpc.RpcError as error:
            # A closed channel keeps reconnecting for as long as its call exists, which these frames would prolong until
            # the next garbage collection. The neighbour, once it is up, would take that for a refused client.
            traceback.clear_frames(error.__traceback__)
            raise
        finally:
            await self._close_channel(channel, is_abandoned=is_abandoned)

    async def _close_channel(self, channel: grpc.aio.Channel, *, is_abandoned: bool) -> None:
        """Close a channel. With TLS, one whose call was abandoned first makes an empty call, in the background.

        The abandoned call may not have arrived, and a server takes a handshake without a call for a refused client.
        A learner abandons a call when a nearer neighbour comes up, for example.
        """
        if self._tls is None or not is_abandoned:
            await channel.close(None)
            return
        task = asyncio.create_task(self._call_empty(channel), name="empty call")
        self._empty_calls.add(task)
        task.add_done_callback(self._empty_calls.discard)

    async def _call_empty(self, channel: grpc.aio.Channel) -> None:
        async with channel:
            method = channel.stream_stream(f"/{self._wire.service}/{self._wire.stream}", None, None)
            with contextlib.suppress(grpc.RpcError):
                await method(iter(()), timeout=HELLO_SECONDS).read()

    # ---------------------------------------------------------------- both sides

    async def _run_stream(self, session: Session, link: GrpcLink, stream: Stream) -> None:
        self._links.add(link)
        try:
            await StreamDriver(session, link, self._wire, stream, self.now).run()
        finally:
            self._links.discard(link)

    def _track(self, task: asyncio.Task[Any]) -> None:
        self._stream_tasks.add(task)
        task.add_done_callback(self._stream_tasks.discard)

    async def _close(self, grace_seconds: float) -> None:
        if self._ticker is not None:
            self._ticker.cancel()
        if self._stream_tasks and grace_seconds > 0:
            await asyncio.wait(self._stream_tasks, timeout=grace_seconds)
        if self._state_server is not None and grace_seconds > 0:
            await self._state_server.drain()
        for link in list(self._links):
            link.abort()
        if self._stream_tasks:
            await asyncio.wait(self._stream_tasks, timeout=FLUSH_SECONDS)
        if self._empty_calls:
            for task in (await asyncio.wait(self._empty_calls, timeout=min(grace_seconds, FLUSH_SECONDS)))[1]:
                task.cancel()
        if self._server is not None:
            await self._server.stop(0.1)
            self._server = None
