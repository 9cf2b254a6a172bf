"""Parameter snapshots that the hub publishes once and sends to all actors. The latest one wins."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from torch import Tensor

from gala_worker.transport.messages import Progress


@dataclass(frozen=True, slots=True)
class Parameters:
    """The parameters that an actor receives from the hub."""

    vector: Tensor
    """[N] on the CPU, in the wire precision. Valid until the next `HubClient.latest`, so copy it into the model."""
    version: int
    """The hub's update count. It can decrease when `server_incarnation` changes."""
    progress: Progress
    """The steps trained on, by rank."""
    finished: bool
    """Whether the run has reached its total steps."""
    server_incarnation: int
    """The incarnation of the hub process that published them."""
    frozen: tuple[float, ...] = ()
    """See `HubHeader`."""


@dataclass(slots=True, eq=False)
class PublishedSnapshot:
    """A reference-counted copy of the parameters at one version, shared by the streams that send it."""

    buffer: Tensor
    serial: int = 0
    version: int = 0
    progress: Progress = field(default_factory=dict)
    finished: bool = False
    frozen: tuple[float, ...] = ()
    refcount: int = 0


class Publisher:
    """Holds the newest snapshot and a pool of buffers: two, plus one per lagging stream.

    Nothing here locks; the owner holds its lock around every call.
    """

    def __init__(self, make: Callable[[], Tensor]) -> None:
        self._make = make
        self._free: list[PublishedSnapshot] = []
        self._serial = 0
        self.newest: PublishedSnapshot | None = None
        self.allocated = 0
        """The number of existing buffers."""

    def begin(self) -> PublishedSnapshot:
        """Return a snapshot for the caller to fill without holding the lock."""
        if self._free:
            return self._free.pop()
        self.allocated += 1
        return PublishedSnapshot(self._make())

    def publish(self, snapshot: PublishedSnapshot) -> None:
        """Make a filled snapshot the newest."""
        self._serial += 1
        snapshot.serial, snapshot.refcount = self._serial, 1
        if self.newest is not None:
            self.release(self.newest)
        self.newest = snapshot

    def hold(self, snapshot: PublishedSnapshot) -> PublishedSnapshot:
        """Add a reference and return the snapshot."""
        snapshot.refcount += 1
        return snapshot

    def release(self, snapshot: PublishedSnapshot) -> None:
        """Drop one reference. The last one returns the buffer to the pool."""
        snapshot.refcount -= 1
        if snapshot.refcount == 0:
            self._free.append(snapshot)
