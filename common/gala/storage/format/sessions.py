"""Sessions: the record of the processes that have written to a stored run, and of where each one's writes end.

    <run>/.gala/sessions/<member>/<session>                   the process has started; rewritten as its heartbeat
    <run>/.gala/sessions/<member>/<session>.end-<serial>      its writes with higher serials do not count

A process numbers its writes (`versions`). It records its own end when it exits; otherwise its successor does. If both
do, the higher serial holds. All these files are empty, and none is ever deleted.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from gala.storage.backend.store import Store

SESSIONS: Final = ".gala/sessions"
MEMBER_PATTERN: Final = r"[a-z][-a-z0-9]*"

_NAME: Final = re.compile(rf"(\d+)\.(\d+)\.(\d+)\.({MEMBER_PATTERN})(?:\.end-(\d+))?")


class StorageSession(NamedTuple):
    """One process's turn at a stored run. Of two sessions that write the same file, the greater is the newer."""

    generation: int
    """That of its claim."""
    incarnation: int
    attempt: int
    """Tells apart the sessions of one incarnation, which may have to connect again."""
    member: str
    """Its job among the writer's processes: `launcher`, `results` or `learner-<rank>`."""

    @property
    def name(self) -> str:
        """Padded, so that a listing has newer sessions later."""
        return f"{self.generation:06d}.{self.incarnation:013d}.{self.attempt:03d}.{self.member}"

    @property
    def heartbeat(self) -> str:
        """The path of its heartbeat."""
        return f"{SESSIONS}/{self.member}/{self.name}"

    def supersedes(self, other: StorageSession) -> bool:
        return self.generation > other.generation or (self.member == other.member and self > other)


@dataclass(slots=True)
class Sessions:
    """The sessions of a run at one moment."""

    open: dict[StorageSession, float] = field(default_factory=dict)
    """Those without an end, with the Unix time of their last heartbeat by the storage's clock."""
    ended: dict[StorageSession, int] = field(default_factory=dict)
    """The others, with the serial of their last write that counts."""

    @property
    def all(self) -> list[StorageSession]:
        return [*self.open, *self.ended]

    def counts(self, session: StorageSession, serial: int) -> bool:
        """Return whether a write is part of the run."""
        return session in self.open or serial <= self.ended.get(session, -1)


def list_sessions(store: Store, member: str = "") -> Sessions:
    """Return the sessions of one member, or of all. Raises: StorageError, StorageRefusedError."""
    found = Sessions()
    for path, file in store.list(f"{SESSIONS}/{member}").items():
        if match := _NAME.fullmatch(path.rpartition("/")[2]):
            session = StorageSession(int(match[1]), int(match[2]), int(match[3]), match[4])
            if match[5] is None:
                found.open[session] = file.modified
            else:
                found.ended[session] = max(int(match[5]), found.ended.get(session, 0))
    found.open = {session: time for session, time in found.open.items() if session not in found.ended}
    return found


def record_end(store: Store, session: StorageSession, serial: int) -> None:
    """Record that the writes of `session` end with `serial`. Raises: StorageError, StorageRefusedError."""
    store.write(f"{session.heartbeat}.end-{serial}", b"")
