"""The `FetchState` call: a starting learner downloads a neighbour's training state in chunks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final

import grpc
import grpc.aio

from gala.errors import MessageError, RefusedError
from gala_worker.transport import framing
from gala_worker.transport.base import Endpoint
from gala_worker.transport.messages import CHUNK_BYTES, Reason, Refusal, StateRequest
from gala_worker.transport.timeouts import HELLO_SECONDS, MAX_PENDING_HANDSHAKES

MAX_STATE_STREAMS: Final = 4
"""The limit on concurrent transfers. Further requests are refused with `TOO_BUSY`."""
STATE_SECONDS: Final = 300.0
"""The timeout for a whole transfer."""
CHUNK_SECONDS: Final = 5.0
"""The timeout between two chunks."""
DRAIN_SECONDS: Final = 10.0
"""The time that a closing learner waits for transfers in progress; it may hold the only copy of the state."""

type Context = grpc.aio.ServicerContext[bytes, bytes]


class StateServer:
    """The server side of `FetchState`. The endpoint decides whether to answer and supplies the state."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._num_pending = 0
        self._streams: set[asyncio.Task[Any]] = set()

    async def handle(self, _: AsyncIterator[bytes], context: Context) -> None:
        """Read one encoded `StateRequest` and send the state or a refusal.

        The call is registered as client-streaming, which is identical on the wire. A unary handler would not run
        until the request arrived, so it could not time out a client that never sends one.
        """
        try:
            request = await self._read_request(context)
            refusal = request if isinstance(request, Reason) else await self._serve(request, context)
            if refusal is not None:
                async with asyncio.timeout(HELLO_SECONDS):
                    await context.write(framing.encode_state_refusal(refusal))
        except TimeoutError:
            await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "state transfer timed out")

    async def drain(self) -> None:
        """Wait up to `DRAIN_SECONDS` for transfers in progress. The endpoint must refuse new requests meanwhile."""
        if self._streams:
            await asyncio.wait(self._streams, timeout=DRAIN_SECONDS)

    async def _read_request(self, context: Context) -> StateRequest | Reason:
        """Return the request, or the reason to refuse the call."""
        if self._num_pending >= MAX_PENDING_HANDSHAKES:
            return Reason.TOO_BUSY
        self._num_pending += 1
        try:
            async with asyncio.timeout(HELLO_SECONDS):
                data = await context.read()
            return Reason.MALFORMED if data is grpc.aio.EOF else framing.decode_request(data)
        except MessageError, TimeoutError:
            return Reason.MALFORMED
        finally:
            self._num_pending -= 1

    async def _serve(self, request: StateRequest, context: Context) -> Reason | None:
        """Send the state, or return the reason to refuse it. Raises: TimeoutError."""
        if len(self._streams) >= MAX_STATE_STREAMS:
            return Reason.TOO_BUSY
        stream = asyncio.current_task()
        assert stream is not None
        self._streams.add(stream)
        try:
            async with asyncio.timeout(STATE_SECONDS):
                state = await self._get_state(request)
                if isinstance(state, Reason):
                    return state
                view = memoryview(state)
                for offset in range(0, max(1, len(view)), CHUNK_BYTES):
                    await context.write(framing.encode_state(len(view), offset, view[offset : offset + CHUNK_BYTES]))
                return None
        finally:
            self._streams.discard(stream)

    async def _get_state(self, request: StateRequest) -> bytes | Reason:
        future: asyncio.Future[bytes | Reason] = asyncio.get_running_loop().create_future()

        def answer(state: bytes | Reason) -> None:
            if not future.done():
                future.set_result(state)

        self._endpoint.state_requested(request, answer)
        return await future


async def fetch(
    channel: grpc.aio.Channel,
    service: str,
    request: StateRequest,
    *,
    seconds: float,
    max_bytes: int,
) -> bytes:
    """Download a state, waiting up to `seconds` for its first chunk.

    Raises: grpc.RpcError, TimeoutError, RefusedError; MessageError for an invalid chunk or more than `max_bytes`.
    """
    call = channel.unary_stream(f"/{service}/FetchState", None, None)(framing.encode_request(request))
    state = bytearray()
    try:
        async with asyncio.timeout(STATE_SECONDS):
            data = await asyncio.wait_for(call.read(), seconds)
            while data is not grpc.aio.EOF:
                chunk = framing.decode_state(data)
                if isinstance(chunk, Refusal):
                    raise RefusedError(chunk.reason.name)
                num_bytes, offset, payload = chunk
                if offset != len(state) or num_bytes > max_bytes or offset + len(payload) > num_bytes:
                    raise MessageError(f"invalid state chunk: {len(payload)} bytes at offset {offset} of {num_bytes}")
                state += payload
                if len(state) == num_bytes:
                    return bytes(state)
                data = await asyncio.wait_for(call.read(), CHUNK_SECONDS)
    finally:
        call.cancel()
    raise MessageError("the state transfer ended before the last chunk")
