"""The lease: one process's session at a stored run, and the rules that make a superseded process harmless.

A process is superseded by a later claim, and by a newer incarnation of its member. It may have been paused in the
middle of any request, so no check before a request can be relied on. Instead:

- A successor announces itself, lists what its predecessors have written, and records their ends (`sessions`). What
  they write later has names that no reader counts (`versions`).
- A process deletes only what its own writes have made obsolete, and calls `confirm` between the two. Both sides write
  before they read, so either it notices its successor, or the successor counts those writes.
- The few files that keep their own paths are replaced conditionally (`conditional`).

Heartbeats only keep a new writer from taking the run away from a live one. Their age is measured by the storage's
clock alone. A versioned bucket keeps every one, so they are rare unless a waiting writer asks for them with `KNOCK`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, Self

from gala.errors import SupersededError
from gala.spec import RunSpec, add_name_suffix
from gala.storage.backend.conditional import ConditionalStore
from gala.storage.backend.errors import StorageError, StorageRefusedError, backoff_seconds
from gala.storage.backend.probe import probe
from gala.storage.backend.store import Store, StoredFile
from gala.storage.format import layout, versions
from gala.storage.format.claims import CLAIMS, FORMAT, Claim, check_takeover, claim_path, list_differences, read_claim
from gala.storage.format.sessions import StorageSession, list_sessions, record_end
from gala.support import safe_json

log = logging.getLogger(__name__)

KNOCK: Final = ".gala/knock"
"""The file that a waiting writer rewrites to request a heartbeat from every live process."""
MAX_CONFLICTS: Final = 20
"""A run's learners may all write the same file at their start."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LeaseTimes:
    """The periods of the lease, in seconds."""

    renew: float = 10.0
    """Between checks for a successor and for a knock."""
    heartbeat: float = 300.0
    """Between heartbeats while nobody knocks."""
    expiry: float = 60.0
    """A process whose heartbeat is overdue by this much is taken to be dead."""
    poll: float = 1.0
    """Between checks of another writer's heartbeats."""


class Lease:
    """One process's permission to write to a stored run. A thread renews it until `release`.

    Every method that makes a request raises StorageError and StorageRefusedError as `Store` does.
    """

    def __init__(
        self, store: Store, conditional: ConditionalStore, claim: Claim, session: StorageSession, times: LeaseTimes
    ) -> None:
        self.store = store
        self.claim = claim
        self.session = session
        self.uids = claim.uids
        """The uids that the run has had, the present one last."""
        self.loss = ""
        """Says who has superseded this process; empty until it has found out."""
        self._times = times
        self._conditional = conditional
        self._serial = 0
        """That of the last write that has returned."""
        self._knock: StoredFile | None = None
        self._next_heartbeat = time.monotonic() + times.heartbeat
        self._writing = threading.Lock()
        self._released = threading.Event()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def check(self) -> None:
        """Raise SupersededError if this process has found out that it is superseded. Makes no request."""
        if self.loss:
            raise SupersededError(self.loss)

    def confirm(self) -> None:
        """Return only if all writes that have returned count for good. Raises: SupersededError."""
        self._look_for_successor()
        self._check_not_released()

    def renew(self) -> None:
        """Confirm the lease, and write a heartbeat if one is due. Raises: SupersededError."""
        self.confirm()
        knock = self.store.stat(KNOCK)
        if knock != self._knock or time.monotonic() >= self._next_heartbeat:
            self.store.write(self.session.heartbeat, b"")
            self._knock, self._next_heartbeat = knock, time.monotonic() + self._times.heartbeat

    @contextlib.contextmanager
    def next_serial(self) -> Iterator[int]:
        """Yield the serial for one write. Writes do not overlap, so those up to any serial are a state of the run."""
        with self._writing:
            self.check()
            self._check_not_released()
            try:
                yield self._serial + 1
            finally:
                self._serial += 1  # a request that failed may still have taken effect

    def replace(self, path: str, content: bytes | memoryview, *, unless: Callable[[], bool] = lambda: False) -> None:
        """Write a file at its own path, but never over that of a successor.

        Args:
            unless: asked before each attempt whether another process has made the write unnecessary.

        Raises: SupersededError.
        """
        for conflicts in range(MAX_CONFLICTS):
            if unless() or self._conditional.try_replace(path, content, self.confirm):
                return
            time.sleep(backoff_seconds(conflicts) / 10)
        raise StorageError(f"{self.store.uri}/{path} cannot be replaced, because it keeps changing")

    def dismiss(self, member: str) -> None:
        """Supersede another member's process, if it has not ended, so that it stores nothing more.

        A later incarnation of that member may still start. Raises: SupersededError.
        """
        found = [each for each in list_sessions(self.store, member).open if each.generation == self.claim.generation]
        if found:
            successor = max(found)._replace(attempt=max(found).attempt + 1)
            record_end(self.store, successor, 0)
            self._end_predecessors(successor)

    def begin(self) -> None:
        """Announce the session, end those that it supersedes, and start renewing. Raises: SupersededError."""
        self._knock = self.store.stat(KNOCK)
        self.confirm()  # writes the first heartbeat
        self._end_predecessors(self.session)
        threading.Thread(target=self._keep_renewing, name="storage-lease", daemon=True).start()

    def release(self) -> None:
        """End the session. Once all of a writer's processes have done so, another writer can start at once."""
        if not self._released.is_set():
            self._released.set()
            serial = self._serial
            with contextlib.suppress(StorageError, StorageRefusedError, SupersededError):  # then a successor ends it
                self._look_for_successor()
                record_end(self.store, self.session, serial)

    def _check_not_released(self) -> None:
        if self._released.is_set():
            raise StorageError(f"{self.store.uri}: the lease has been released")

    def _look_for_successor(self) -> None:
        self.check()
        session, is_in_force = self.session, self._is_claim_in_force()
        known = list_sessions(self.store, session.member).all if is_in_force else ()
        newest = max(known, default=session)
        if not is_in_force or newest.generation > session.generation:  # a takeover may come between the two requests
            self.loss = (
                f"{self.store.uri}: another writer took over the run while this one was out of contact; this one has "
                "stopped writing"
            )
        elif newest > session:
            self.loss = (
                f"{self.store.uri}: a newer process took over from this {session.member}; this one has stopped writing"
            )
        elif session not in known:  # it is new, or the stored run was deleted
            self.store.write(session.heartbeat, b"")
            self._look_for_successor()
        self.check()

    def _is_claim_in_force(self) -> bool:
        path = claim_path(self.claim.generation)
        if self.store.stat(claim_path(self.claim.generation + 1)) is not None:
            return False
        if (content := self.store.read(path)) is not None:
            return safe_json.text(safe_json.json_object(content), "writer") == self.claim.writer
        claims = self.store.list(CLAIMS)
        if not claims and self.store.create(path, self.claim.to_json()):
            return True  # the stored run was deleted; the mirror stores it again
        if claims and path not in claims:
            return False
        raise StorageError(f"{self.store.uri}/{path} exists but cannot be read")

    def _end_predecessors(self, successor: StorageSession) -> None:
        """Record the ends of the open sessions that `successor`, which has been announced, supersedes."""
        serials = {each: 0 for each in list_sessions(self.store).open if successor.supersedes(each)}
        if not serials:
            return
        folders = {layout.folder_of(each.member) for each in serials}
        for key in self.store.list(f"{versions.VERSIONS}/{folders.pop() if len(folders) == 1 else ''}"):
            if (piece := versions.parse_piece(key, 0)[1]).session in serials:
                serials[piece.session] = max(piece.serial, serials[piece.session])
        self.confirm()
        # If another process was faster, the listing may have writes from after the end that it has recorded.
        for session in serials.keys() & list_sessions(self.store).open.keys():
            record_end(self.store, session, serials[session])

    def _keep_renewing(self) -> None:
        while not self._released.wait(self._times.renew) and not self.loss:
            with contextlib.suppress(StorageError, StorageRefusedError, SupersededError):  # the next write reports it
                self.renew()


def acquire(
    store: Store,
    *,
    name: str,
    spec: RunSpec,
    uid: str,
    writer: str,
    member: str,
    incarnation: int | None = None,
    report: Callable[[str], object] = log.info,
    times: LeaseTimes | None = None,
) -> Lease:
    """Check that the storage can be read and written and that the run may write to it, and return the lease.

    If the previous writer did not end cleanly, this waits until its heartbeats have expired.

    Args:
        store: the run's own location.
        writer: the same for all processes that may write at the same time, and for their replacements.
        member: distinguishes those processes, such as `learner-3`.
        incarnation: orders the processes of one member, in milliseconds since the epoch. Default: the newest.

    Raises:
        StorageRefusedError: wrong credentials, a missing bucket, a different or finished run, or a live writer.
        StorageError: an outage.
        SupersededError: a newer incarnation of this member has started.
    """
    times = times or LeaseTimes()
    conditional = probe(store, member, report)
    claim = read_claim(store)
    while claim is None or claim.writer != writer or claim.uids[-1] != uid or list_differences(claim, spec):
        generation = 0 if claim is None else claim.generation
        try:
            resumes = check_takeover(store, claim, name, spec)
            is_others = claim is not None and claim.writer != writer
            if is_others and _wait_for_expiry(store, generation, name, times, report):
                resumes = check_takeover(store, claim, name, spec)  # that writer may have stored more meanwhile
        except StorageRefusedError:
            if (latest := read_claim(store)) == claim:
                raise
            claim = latest  # the files may be those of a faster process of this writer
            continue
        earlier = claim if resumes else None
        following = Claim(
            generation=generation + 1,
            writer=writer,
            uids=(*(each for each in (earlier.uids if earlier else ()) if each != uid), uid),
            conventions=(earlier or spec.environment).conventions,
            spec=spec,
        )
        created = store.create(claim_path(following.generation), following.to_json())
        claim = read_claim(store)
        if claim is None or claim.generation <= generation:
            raise StorageError(f"{store.uri} does not list a file that {'was written' if created else 'exists'}")
        if claim.writer != writer:  # it has no heartbeat yet, but is certainly alive
            raise _second_writer_error(store, name)
    if claim.format < FORMAT:
        claim = dataclasses.replace(claim, format=FORMAT)
        store.write(claim_path(claim.generation), claim.to_json())
    lease = Lease(store, conditional, claim, _name_session(store, claim, member, incarnation), times)
    lease.begin()
    return lease


def _name_session(store: Store, claim: Claim, member: str, incarnation: int | None) -> StorageSession:
    known = [each for each in list_sessions(store, member).all if each.generation == claim.generation]
    if incarnation is None:
        incarnation = max([time.time_ns() // 1_000_000, *(each.incarnation for each in known)])
    attempt = max((each.attempt for each in known if each.incarnation == incarnation), default=0) + 1
    return StorageSession(claim.generation, incarnation, attempt, member)


def _wait_for_expiry(
    store: Store,
    generation: int,
    name: str,
    times: LeaseTimes,
    report: Callable[[str], object],
) -> bool:
    """Wait until no process of the claim `generation` is live. Return whether any had not ended.

    Raises: StorageRefusedError as soon as one writes a heartbeat.
    """
    first = heartbeats = _list_heartbeats(store, generation)
    first_knock = None
    while heartbeats:
        if max(heartbeats) > max(first):
            raise _second_writer_error(store, name)
        now = _knock(store)
        left = min(max(heartbeats) + times.heartbeat, first_knock or now) + times.expiry - now
        if left <= 0:
            break
        if first_knock is None:
            report(f"{store.uri} has had another writer; waiting up to {left:.0f} s to see whether it is still alive")
            first_knock = now
        time.sleep(min(times.poll, left))
        heartbeats = _list_heartbeats(store, generation)
    return bool(first)


def _list_heartbeats(store: Store, generation: int) -> list[float]:
    """Return the times of the last heartbeats of a claim's processes that have not ended."""
    return [beat for session, beat in list_sessions(store).open.items() if session.generation == generation]


def _knock(store: Store) -> float:
    """Ask live processes for a heartbeat, and return the storage's Unix time."""
    store.write(KNOCK, b"")
    if (written := store.stat(KNOCK)) is None:
        raise StorageError(f"{store.uri} does not find a file that was just written")
    return written.modified


def _second_writer_error(store: Store, name: str) -> StorageRefusedError:
    return StorageRefusedError(
        f"{store.uri} is being written by another live run; stop or suspend that one first, or use another name, "
        f"such as {add_name_suffix(name, '2')}"
    )
