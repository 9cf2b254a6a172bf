"""The copies between a learner's vector and its messages, which are on the host. A GPU's never block the learner."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from gala_worker.gossip.buffers import ParameterSnapshot, ReceivedMessage


class Copies:
    """Those of a vector on the CPU, which are complete when a call returns. Owned by the learner thread."""

    def fill(self, snapshot: ParameterSnapshot, vector: Tensor) -> None:
        """Copy the vector [N] into the snapshot. The vector may change once this returns."""
        snapshot.buffer.copy_(vector)

    def load(self, source: ParameterSnapshot | ReceivedMessage) -> Tensor:
        """Return the source's buffer [N] on the vector's device. A shared one may be released once it is mixed."""
        return source.buffer

    def read(self, numbers: Tensor, use: Callable[[list[float]], object]) -> None:
        """Call `use` with the numbers [K], which are on the vector's device, possibly later on another thread."""
        use(numbers.tolist())

    def when_filled(self, function: Callable[[], object]) -> None:
        """Call a function once all snapshots so far are filled, possibly on another thread."""
        function()


class GpuCopies(Copies):
    """Queues the copies on the GPU, through pinned memory, and lets another thread wait for them."""

    def __init__(self, device: torch.device, call_aside: Callable[[Callable[[], object]], None]) -> None:
        """`call_aside` is `Transport.call_aside`."""
        self._device, self._call_aside = device, call_aside
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        """Downloads run beside the learner's next kernels."""
        self._uploading: deque[tuple[Any, object]] = deque()
        """The end of each upload, and its source, whose memory would be reused if it were dropped before."""

    def fill(self, snapshot: ParameterSnapshot, vector: Tensor) -> None:
        buffer, snapshot.is_filled = snapshot.buffer, False
        kept = snapshot.on_gpu = vector.detach().to(buffer.dtype, copy=True)
        is_shared = snapshot.segment is not None
        pinned = torch.empty(len(buffer), dtype=buffer.dtype, pin_memory=True) if is_shared else buffer
        total = kept.sum().to("cpu", non_blocking=True)
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        with torch.cuda.stream(self._stream):
            pinned.copy_(kept, non_blocking=True)

        def finish() -> None:
            if is_shared:
                buffer.copy_(pinned)
            snapshot.gpu_sum, snapshot.is_filled = float(total), True

        self._call_after(self._stream, finish)

    def load(self, source: ParameterSnapshot | ReceivedMessage) -> Tensor:
        while self._uploading and self._uploading[0][0].query():
            self._uploading.popleft()
        pinned = source.buffer.pin_memory()  # a copy if it is shared memory
        loaded = pinned.to(self._device, non_blocking=True)
        self._uploading.append((_record(torch.cuda.current_stream(self._device)), (source, source.buffer)))
        return loaded

    def read(self, numbers: Tensor, use: Callable[[list[float]], object]) -> None:
        on_host = numbers.to("cpu", non_blocking=True)
        self._call_after(torch.cuda.current_stream(self._device), lambda: use(on_host.tolist()))

    def when_filled(self, function: Callable[[], object]) -> None:
        self._call_aside(function)

    def _call_after(self, stream: torch.cuda.Stream, function: Callable[[], object]) -> None:
        done = _record(stream)
        self._call_aside(lambda: (done.synchronize(), function()))


def _record(stream: torch.cuda.Stream) -> Any:
    """Return an event at the end of the stream's queue. A thread that waits for it sleeps, and does not spin."""
    event = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
    event.record(stream)
    return event
