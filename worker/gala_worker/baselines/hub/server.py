"""Rank 0's interface to the actors: take their contributions and publish parameters.

server = HubServer(plan, identity, loop=loop, contribution_bytes=size)
server.start()
server.publish(vector, version=updates, progress=progress)
while training:
    contribution = server.take(1.0)              # None: nothing came within a second
    ...one update...
    server.publish(vector, version=updates, progress=progress)
server.publish(vector, version=updates, progress=progress, finished=True)
server.close()
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from torch import Tensor

from gala.plan import RunPlan
from gala_worker.baselines.hub.client_registry import ClientRegistry
from gala_worker.baselines.hub.contributions import Contribution
from gala_worker.baselines.hub.framing import WIRE
from gala_worker.baselines.hub.messages import HubHeader, HubMessage
from gala_worker.baselines.hub.settings import HubSettings
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.transport.codec import BufferPool, as_bytes
from gala_worker.transport.grpc.tls import MutualTls
from gala_worker.transport.grpc.transport import GrpcTransport
from gala_worker.transport.membership import Identity
from gala_worker.transport.messages import Leaving, Refusal
from gala_worker.transport.stats import GossipStats

CLOSE_SECONDS: Final = 1.0
"""The timeout for a graceful close."""
FINISH_SECONDS: Final = 10.0
"""The timeout for delivering the final parameters to all actors."""


class HubServer:
    """The hub. Thread-safe, but only the learner thread may call `take` and `publish`."""

    def __init__(
        self,
        plan: RunPlan,
        identity: Identity,
        *,
        loop: LoopThread,
        contribution_bytes: int,
        inspect: Callable[[memoryview], Refusal | None] = lambda payload: None,
        transport: GrpcTransport | None = None,
        tls: MutualTls | None = None,
        pinned: bool = False,
    ) -> None:
        """Set up the server without listening.

        Args:
            identity: the rank, the incarnation, and the schema of the parameters [N].
            contribution_bytes: the size of every contribution. Actors with another size are refused.
            inspect: validates a complete contribution before `take` can return it. It runs on the loop thread, so it
                must be fast. A refused contribution is counted, reported to its actor and dropped.
            transport: replaces the default gRPC transport on `loop`.
            tls: None for unencrypted connections.
            pinned: use page-locked buffers, for a vector on a GPU.
        """
        self._transport = transport or GrpcTransport(loop, wire=WIRE, tls=tls)
        settings = HubSettings(plan, identity, contribution_bytes)
        self._buffers = BufferPool(settings.message_bytes, settings.precision, pinned=pinned)
        self._registry = ClientRegistry(settings, transport=self._transport, inspect=inspect)
        self._finished = False
        self._started = False

    def start(self) -> None:
        """Start listening. Connected actors receive parameters as soon as some are published.

        Raises: GossipError if the address cannot be bound.
        """
        settings = self._registry.settings
        self._transport.serve(settings.address, self._registry, settings.heartbeat / 2)
        self._started = True

    def set_plan(self, plan: RunPlan) -> None:
        """Switch to a newer plan: disconnect the removed actors and admit the added ones. Thread-safe."""
        self._transport.call_soon(lambda: self._registry.set_plan(plan))

    def close(self) -> None:
        """Send leave messages and close all streams. Idempotent.

        After `publish(finished=True)`, first wait up to `FINISH_SECONDS` for every actor to receive the final
        parameters and leave, because an actor that connects later cannot learn that the run is over.
        """
        if not self._started:
            return
        self._started = False
        registry = self._registry
        if self._finished:
            with registry.lock:
                registry.lock.wait_for(lambda: not registry.remaining_actors(), FINISH_SECONDS)
        why = Leaving.FINISHED if self._finished else Leaving.STOPPED
        self._transport.call_soon(lambda: registry.leave(why))
        self._transport.close(CLOSE_SECONDS)

    def take(self, timeout: float) -> Contribution | None:
        """Return the next contribution, or None after `timeout` seconds, and give its actor the credit back.

        The order is FIFO per actor and round-robin between actors, so a fast actor cannot starve the others.
        """
        registry = self._registry
        with registry.lock:
            registry.lock.wait_for(lambda: len(registry.queue), timeout)
            return registry.take()

    def publish(
        self,
        vector: Tensor,
        *,
        version: int,
        progress: Mapping[int, int],
        finished: bool = False,
        frozen: tuple[float, ...] = (),
    ) -> None:
        """Publish the parameters to the actors that request them, with one copy and without blocking.

        Args:
            vector: [N] float32; may be modified once this returns.
            version: the update count. It may decrease only across restarts.
            progress: the steps trained on, by rank.
            finished: whether these are the final parameters, which are sent to all actors without a request.
            frozen: see `HubHeader`.
        """
        registry = self._registry
        payload = as_bytes(self._buffers.take().copy_(vector.detach()))
        header = HubHeader(len(payload), version, 0, dict(progress), finished, frozen)
        registry.newest = HubMessage(1 + (registry.newest.serial if registry.newest else 0), header, payload)
        self._finished = finished
        registry.wake_sessions(everybody=finished)

    def stats(self) -> GossipStats:
        """Return a consistent snapshot of the statistics."""
        return self._registry.stats()

    def events(self) -> list[dict[str, Any]]:
        """Return the events since the last call, oldest first: peer-gone, peer-back and refused."""
        return self._registry.event_log.drain()
