"""An actor's interface to the hub: push contributions and fetch the newest parameters.

client = HubClient(plan, identity, loop=loop, contribution_bytes=size)
client.start()
while training:
    parameters = client.latest()            # None: nothing new
    ...act with the newest parameters...
    client.request()                        # optional, some time before the next `latest`
    client.push([payload], version=parameters.header.version, steps=160, timeout=1.0, give_up=stopping)
client.close()
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np

from gala.plan import RunPlan
from gala_worker.baselines.hub.client_connection import ClientConnection, Parameters
from gala_worker.baselines.hub.framing import WIRE
from gala_worker.baselines.hub.messages import HUB_RANK, HubHeader
from gala_worker.baselines.hub.settings import HubSettings
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.transport.codec import BufferPool
from gala_worker.transport.grpc.tls import MutualTls
from gala_worker.transport.grpc.transport import GrpcTransport
from gala_worker.transport.membership import Identity
from gala_worker.transport.messages import Leaving
from gala_worker.transport.sessions import SessionState
from gala_worker.transport.stats import GossipStats

CLOSE_SECONDS: Final = 1.0
"""The timeout for a graceful close."""
BytesLike = bytes | bytearray | memoryview

_GIVE_UP_SECONDS: Final = 0.1
"""The interval at which a blocked call polls `give_up`."""


class HubClient:
    """One actor's client. Thread-safe, but only the learner thread may call `push` and `latest`."""

    def __init__(
        self,
        plan: RunPlan,
        identity: Identity,
        *,
        loop: LoopThread,
        contribution_bytes: int,
        transport: GrpcTransport | None = None,
        tls: MutualTls | None = None,
        pinned: bool = False,
    ) -> None:
        """Set up the client without connecting.

        Args:
            identity: the rank, the incarnation, and the schema of the parameters [N].
            contribution_bytes: the size of every contribution.
            transport: replaces the default gRPC transport on `loop`.
            tls: None for unencrypted connections.
            pinned: use page-locked buffers, for parameters that go to a GPU.
        """
        self._transport = transport or GrpcTransport(loop, wire=WIRE, tls=tls)
        settings = HubSettings(plan, identity, contribution_bytes)
        self._connection = ClientConnection(settings, transport=self._transport, pinned=pinned)
        self._buffers = BufferPool(contribution_bytes)
        self._server_incarnation: int | None = None
        """The hub incarnation that published the parameters taken last."""
        self._seconds = self._waited_seconds = 0.0
        self._started = False
        self.is_waiting = False
        """Whether the learner is blocked in `push` or `latest`. Any thread may read it."""

    def start(self) -> None:
        """Connect in the background, and reconnect whenever the stream breaks."""
        connection = self._connection
        self._transport.watch(connection.tick, connection.settings.heartbeat / 2)
        self._transport.call_soon(connection.dial)
        self._started = True

    def set_plan(self, plan: RunPlan) -> None:
        """Switch to a newer plan, in which the hub may have another address. Thread-safe."""
        self._transport.call_soon(lambda: self._connection.set_plan(plan))

    def close(self) -> None:
        """Send a leave message and close the connection. Idempotent."""
        if not self._started:
            return
        self._started = False
        connection = self._connection
        why = Leaving.FINISHED if connection.finished else Leaving.STOPPED
        self._transport.call_soon(lambda: connection.leave(why))
        self._transport.close(CLOSE_SECONDS)

    # ---------------------------------------------------------------- every update

    def push(
        self,
        payload: Sequence[BytesLike],
        *,
        version: int,
        steps: int,
        timeout: float,
        give_up: Callable[[], bool] = lambda: False,
    ) -> bool:
        """Copy a contribution and send it in the background.

        Blocks until there is credit: an actor may have at most `MAX_UNPROCESSED` contributions in transit or queued at
        the hub, even while the hub is unreachable. Also requests newer parameters if none are ready. Contributions
        reach the hub's learner exactly once and in order; pending ones are lost if the hub's process dies.

        Args:
            payload: contiguous pieces that total `contribution_bytes`; may be modified once this returns.
            version: the version of the parameters that produced it.
            steps: the number of steps in it.
            timeout: seconds to wait for credit.
            give_up: polled while waiting.

        Returns: False if no credit arrived in time; the caller may retry. True if the contribution was queued, or was
        dropped because its parameters came from a hub process that has been replaced (`stats` counts it as replaced).

        Raises: ValueError if the payload has the wrong size.
        """
        began = time.perf_counter()
        connection = self._connection
        try:
            with connection.lock:
                if connection.ready is None:
                    self.request()
                if not self._wait(lambda: connection.has_credit or self._is_outdated, timeout, give_up):
                    return False
            copy = self._buffers.take().numpy()
            np.concatenate([np.frombuffer(piece, np.uint8) for piece in payload], out=copy)
            with connection.lock:
                if self._is_outdated:
                    connection.lost += 1
                else:
                    connection.enqueue(HubHeader(len(copy), version, steps), copy.data)
            return True
        finally:
            self._seconds += time.perf_counter() - began

    def request(self) -> None:
        """Request the newest parameters without blocking, unless a request is outstanding.

        They arrive in the background. Call this shortly before `latest` to get the freshest parameters.
        """
        with self._connection.lock:
            if self._connection.session is not None:
                self._connection.session.request_parameters()

    def latest(self, timeout: float = 0.0, give_up: Callable[[], bool] = lambda: False) -> Parameters | None:
        """Return the newest parameters that have not been returned yet. If there are none, request some.

        Args:
            timeout: seconds to wait for parameters before returning None.
            give_up: polled while waiting.
        """
        began = time.perf_counter()
        connection = self._connection
        with connection.lock:
            if connection.ready is None:
                self.request()
                if timeout > 0:
                    self._wait(lambda: connection.ready is not None or connection.finished, timeout, give_up)
            parameters, connection.ready = connection.ready, None
        if parameters is not None:
            self._server_incarnation = parameters.server_incarnation
        self._seconds += time.perf_counter() - began
        return parameters

    # ---------------------------------------------------------------- progress and statistics

    @property
    def connected(self) -> bool:
        """Whether the stream to the hub is open."""
        return self._connection.is_open

    @property
    def has_new_parameters(self) -> bool:
        """Whether `latest` would return parameters immediately."""
        return self._connection.ready is not None

    @property
    def finished(self) -> bool:
        """Whether the hub has reported that the run is complete. The final parameters may have been lost in transit."""
        return self._connection.finished

    def progress(self) -> dict[int, int]:
        """Return the steps that the hub has trained on, by rank, as last reported."""
        with self._connection.lock:
            return dict(self._connection.progress)

    def stats(self) -> GossipStats:
        """Return a consistent snapshot of the statistics. `seconds` is the time spent in `push` and `latest`."""
        connection = self._connection
        with connection.lock:
            state = connection.session.state if connection.session is not None else SessionState.CLOSED
            inward, hub = ("live", (HUB_RANK,)) if state is SessionState.OPEN else ("gone", ())
            return GossipStats(
                seconds=self._seconds,
                waited_seconds=self._waited_seconds,
                in_peers=hub,
                out_peers=hub,
                edges=(
                    connection.contributions.stats(HUB_RANK, "out", state.value, connection.lost),
                    connection.parameters.stats(HUB_RANK, "in", inward, connection.replaced),
                ),
                refusals=connection.event_log.counts,
            )

    def events(self) -> list[dict[str, Any]]:
        """Return the events since the last call, oldest first: peer-gone, peer-back and refused."""
        return self._connection.event_log.drain()

    # ---------------------------------------------------------------- the lock is held

    @property
    def _is_outdated(self) -> bool:
        """Whether the parameters taken last came from a hub process that has been replaced."""
        return self._server_incarnation is not None and self._server_incarnation != self._connection.server_incarnation

    def _wait(self, predicate: Callable[[], bool], timeout: float, give_up: Callable[[], bool]) -> bool:
        if predicate():
            return True
        began = time.perf_counter()
        self.is_waiting = True
        deadline = time.monotonic() + timeout
        try:
            while (remaining := deadline - time.monotonic()) > 0 and not give_up():
                if self._connection.lock.wait_for(predicate, min(remaining, _GIVE_UP_SECONDS)):
                    return True
            return False
        finally:
            self.is_waiting = False
            self._waited_seconds += time.perf_counter() - began
