"""Interfaces between the protocol logic and the network.

Sessions do no I/O and read no clock; the transport passes the time in. Sending is pull-based: the transport asks a
session for its next frame when it can write one, so no queue builds up. A transport makes all its calls from one
thread. Session methods that the learner thread calls are documented as such.

There are two implementations: `grpc.transport.GrpcTransport`, and an in-memory one with virtual time for tests.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, Protocol

from gala_worker.transport.messages import Reason, StateRequest


class Link(Protocol):
    """A session's handle on its stream."""

    def wake(self) -> None:
        """Ask the transport to call `next_frame` soon. Thread-safe."""

    def abort(self) -> None:
        """Close the stream immediately; `Session.ended` follows. Call only on the transport thread."""


class Session(Protocol):
    """The protocol state of one end of a stream. The frame type depends on the transport's codec."""

    @property
    def finished(self) -> bool:
        """Whether the transport should close the stream once `next_frame` returns None."""

    def next_frame(self, now: float) -> Any | None:
        """Return the next frame to send, or None. Its payload is valid until the next call."""

    def receive(self, frame: Any, now: float) -> None:
        """Handle a frame from the peer.

        Raises: MessageError if the frame violates the protocol; the transport passes the error to `reject`.
        """

    def reject(self, problem: str) -> None:
        """End the session because the peer sent undecodable bytes or an invalid frame."""

    def ended(self, now: float, why: str) -> None:
        """Handle the closing of the stream. Called exactly once, after all other calls."""


class Endpoint(Protocol):
    """The callbacks that a listening transport invokes."""

    def accept(self, link: Link, now: float) -> Session | None:
        """Return a session for an inbound stream, or None to close it (too many handshakes, or shutting down)."""

    def tick(self, now: float) -> None:
        """Run timeouts and retries. Called every `tick_seconds`."""

    def state_requested(self, request: StateRequest, answer: Callable[[bytes | Reason], None]) -> None:
        """Handle a starting learner's state request. `answer` is called on the transport thread, or never."""


class Transport(Protocol):
    """A rank's connection to the network."""

    def now(self) -> float:
        """Return monotonic time in seconds. The protocol uses no other clock."""

    def is_this_machine(self, address: str) -> bool:
        """Return whether `host:port` is reachable only from this machine."""

    def serve(self, address: str, endpoint: Endpoint, tick_seconds: float) -> None:
        """Listen on `host:port` and call `endpoint.tick` periodically. Streams are accepted once this returns.

        Raises: GossipError if the address cannot be bound.
        """

    def connect(self, address: str, make_session: Callable[[Link], Session]) -> Session:
        """Open a stream on a new connection, without blocking. A failure is reported through `Session.ended`."""

    def fetch_state(
        self, address: str, request: StateRequest, *, seconds: float, max_bytes: int, give_up: Callable[[], bool]
    ) -> bytes:
        """Fetch one neighbour's state.

        `seconds` limits the wait for the first chunk only, since a large state takes long to transfer. `give_up` is
        polled several times a second.

        Raises:
            RefusedError: the neighbour refused.
            SilentError: the request timed out, the transfer stalled, or `give_up` returned True.
            GossipError: the connection failed or the response was malformed.
        """

    def call_soon(self, function: Callable[[], object]) -> None:
        """Run a function on the transport thread. Thread-safe."""

    def call_aside(self, function: Callable[[], object]) -> None:
        """Run a function that may block on a third thread, after the earlier ones. It may use thread-safe methods."""

    def wait(self, condition: threading.Condition, predicate: Callable[[], bool], seconds: float) -> bool:
        """Block until the predicate holds. Return False on timeout.

        `condition` must be notified whenever the predicate may have changed. It is held while the predicate runs.
        """

    def close(self, grace_seconds: float) -> None:
        """Let finished sessions flush their frames, then close everything. No callback runs after this returns.

        Unless `grace_seconds` is 0, state transfers in progress get a few more seconds to complete.
        """
