"""Ends a learner that lives on beside its replacement, as on a node that is cut off or has lost its kubelet.

It finds out in one of three ways. A gossip peer refuses it (`gossip.out_peers`). Its DNS name points at another pod.
Or, on a volume that both pods mount, the replacement has claimed the rank's folder.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NoReturn

from gala.errors import SupersededError
from gala.support import atomic

POLL_SECONDS: Final = 2.0
LOOKUP_SECONDS: Final = 10.0
"""The interval between lookups of the learner's own name."""
FIRST_LOOKUP_SECONDS: Final = 1.0
MOVED_SECONDS: Final = 35.0
"""The time for which the name must point elsewhere. It exceeds the 30 s for which a cluster's DNS caches an answer."""


def describe(rank: int, evidence: str) -> str:
    """Return the last line of a superseded learner."""
    return f"a newer process of rank {rank} has replaced this one ({evidence}); exiting without a checkpoint"


def exit_superseded(rank: int, evidence: str) -> NoReturn:
    """Exit with code 1 at once, from any thread. A graceful stop would write and upload files."""
    try:
        print(describe(rank, evidence), file=sys.stderr, flush=True)  # noqa: T201 the kubelet shows the last line
    finally:  # the log's disk may be full
        os._exit(1)


class FolderClaim:
    """A file that names the process which may write to a rank's folder: `<run uid> <incarnation>`."""

    def __init__(self, path: Path, run_uid: str, incarnation: int) -> None:
        self._path, self._run_uid, self._incarnation = path, run_uid, incarnation
        self._is_written = False

    def take(self) -> bool:
        """Claim the folder. Return False if a newer process of the same run has it."""
        run_uid, incarnation = self._read()
        if run_uid == self._run_uid and incarnation > self._incarnation:
            return False
        with contextlib.suppress(OSError):  # a full disk must not stop the learner
            atomic.replace(self._path, f"{self._run_uid} {self._incarnation}\n".encode())
            self._is_written = True
        return True

    def is_lost(self) -> bool:
        """Return whether a newer process, or a later run of this name, has claimed the folder."""
        run_uid, incarnation = self._read()
        if run_uid == self._run_uid:
            return incarnation > self._incarnation
        return self._is_written and run_uid is not None

    def _read(self) -> tuple[str | None, int]:
        try:
            run_uid, _, incarnation = self._path.read_text(encoding="utf-8").rpartition(" ")
            return run_uid, int(incarnation)
        except OSError, ValueError:
            return None, 0


def points_here(host: str) -> bool | None:
    """Return whether `host` resolves to an address of this machine; None if it does not resolve."""
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
    except OSError:
        return None
    for family, kind, _, _, address in found:
        with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
            probe.bind(address)
            return True
    return False


class OwnName:
    """Tracks whether the learner's DNS name has moved from this pod to another one."""

    def __init__(self) -> None:
        self._was_here = False
        """Some networks never resolve a pod's name to its own address."""
        self._elsewhere_since: float | None = None

    def has_moved(self, is_here: bool | None, now: float) -> bool:
        """Record a result of `points_here` at the time `now`, in seconds, and return the verdict."""
        self._was_here |= bool(is_here)
        if is_here is not False or not self._was_here:
            self._elsewhere_since = None
            return False
        if self._elsewhere_since is None:
            self._elsewhere_since = now
        return now - self._elsewhere_since >= MOVED_SECONDS


@contextlib.contextmanager
def exit_on_replacement(rank: int, claim: FolderClaim, host: str) -> Iterator[None]:
    """Claim the rank's folder, and exit the process if it is replaced while the context lasts.

    Raises: SupersededError if it has been replaced already.
    """
    claimed = "it has claimed the rank's folder"
    if not claim.take():
        raise SupersededError(describe(rank, claimed))
    done, has_looked_up, name = threading.Event(), threading.Event(), OwnName()

    def has_moved() -> bool:
        is_here = points_here(host)
        has_looked_up.set()
        return name.has_moved(is_here, time.monotonic())

    def watch(is_replaced: Callable[[], bool], seconds: float, evidence: str) -> None:
        while not is_replaced():
            if done.wait(seconds):
                return
        exit_superseded(rank, evidence)

    # A thread each, because a lookup or a read may hang for minutes on a node that is cut off.
    for arguments in (
        (claim.is_lost, POLL_SECONDS, claimed),
        (has_moved, LOOKUP_SECONDS, f"{host} is another pod now"),
    ):
        threading.Thread(target=watch, args=arguments, name="succession", daemon=True).start()
    # The first lookup reads environment variables. glibc may crash if the imports that follow set one meanwhile.
    has_looked_up.wait(FIRST_LOOKUP_SECONDS)
    try:
        yield
    finally:
        done.set()
