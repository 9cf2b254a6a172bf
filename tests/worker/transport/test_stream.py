"""Cancellation of the read and write loops of a stream."""

from __future__ import annotations

import asyncio
import gc
from unittest.mock import Mock

import pytest

from gala_worker.transport.grpc.stream import GrpcLink, Stream, StreamDriver
from gala_worker.transport.grpc.transport import GOSSIP
from gala_worker.transport.messages import Heartbeat

pytestmark = pytest.mark.slow


def test_a_stream_that_breaks_during_shutdown_logs_nothing(caplog):
    session = Mock(next_frame=Mock(return_value=Heartbeat(1)))

    async def end_twice() -> None:
        has_begun, is_broken = asyncio.Event(), asyncio.Event()

        async def write(data: bytes) -> None:
            has_begun.set()
            await is_broken.wait()
            raise OSError("connection reset")

        link = GrpcLink(Mock(is_current=True))
        stream = Stream(read=asyncio.Event().wait, write=write)
        driver = asyncio.create_task(StreamDriver(session, link, GOSSIP, stream, lambda: 0.0).run())
        await has_begun.wait()
        driver.cancel()  # by gRPC, because the peer has disconnected
        while not session.ended.called:
            await asyncio.sleep(0)
        driver.cancel()  # by the server, because it is stopping
        await asyncio.wait({driver})
        is_broken.set()

    asyncio.run(end_twice())
    session.ended.assert_called_once()
    gc.collect()
    assert caplog.messages == []
