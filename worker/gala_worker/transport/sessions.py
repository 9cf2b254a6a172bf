"""Base classes for the two ends of a stream and for accepting streams, shared by gossip and the hub. No I/O."""

from __future__ import annotations

import enum
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, ClassVar

from gala.errors import MessageError
from gala_worker.transport.base import Link
from gala_worker.transport.event_log import EventLog
from gala_worker.transport.membership import Membership
from gala_worker.transport.messages import Leaving, Reason, Refusal
from gala_worker.transport.timeouts import HELLO_SECONDS, MAX_PENDING_HANDSHAKES


class SessionState(enum.Enum):
    """The state of an outbound session. The values appear in edge statistics."""

    CONNECTING = "connecting"
    OPEN = "open"
    CLOSED = "closed"


class OutboundSession:
    """The end that opened the stream."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.state = SessionState.CONNECTING
        self.last_received_at: float | None = None
        self._last_sent_at = 0.0
        self._hello_sent = False
        self._leaving: Leaving | None = None

    @property
    def finished(self) -> bool:
        """Whether the session has no more frames to send."""
        return self.state is SessionState.CLOSED

    @property
    def is_leaving(self) -> bool:
        """Whether this end has initiated the close."""
        return self._leaving is not None

    def leave(self, why: Leaving) -> None:
        """Close gracefully: finish the current message, then send a leave message."""
        if self._leaving is None:
            self._leaving = why
            if self.state is SessionState.CONNECTING:
                self.state = SessionState.CLOSED
                self.link.abort()
        self.link.wake()

    def is_silent(self, now: float, timeout: float, dialled_at: float) -> bool:
        """Return whether the handshake or the peer's heartbeat has timed out."""
        if self.state is SessionState.OPEN and self.last_received_at is not None:
            return now - self.last_received_at > timeout
        return now - dialled_at > min(HELLO_SECONDS, timeout)


class InboundSession[F](ABC):
    """The end that accepted the stream. `F` is the protocol's frame type."""

    _hello_type: ClassVar[type]

    def __init__(self, link: Link, now: float) -> None:
        self.link = link
        self.began_at = self.last_received_at = self._last_sent_at = now
        self.finished = False
        self.is_admitted = False
        """Whether its hello was accepted."""
        self.rejected = False
        self._reply: Any = None
        """The welcome or refusal that is waiting to be sent."""
        self._leaving: Leaving | None = None

    def leave(self, why: Leaving) -> None:
        """Close gracefully: finish the current message, then send a leave message."""
        if self._leaving is None:
            self._leaving = why
        self.link.wake()

    def supersede(self) -> None:
        """Abort this stream because the peer has opened a newer one."""
        self.finished = True
        self.link.abort()

    def is_silent(self, now: float, timeout: float, *, known: bool) -> bool:
        """Return whether the peer has timed out. `known` means that its hello was accepted."""
        limit = timeout if known and not self.finished else HELLO_SECONDS
        return now - (self.last_received_at if known else self.began_at) > limit

    def next_frame(self, now: float) -> F | None:
        """Return the pending welcome or refusal if there is one, else the result of `_next_frame`."""
        if self._reply is None:
            frame = self._next_frame(now)
        else:
            frame, self._reply = self._reply, None
            self.finished = isinstance(frame, Refusal)
        if frame is not None:
            self._last_sent_at = now
        return frame

    def reject(self, problem: str) -> None:
        """Send a `MALFORMED` refusal and close."""
        if self.finished or self.rejected:
            return
        self.rejected = True
        self._on_malformed(problem)
        self._reply = Refusal(Reason.MALFORMED, problem)
        self.link.wake()

    def _handshake(self, frame: F, now: float) -> None:
        """Answer the stream's first frame. Raises: MessageError unless it is a hello."""
        if not isinstance(frame, self._hello_type):
            raise MessageError(f"expected {self._hello_type.__name__} as the first frame, got {type(frame).__name__}")
        self._reply = self._answer_hello(frame, now)
        if isinstance(self._reply, Refusal):
            self.rejected = True
        else:
            self.is_admitted = True
        self.link.wake()

    @abstractmethod
    def _answer_hello(self, hello: Any, now: float) -> F:
        """Return the welcome or the refusal."""

    @abstractmethod
    def _on_malformed(self, problem: str) -> None:
        """Count and log the refusal."""

    @abstractmethod
    def _next_frame(self, now: float) -> F | None: ...


class RemoteRank:
    """The record of a rank that connects to this one, kept across its reconnections and restarts."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.session: InboundSession[Any] | None = None
        """The live stream, if there is one."""
        self.incarnation = 0
        self.ended_at = 0.0
        """The time at which its last stream ended."""

    def is_stale_incarnation(self, incarnation: int, now: float, memory_seconds: float) -> bool:
        """Return whether a newer process of this rank is connected, or was within the last `memory_seconds`.

        The record expires so that a process restarted on a machine whose clock is behind is not locked out forever.
        """
        if incarnation >= self.incarnation:
            return False
        return self.session is not None or now - self.ended_at < memory_seconds


class Acceptor[S: InboundSession[Any]]:
    """The inbound streams of a gossip peer or a hub. It decides which of them are accepted and admitted."""

    def __init__(
        self,
        make_session: Callable[[Link, float], S],
        refuse: Callable[[Reason, int | None, str], None],
        event_log: EventLog,
        **event_details: str,
    ) -> None:
        """`refuse` records a refused hello, given the reason, the rank if it is trusted, and a description."""
        self.sessions: set[S] = set()
        self.event_log = event_log
        self._make_session, self._refuse, self._event_details = make_session, refuse, event_details
        self._closing = False

    def accept(self, link: Link, now: float) -> S | None:
        """Return a session for an inbound stream, or None if closing or too many handshakes are pending."""
        if self._closing:
            return None
        if sum(not session.is_admitted for session in self.sessions) >= MAX_PENDING_HANDSHAKES:
            text = f"rejecting connection: {MAX_PENDING_HANDSHAKES} handshakes are already pending"
            self.event_log.record_refusal(Reason.TOO_BUSY.name, None, text, now, **self._event_details)
            return None
        session = self._make_session(link, now)
        self.sessions.add(session)
        return session

    def leave(self, why: Leaving | None) -> None:
        """Stop admitting, and send a leave message on every stream. With None, send nothing."""
        self._closing = True
        if why is not None:
            for session in list(self.sessions):
                session.leave(why)

    def _abort_silent(self, now: float, timeout: float) -> None:
        for session in list(self.sessions):
            if session.is_silent(now, timeout, known=session.is_admitted):
                session.link.abort()

    def _claim_rank(self, hello: Any, known: RemoteRank | None, rules: Membership, now: float) -> Refusal | None:
        """Refuse a hello, or else end the earlier stream of its rank. `known` is that rank's record, if it has one."""
        reason = rules.check_hello(hello)
        if reason is None and self._closing:
            reason = Reason.NOT_MY_PEER
        if reason is None and known and known.is_stale_incarnation(hello.incarnation, now, rules.timeout):
            reason = Reason.STALE_INCARNATION
        if reason is not None:
            self._refuse(reason, rules.member_rank(hello), f"hello from rank {hello.rank}")
            return Refusal(reason, reason.text)
        if known and known.session is not None:
            known.session.supersede()
        return None
