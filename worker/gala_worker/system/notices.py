"""The channel for notices: code anywhere in a worker calls `notify`, and the open `Channel` passes them on.

A learner's channel leads to its metrics.jsonl and /status, a simulator process's to its learner, and that of the check
before training to the launcher. In a process without a channel, such as an evaluation's, a notice is only logged. The
channel does not go through `logging`, which a user's code may configure or disable.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from typing import Final, Self

from gala.formats.notices import MAX_MESSAGE_LENGTH, Kind, Notice

LOGGER: Final = "gala_worker.observability.notices"
MAX_TOPICS: Final = 256
"""The number of distinct notices after which a channel drops those of `Kind.GENERAL`."""

_channels: list[Channel] = []


def notify(text: str, kind: Kind = Kind.GENERAL, *, topic: str = "", source: str = "") -> None:
    """Publish `text` and log it as a warning, unless it is empty or repeats a notice. Thread-safe.

    Args:
        topic: notices with one topic repeat each other. By default it is `Notice.key`.
        source: the name of a logger that takes the place of `LOGGER`, and gets the repetitions too.
    """
    if text and (publish(Notice(kind.value, text[:MAX_MESSAGE_LENGTH]), topic) or source):
        logging.getLogger(source or LOGGER).warning("%s", text)


def publish(notice: Notice, topic: str = "") -> bool:
    """Pass a notice to this process's channel, without logging it. Return False if the channel drops it."""
    # A fork inherits the list, but neither the threads nor a usable lock of its parent's channel.
    channel = next((each for each in reversed(_channels) if each.pid == os.getpid()), None)
    return channel is None or channel.add(notice, topic or notice.key)


class Channel:
    """Receives this process's notices inside its context, each once."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.pending: list[Notice] = []
        """The notices that wait for `connect`."""
        self._receive: Callable[[Notice], None] = self.pending.append
        self._topics: set[str] = set()
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        _channels.append(self)
        return self

    def __exit__(self, *error: object) -> None:
        _channels.remove(self)

    def connect(self, receive: Callable[[Notice], None]) -> None:
        """Pass the pending notices and all later ones to `receive`, one at a time."""
        with self._lock:
            self._receive = receive
            while self.pending:
                receive(self.pending.pop(0))

    def add(self, notice: Notice, topic: str) -> bool:
        """Take a notice if its topic is new, and return whether it was taken."""
        with self._lock:
            if topic in self._topics or (len(self._topics) >= MAX_TOPICS and notice.kind == Kind.GENERAL):
                return False
            self._topics.add(topic)
            self._receive(notice)
            return True
