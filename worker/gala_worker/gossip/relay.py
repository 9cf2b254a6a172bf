"""The relay, which keeps a ring closed while its learner waits for simulators, a callback, a checkpoint or a slow CPU.

A learner is late when it has not exchanged for two of its in-peer's intervals. A thread then forwards the in-peer's
messages unchanged, so the ring trains as if that learner were not in it. The thread never touches the learner's
parameters: it holds the last message, from which the learner continues at its next exchange (`GossipPeer`).
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from gala_worker.gossip.buffers import ParameterSnapshot, ReceivedMessage
from gala_worker.gossip.neighbourhood import Neighbourhood

LATE_INTERVALS: Final = 2.0
"""Learners of one speed differ by less."""
MIN_LATE_SECONDS: Final = 0.02
"""The thread wakes this often at most while its learner is on time, since each time takes the interpreter's lock."""
POLL_SECONDS: Final = (0.004, 0.25)
"""The bounds of the interval at which it looks for messages while its learner is late."""


class Held(NamedTuple):
    """The last message that was forwarded."""

    snapshot: ParameterSnapshot
    """A copy of its parameters and history."""
    peer: int
    message: ReceivedMessage
    """Its header, with the snapshot's buffer."""


class Relay:
    """Forwards messages for a late learner. The learner's thread exchanges inside `paused`."""

    def __init__(self, neighbours: Neighbourhood, send: Callable[[ParameterSnapshot], None]) -> None:
        """`send` offers a snapshot to the out-peers, without blocking."""
        self._in_peers, self._state, self._send = neighbours.in_peers, neighbours.peer_state, send
        self._lock, self._closed = threading.Lock(), threading.Event()
        self._started_at = self._exchanged_at = self._state.now()
        self._held: Held | None = None
        self.was_late = False
        """Whether the learner was late for its last exchange."""
        self.steps = 0
        """The steps in the newest parameters that the learner or the relay has. Only messages with more are forwarded,
        so that none circulates when all learners wait."""

    def start(self) -> None:
        """Start the thread."""
        self._started_at = self._exchanged_at = self._state.now()
        threading.Thread(target=self._run, name="relay", daemon=True).start()

    def close(self) -> None:
        """End the thread. It forwards nothing after this returns."""
        with self._lock:
            self._closed.set()

    @contextlib.contextmanager
    def paused(self) -> Iterator[Held | None]:
        """Forward nothing inside the context. Yield the last message that was forwarded since the previous one."""
        with self._lock:
            held, self._held = self._held, None
            try:
                yield held
            finally:
                self._exchanged_at, self.was_late = self._state.now(), held is not None

    def _run(self) -> None:
        seconds = MIN_LATE_SECONDS
        while not self._closed.wait(seconds):
            seconds = self.poll()

    def poll(self) -> float:
        """Forward the newest message if the learner is late. Return the seconds until the next call."""
        if not self._state.mode.relay:
            return POLL_SECONDS[1]
        if not self._lock.acquire(blocking=False):
            return MIN_LATE_SECONDS
        try:
            now = self._state.now()
            if now - self._exchanged_at < MIN_LATE_SECONDS or self._closed.is_set():
                return MIN_LATE_SECONDS
            for session in self._in_peers.live():
                session.poll_mailbox(now)
            with self._state.lock:
                paces = [edge.inbox.pace for edge in self._in_peers.edges.values() if edge.session is not None]
                interval = min((pace.estimate(self._started_at) for pace in paces), default=POLL_SECONDS[1])
            interval *= self._state.plan.spec.gossip.every_updates  # versions count updates
            if (seconds := self._exchanged_at + LATE_INTERVALS * interval - now) <= 0:
                self._forward()
                seconds = interval / 4
            return min(max(seconds, POLL_SECONDS[0]), POLL_SECONDS[1])
        finally:
            self._lock.release()

    def _forward(self) -> None:
        state = self._state
        with state.lock:
            edges = [edge for edge in self._in_peers.edges.values() if edge.session is not None]
            taken = [(edge, message) for edge in edges if (message := edge.inbox.take()) is not None]
        if not taken:
            return
        edge, message = max(taken, key=lambda found: sum(found[1].history.values()))
        if (steps := sum(message.history.values())) > self.steps:
            self._held = None  # first, so that the new snapshot reuses its memory
            with state.lock:
                snapshot = state.buffers.pool.acquire()
            snapshot.buffer.copy_(message.buffer)
            snapshot.history, snapshot.retention = dict(message.history), message.retention
            self.steps, self._held = steps, Held(snapshot, edge.rank, replace(message, buffer=snapshot.buffer))
            self._send(snapshot)
        with state.lock:
            for edge, message in taken:
                edge.inbox.release(message)
