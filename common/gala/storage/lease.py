"""The lease: at most one writer of a stored run at a time. A writer may be many processes, such as a run's pods.

    <run>/.gala/heartbeats/<generation of the claim>-<member>

Each process rewrites its own heartbeat and then checks that no later claim exists. A new writer waits until all
heartbeats have expired, creates the next claim, and then checks the heartbeats again. Both write before they read, so
at least one of them notices the other.

A heartbeat's age is measured by the storage's clock alone, so the writers' clocks need not agree.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Self

from gala.formats.conventions import CURRENT
from gala.spec import RunSpec, add_name_suffix
from gala.storage.claims import CLAIMS, Claim, check_takeover, claim_path, list_differences, read_claim
from gala.storage.errors import LeaseLostError, StorageError, StorageRefusedError, pause
from gala.storage.probe import probe
from gala.storage.store import Store
from gala.support import safe_json

log = logging.getLogger(__name__)

HEARTBEATS: Final = ".gala/heartbeats"


@dataclass(frozen=True, kw_only=True, slots=True)
class LeaseTimes:
    """The periods of the lease, in seconds."""

    renew: float = 10.0
    trust: float = 20.0
    """After a renewal, writes may begin for this long. The rest of `expiry` lets a request that has begun end."""
    expiry: float = 60.0
    """The age at which a heartbeat's process is taken to be dead."""
    poll: float = 1.0
    """Between checks of another writer's heartbeats."""


class Lease:
    """One process's permission to write to a stored run. A thread renews it until `release`."""

    def __init__(self, store: Store, claim: Claim, member: str, times: LeaseTimes) -> None:
        self.store = store
        self.claim = claim
        self.uids = claim.uids
        """The uids that the run has had, the present one last."""
        self.conventions = claim.conventions
        """The conventions that the run started with."""
        self.is_lost = False
        """Whether another writer has taken over."""
        self._heartbeat = f"{HEARTBEATS}/{claim.generation}-{member}"
        self._times = times
        self._renewed_at = (float("-inf"), float("-inf"))
        self._lock = threading.Lock()
        self._released = threading.Event()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def check(self) -> None:
        """Return only if a write may begin now. After an outage this needs a renewal.

        Raises: LeaseLostError; StorageError or StorageRefusedError if the renewal fails.
        """
        # Either clock can miss time: the monotonic one while a laptop sleeps, the other one when it is set back.
        age = max(time.monotonic() - self._renewed_at[0], time.time() - self._renewed_at[1])
        if self.is_lost or self._released.is_set() or age >= self._times.trust:
            self.renew()

    def renew(self) -> None:
        """Write the heartbeat, and check that the claim is still in force. Raises: see `check`."""
        with self._lock:
            if not self.is_lost:
                if self._released.is_set():
                    raise StorageError(f"{self.store.uri}: the lease has been released")
                started = (time.monotonic(), time.time())
                self.store.write(self._heartbeat, b"")
                if self._is_in_force():
                    self._renewed_at = started
                    return
                self.is_lost = True
                self._delete_heartbeat()
            raise LeaseLostError(
                f"{self.store.uri}: another writer took over the run while this one was out of contact; this one has "
                "stopped writing"
            )

    def release(self) -> None:
        """Stop renewing. Once all of a writer's processes have released it, another writer can start at once."""
        if not self._released.is_set():
            self._released.set()
            with self._lock:
                self._delete_heartbeat()

    def start_renewing(self) -> None:
        threading.Thread(target=self._keep_renewing, name="storage-lease", daemon=True).start()

    def _is_in_force(self) -> bool:
        path = claim_path(self.claim.generation)
        if self.store.stat(claim_path(self.claim.generation + 1)) is not None:
            return False
        if (content := self.store.read(path)) is not None:
            return _parse_writer(content) == self.claim.writer
        claims = self.store.list(CLAIMS)
        if not claims and self.store.create(path, self.claim.to_json()):
            return True  # the stored run was deleted; the mirror stores it again
        if claims and path not in claims:
            return False
        raise StorageError(f"{self.store.uri}/{path} exists but cannot be read")

    def _keep_renewing(self) -> None:
        while not self._released.wait(self._times.renew) and not self.is_lost:
            with contextlib.suppress(StorageError, StorageRefusedError):  # the next `check` reports it
                self.renew()

    def _delete_heartbeat(self) -> None:
        with contextlib.suppress(StorageError, StorageRefusedError):  # then it expires
            self.store.delete(self._heartbeat)


def acquire(
    store: Store,
    *,
    name: str,
    spec: RunSpec,
    uid: str,
    writer: str,
    member: str,
    conventions: int = CURRENT,
    report: Callable[[str], object] = log.info,
    should_stop: Callable[[], bool] = lambda: False,
    times: LeaseTimes | None = None,
) -> Lease:
    """Check that the storage can be read and written and that the run may write to it, and return the lease.

    If the previous writer did not end cleanly, this waits until its heartbeats have expired.

    Args:
        store: the run's own location.
        writer: the same for all processes that may write at the same time, and for their replacements.
        member: distinguishes those processes, such as `learner-3`.
        conventions: those of the run, in case it is new to the storage.

    Raises:
        StorageRefusedError: wrong credentials, a missing bucket, a different or finished run, or a live writer.
        StorageError: an outage; or `should_stop` returned True during the wait.
    """
    times = times or LeaseTimes()

    def wait_for_writers(generation: int) -> bool:
        return _wait_for_expiry(store, generation, name, times, report, should_stop)

    probe(store, member, report)
    claim = read_claim(store)
    while claim is None or claim.writer != writer or claim.uids[-1] != uid or list_differences(claim, spec):
        generation = 0 if claim is None else claim.generation
        try:
            resumes = check_takeover(store, claim, name, spec)
            if claim is not None and claim.writer != writer and wait_for_writers(generation):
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
            conventions=earlier.conventions if earlier else conventions,
            spec=spec,
        )
        created = store.create(claim_path(following.generation), following.to_json())
        claim = read_claim(store)
        if claim is None or claim.generation <= generation:
            raise StorageError(f"{store.uri} does not list a file that {'was written' if created else 'exists'}")
        if claim.writer != writer:  # it has no heartbeat yet, but is certainly alive
            raise _second_writer_error(store, name)
    lease = Lease(store, claim, member, times)
    lease.renew()
    lease.start_renewing()
    try:
        _remove_own_heartbeat(store, claim, member)
        wait_for_writers(claim.generation - 1)
    except BaseException:
        lease.release()
        raise
    return lease


def _remove_own_heartbeat(store: Store, claim: Claim, member: str) -> None:
    """Remove the heartbeat that a killed predecessor of this very process left under the previous claim."""
    if claim.generation > 1 and _parse_writer(store.read(claim_path(claim.generation - 1))) == claim.writer:
        store.delete(f"{HEARTBEATS}/{claim.generation - 1}-{member}")


def _parse_writer(claim: bytes | None) -> str:
    return safe_json.text(safe_json.json_object(claim or b""), "writer")


def _wait_for_expiry(
    store: Store,
    generation: int,
    name: str,
    times: LeaseTimes,
    report: Callable[[str], object],
    should_stop: Callable[[], bool],
) -> bool:
    """Wait until no heartbeat of this or an earlier claim is live. Return whether there were any.

    Raises: StorageRefusedError as soon as one is renewed.
    """
    first = heartbeats = _list_heartbeats(store, generation)
    is_reported = False
    while heartbeats:
        if max(heartbeats.values()) > max(first.values()):
            raise _second_writer_error(store, name)
        left = max(heartbeats.values()) + times.expiry - _read_clock(store)
        if left <= 0:
            break
        if not is_reported:
            report(f"{store.uri} has had another writer; waiting up to {left:.0f} s to see whether it is still alive")
            is_reported = True
        if not pause(min(times.poll, left), should_stop):
            raise StorageError(f"{store.uri}: stopped while waiting for the previous writer's lease to expire")
        heartbeats = _list_heartbeats(store, generation)
    return bool(first)


def _list_heartbeats(store: Store, generation: int) -> dict[str, float]:
    """Return the times of the heartbeats of all claims up to `generation`."""
    return {
        path: file.modified
        for path, file in store.list(HEARTBEATS).items()
        if (number := path.rpartition("/")[2].partition("-")[0]).isdecimal() and int(number) <= generation
    }


def _read_clock(store: Store) -> float:
    """Return the storage's Unix time."""
    path = f".gala/clock-{uuid.uuid4().hex}"
    store.write(path, b"")
    written = store.stat(path)
    store.delete(path)
    if written is None:
        raise StorageError(f"{store.uri} does not find a file that was just written")
    return written.modified


def _second_writer_error(store: Store, name: str) -> StorageRefusedError:
    return StorageRefusedError(
        f"{store.uri} is being written by another live run; stop or suspend that one first, or use another name, "
        f"such as {add_name_suffix(name, '2')}"
    )
