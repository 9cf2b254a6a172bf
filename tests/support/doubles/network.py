"""An in-memory `Transport` for any number of peers in one thread, with virtual time and fault injection.

It is deterministic: the same calls produce the same events in the same order. Frames are encoded as on the real wire.
Time advances only in `advance`, in `run_until`, and while a peer waits.

    network = MemoryNetwork()
    peers = [GossipPeer(rank, plan, ..., transport=network.transport(rank), incarnation=1) for rank in plan.ranks]
"""

from __future__ import annotations

import heapq
import itertools
import threading
from collections.abc import Callable
from typing import Any

from doubles.faults import FaultScript
from gala.errors import GossipError, MessageError, PeerTimeoutError, RefusedError
from gala_worker.transport import framing
from gala_worker.transport.base import Endpoint, Link, Session
from gala_worker.transport.messages import Reason, StateRequest


class MemoryNetwork:
    """A discrete-event simulation of the network."""

    shares_memory = False
    """Whether peers treat each other as local and use shared memory. Otherwise they send chunks."""

    def __init__(self, *, latency_seconds: float = 0.001, faults: FaultScript | None = None) -> None:
        self.now = 0.0
        self.faults = faults or FaultScript()
        self.latency_seconds = latency_seconds
        self.slowness: dict[int, float] = {}
        """The latency multiplier for all traffic to and from a rank."""
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._listening: dict[str, MemoryTransport] = {}
        self._transports: dict[int, MemoryTransport] = {}

    def transport(self, rank: int) -> MemoryTransport:
        """Create the transport for a new process of a rank."""
        transport = MemoryTransport(self, rank)
        self._transports[rank] = transport
        return transport

    def schedule(self, seconds: float, action: Callable[[], None]) -> None:
        """Run `action` after `seconds` of virtual time."""
        heapq.heappush(self._events, (self.now + seconds, next(self._order), action))

    def advance(self, seconds: float) -> None:
        """Advance virtual time, running the events that fall due."""
        self.run_until(lambda: False, seconds)

    def run_until(self, predicate: Callable[[], bool], seconds: float) -> bool:
        """Advance virtual time until the predicate holds. Return False on timeout."""
        deadline = self.now + seconds
        while not predicate():
            if not self._events or self._events[0][0] > deadline:
                self.now = max(self.now, deadline)
                return predicate()
            due, _, action = heapq.heappop(self._events)
            self.now = max(self.now, due)
            action()
        return True

    # ---------------------------------------------------------------- process and connection faults

    def kill(self, rank: int) -> None:
        """Kill a rank's process, breaking its connections without leave messages."""
        self._transports[rank].die()

    def hang(self, rank: int) -> None:
        """Suspend a rank's process, leaving its connections open."""
        self._transports[rank].hung = True

    def resume(self, rank: int) -> None:
        """Resume a suspended process."""
        self._transports[rank].resume()

    def sever(self, source: int, target: int) -> int:
        """Break the streams between two ranks, losing the frames in transit. Return the number of streams."""
        links = [link for link in self._transports[source].links if link.other and link.other.owner.rank == target]
        for link in links:
            if link.other is not None:
                link.other.close("unavailable")
            link.close("unavailable")
        return len(links)

    def delay(self, source: int, target: int) -> float:
        """Return the latency between two ranks in seconds."""
        return self.latency_seconds * max(self.slowness.get(source, 1.0), self.slowness.get(target, 1.0))

    def listen(self, address: str, transport: MemoryTransport) -> None:
        """Bind an address to a transport."""
        self._listening[address] = transport

    def stop_listening(self, transport: MemoryTransport) -> None:
        """Release a transport's addresses."""
        self._listening = {address: other for address, other in self._listening.items() if other is not transport}

    def at(self, address: str) -> MemoryTransport | None:
        """Return the transport that listens on an address, if any."""
        return self._listening.get(address)


class MemoryTransport:
    """One process's `Transport` on a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, rank: int) -> None:
        self.network = network
        self.rank = rank
        self.endpoint: Endpoint | None = None
        self.links: set[MemoryLink] = set()
        self.hung = False
        self.dead = False
        self._backlog: list[Callable[[], None]] = []

    # ---------------------------------------------------------------- Transport

    def now(self) -> float:
        """Return the virtual time in seconds."""
        return self.network.now

    def is_this_machine(self, address: str) -> bool:
        """Return the network's `shares_memory` setting."""
        return self.network.shares_memory

    def serve(self, address: str, endpoint: Endpoint, tick_seconds: float) -> None:
        """Listen until the transport is closed or killed."""
        if self.network.at(address) is not None:
            raise GossipError(f"cannot listen on {address}: address already in use")
        self.endpoint = endpoint
        self.network.listen(address, self)

        def tick() -> None:
            if self.dead:
                return
            self.network.schedule(tick_seconds, tick)
            if not self.hung:
                endpoint.tick(self.network.now)
                for link in list(self.links):
                    link.wake()

        self.network.schedule(tick_seconds, tick)

    def connect(self, address: str, make_session: Callable[[Link], Session]) -> Session:
        """Create a pair of links. The stream ends as `unavailable` if nothing listens on the address."""
        near = MemoryLink(self)
        session = near.session = make_session(near)

        def arrive() -> None:
            target = self.network.at(address)
            if target is None or target.endpoint is None:
                self.do(lambda: near.close("unavailable"))
                return
            far = MemoryLink(target)
            near.other, far.other = far, near
            target.do(lambda: self._accepted(far))
            near.wake()

        self.network.schedule(self.network.latency_seconds, arrive)
        return session

    @staticmethod
    def _accepted(link: MemoryLink) -> None:
        assert link.owner.endpoint is not None
        session = link.owner.endpoint.accept(link, link.owner.now())
        if session is None:
            link.close("turned away")
            return
        link.session = session

    def fetch_state(
        self, address: str, request: StateRequest, *, seconds: float, max_bytes: int, give_up: Callable[[], bool]
    ) -> bytes:
        """Advance virtual time until the neighbour responds."""
        answers: list[bytes | Reason] = []
        target = self.network.at(address)
        if target is None or target.endpoint is None:
            raise GossipError(f"the state request to {address} failed: unavailable")
        endpoint = target.endpoint
        target.do(lambda: endpoint.state_requested(request, answers.append))
        if not self.network.run_until(lambda: bool(answers) or give_up(), seconds) or not answers:
            raise PeerTimeoutError(f"the state request to {address} timed out")
        if isinstance(answers[0], Reason):
            raise RefusedError(answers[0].name)
        if len(answers[0]) > max_bytes:
            raise MessageError(f"the state has {len(answers[0])} bytes; the limit is {max_bytes}")
        return answers[0]

    def call_soon(self, function: Callable[[], object]) -> None:
        """Run the function immediately, since there is only one thread."""
        function()

    def call_aside(self, function: Callable[[], Any]) -> None:
        """Run the function as the next event."""
        self.network.schedule(0.0, lambda: self.do(function))

    def wait(self, condition: threading.Condition, predicate: Callable[[], bool], seconds: float) -> bool:
        """Advance the whole network's virtual time until the predicate holds."""

        def holds() -> bool:
            with condition:
                return predicate()

        return self.network.run_until(holds, seconds)

    def close(self, grace_seconds: float) -> None:
        """Wait for leave messages to be sent, then close all streams."""
        for link in self.links:
            link.wake()
        self.network.run_until(lambda: not self.links, grace_seconds)
        for link in list(self.links):
            link.close("cancelled")
        self.network.stop_listening(self)
        self.dead = True

    # ---------------------------------------------------------------- process faults

    def do(self, action: Callable[[], None]) -> None:
        """Run an action in this process: immediately, on resumption if it is suspended, or never if it is dead."""
        if self.hung and not self.dead:
            self._backlog.append(action)
        elif not self.dead:
            action()

    def resume(self) -> None:
        """Run the actions that were deferred during the suspension."""
        self.hung = False
        backlog, self._backlog = self._backlog, []
        for action in backlog:
            action()
        for link in list(self.links):
            link.wake()

    def die(self) -> None:
        """Stop listening and break all connections."""
        self.dead = True
        self.network.stop_listening(self)
        for link in self.links:
            link.hang_up()
        self.links.clear()


class MemoryLink:
    """One end of a stream."""

    def __init__(self, owner: MemoryTransport) -> None:
        self.owner = owner
        self.session: Any = None
        self.other: MemoryLink | None = None
        self._closed = False
        self._awake = False
        self._last_arrival = 0.0
        owner.links.add(self)

    def wake(self) -> None:
        """Schedule the sending of the session's pending frames as the next event."""
        if not self._awake and not self._closed:
            self._awake = True
            self.owner.network.schedule(0.0, lambda: self.owner.do(self._write_frames))

    def abort(self) -> None:
        """Schedule the closing of the stream."""
        self.owner.network.schedule(0.0, lambda: self.owner.do(lambda: self.close("silent")))

    def _write_frames(self) -> None:
        self._awake = False
        network = self.owner.network
        while not self._closed and self.session is not None and self.other is not None:
            frame = self.session.next_frame(network.now)
            if frame is None:
                if self.session.finished:
                    self.close("closed")
                return
            source, target = self.owner.rank, self.other.owner.rank
            for late, data in network.faults.deliver(source, target, frame):
                self._send(self.other, data, network.delay(source, target) + late)

    def _send(self, other: MemoryLink, data: bytes, seconds: float) -> None:
        network = self.owner.network
        self._last_arrival = max(self._last_arrival, network.now + seconds)  # a stream keeps its order
        network.schedule(self._last_arrival - network.now, lambda: other.owner.do(lambda: other.receive(data)))

    def receive(self, data: bytes) -> None:
        """Decode one frame and pass it to the session."""
        if self._closed or self.session is None:
            return
        try:
            self.session.receive(framing.decode(data), self.owner.now())
        except MessageError as error:
            self.session.reject(str(error))

    def close(self, why: str) -> None:
        """Close this end, and schedule the closing of the other."""
        if self._closed:
            return
        self._closed = True
        self.owner.links.discard(self)
        self.hang_up()
        if self.session is not None:
            self.session.ended(self.owner.now(), why)

    def hang_up(self) -> None:
        """Close the other end once all frames in transit have arrived."""
        other, network = self.other, self.owner.network
        if other is not None:
            after = max(self._last_arrival - network.now, network.delay(self.owner.rank, other.owner.rank))
            network.schedule(after, lambda: other.owner.do(lambda: other.close("unavailable")))
