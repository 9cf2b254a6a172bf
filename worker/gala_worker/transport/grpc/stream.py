"""The read and write loops that connect a session to a gRPC stream.

gRPC carries raw bytes here and a `Wire` does the encoding, so that a malformed frame is answered with a refusal instead
of raising inside gRPC. `transport` opens and accepts the streams.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

import grpc
import grpc.aio

from gala.errors import MessageError
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.transport.base import Session

FLUSH_SECONDS: Final = 1.0
"""The time that the peer has to close the stream after the last frame."""


@dataclass(frozen=True, slots=True)
class Wire:
    """A streaming protocol: its gRPC names and its frame codec."""

    service: str
    stream: str
    """The name of the bidirectional call."""
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    """Raises MessageError for bytes that are not a valid frame."""
    serves_state: bool
    """Whether the service has `FetchState`."""


@dataclass(frozen=True, slots=True)
class Stream:
    """The client or server end of a gRPC call."""

    read: Callable[[], Awaitable[Any]]
    write: Callable[[bytes], Awaitable[None]]
    done_writing: Callable[[], Awaitable[None]] | None = None
    """The client's half-close; None on the server."""


class GrpcLink:
    """A `Link` made of two events: one wakes the writer, the other aborts the stream."""

    def __init__(self, thread: LoopThread) -> None:
        self._thread = thread
        self.event = asyncio.Event()
        self.aborted = asyncio.Event()
        self.closing = False
        """Set to stop the writer."""

    def wake(self) -> None:
        if self._thread.is_current:
            self.event.set()
        else:
            self._thread.call_soon(self.event.set)

    def abort(self) -> None:
        self.aborted.set()


class StreamDriver:
    """Runs one session on one stream."""

    def __init__(self, session: Session, link: GrpcLink, wire: Wire, stream: Stream, now: Callable[[], float]) -> None:
        self._session = session
        self._link = link
        self._wire = wire
        self._stream = stream
        self._now = now

    async def run(self) -> None:
        """Read and write until either side finishes. Always calls `session.ended`."""
        link, done_writing = self._link, self._stream.done_writing
        reader = asyncio.create_task(self._read_frames(), name="gossip read")
        writer = asyncio.create_task(self._write_frames(), name="gossip write")
        aborted = asyncio.create_task(link.aborted.wait(), name="gossip abort")
        for task in (reader, writer):
            # Cancelling `run` twice orphans these tasks, and asyncio would log their unretrieved exceptions.
            task.add_done_callback(_outcome)
        why = "cancelled"
        try:
            await asyncio.wait({reader, writer, aborted}, return_when=asyncio.FIRST_COMPLETED)
            if aborted.done():
                why = "silent"
            elif writer.done():  # everything is written: wait for delivery and for the peer to close
                why = _outcome(writer)
                if done_writing is not None and not writer.exception():
                    await done_writing()
                    await asyncio.wait({reader, aborted}, timeout=FLUSH_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            else:
                why = _outcome(reader)
                if why == "malformed":  # the refusal must still be sent
                    link.event.set()
                    await asyncio.wait({writer, aborted}, timeout=FLUSH_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        except (grpc.RpcError, asyncio.InvalidStateError) as error:
            why = describe_error(error)
        finally:
            reader.cancel()
            aborted.cancel()
            self._session.ended(self._now(), why)
            if done_writing is None:  # a server cannot end a stream during a write
                link.closing = True
                link.event.set()
                await asyncio.wait({writer}, timeout=FLUSH_SECONDS)
            writer.cancel()
            await asyncio.gather(reader, writer, aborted, return_exceptions=True)

    async def _write_frames(self) -> None:
        link = self._link
        while not link.closing:
            link.event.clear()
            frame = self._session.next_frame(self._now())
            if frame is not None:
                await self._stream.write(self._wire.encode(frame))
            elif self._session.finished:
                return
            else:
                await link.event.wait()

    async def _read_frames(self) -> None:
        while True:
            data = await self._stream.read()
            if data is grpc.aio.EOF:
                return
            try:
                self._session.receive(self._wire.decode(data), self._now())
            except MessageError as error:
                self._session.reject(str(error))
                raise


def describe_error(error: BaseException) -> str:
    """Return a one-word reason for a failed call: the gRPC status, `malformed`, or the exception's class name."""
    if isinstance(error, grpc.aio.AioRpcError):
        return str(error.code().name).lower()
    if isinstance(error, MessageError):
        return "malformed"
    return type(error).__name__


def _outcome(task: asyncio.Task[None]) -> str:
    if task.cancelled():
        return "cancelled"
    error = task.exception()
    return "closed" if error is None else describe_error(error)
