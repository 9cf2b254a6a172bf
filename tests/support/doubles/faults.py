"""Scripted fault injection for `network.MemoryNetwork`, with a record of the faults that fired.

script = FaultScript().drop(0, 1, version=7).nan(2, 3, times=5).delay(1, 2, seconds=0.5, times=None)
... run ...
assert not script.unfired()
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from gala_worker.transport import framing
from gala_worker.transport.messages import Ack, Chunk, Frame, Hello, SharedHandle

_NAN: Final = b"\xc0\x7f"
"""The upper half of a float32 NaN, and the whole of a bfloat16 one, little-endian."""

_MESSAGE: Final = (Chunk, SharedHandle)

Delivery = tuple[float, bytes]
"""A delivered frame: (extra delay in seconds, bytes)."""


@dataclass(slots=True, eq=False)
class Fault:
    """A fault that affects frames from `source` to `target`."""

    name: str
    source: int
    target: int
    kind: type | tuple[type, ...]
    version: int | None
    """The message version to affect; None for any."""
    times: int | None
    """The maximum number of times to fire; None for no limit."""
    act: Callable[[Frame], list[Delivery]]
    fired: int = 0

    def matches(self, source: int, target: int, frame: Frame) -> bool:
        """Return whether the fault applies to this frame."""
        version = (
            frame.number if isinstance(frame, Chunk) else frame.version if isinstance(frame, SharedHandle) else None
        )
        return (
            (source, target) == (self.source, self.target)
            and isinstance(frame, self.kind)
            and self.version in (None, version)
            and (self.times is None or self.fired < self.times)
        )

    def __str__(self) -> str:
        version = "" if self.version is None else f" version={self.version}"
        return f"{self.name} {self.source}->{self.target}{version}"


class FaultScript:
    """A list of faults. Each frame is affected by the first one that matches."""

    def __init__(self) -> None:
        self.faults: list[Fault] = []

    def drop(self, source: int, target: int, *, version: int | None = None, times: int | None = 1) -> FaultScript:
        """Drop a chunk or shared-memory handle."""
        return self._add("drop", source, target, _MESSAGE, version, times, lambda frame: [])

    def drop_ack(self, source: int, target: int, *, times: int | None = 1) -> FaultScript:
        """Drop an acknowledgement from the receiver `source` to the sender `target`."""
        return self._add("drop ack", source, target, Ack, None, times, lambda frame: [])

    def delay(
        self, source: int, target: int, *, seconds: float, version: int | None = None, times: int | None = 1
    ) -> FaultScript:
        """Delay a chunk or shared-memory handle, and thereby all later frames of its stream."""
        return self._add(
            "delay", source, target, _MESSAGE, version, times, lambda frame: [(seconds, framing.encode(frame))]
        )

    def duplicate(self, source: int, target: int, *, version: int | None = None, times: int | None = 1) -> FaultScript:
        """Deliver a chunk or shared-memory handle twice."""
        return self._add(
            "duplicate", source, target, _MESSAGE, version, times, lambda frame: [(0.0, framing.encode(frame))] * 2
        )

    def truncate(self, source: int, target: int, *, version: int | None = None, times: int | None = 1) -> FaultScript:
        """Deliver only the first half of a chunk's or shared-memory handle's bytes."""

        def half(frame: Frame) -> list[Delivery]:
            data = framing.encode(frame)
            return [(0.0, data[: len(data) // 2])]

        return self._add("truncate", source, target, _MESSAGE, version, times, half)

    def garbage(self, source: int, target: int, *, data: bytes, times: int | None = 1) -> FaultScript:
        """Replace a chunk or shared-memory handle with `data`."""
        return self._add("garbage", source, target, _MESSAGE, None, times, lambda frame: [(0.0, data)])

    def nan(self, source: int, target: int, *, version: int | None = None, times: int | None = 1) -> FaultScript:
        """Replace the last element of a chunk with NaN."""

        def poisoned(frame: Frame) -> list[Delivery]:
            assert isinstance(frame, Chunk)
            payload = bytes(frame.payload)[: -len(_NAN)] + _NAN
            return [(0.0, framing.encode(dataclasses.replace(frame, payload=payload)))]

        return self._add("nan", source, target, Chunk, version, times, poisoned)

    def wrong_schema(self, source: int, target: int, *, times: int | None = 1) -> FaultScript:
        """Change the schema hash in a hello."""

        def other(frame: Frame) -> list[Delivery]:
            assert isinstance(frame, Hello)
            return [(0.0, framing.encode(dataclasses.replace(frame, schema_hash="another model")))]

        return self._add("wrong schema", source, target, Hello, None, times, other)

    def deliver(self, source: int, target: int, frame: Frame) -> list[Delivery]:
        """Apply the script to a frame and return the resulting deliveries."""
        for fault in self.faults:
            if fault.matches(source, target, frame):
                fault.fired += 1
                return fault.act(frame)
        return [(0.0, framing.encode(frame))]

    def unfired(self) -> list[str]:
        """Return the faults that have not fired. Tests should assert that there are none."""
        return [str(fault) for fault in self.faults if not fault.fired]

    def _add(
        self,
        name: str,
        source: int,
        target: int,
        kind: type | tuple[type, ...],
        version: int | None,
        times: int | None,
        act: Callable[[Frame], list[Delivery]],
    ) -> FaultScript:
        self.faults.append(Fault(name, source, target, kind, version, times, act))
        return self
