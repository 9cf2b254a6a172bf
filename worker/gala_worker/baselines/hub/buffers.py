"""The memory of the hub's messages. It is reused, since new pages for a large model cost more than the copy."""

from __future__ import annotations

import weakref

import torch
from torch import Tensor


class BufferPool:
    """Buffers of one size, each of which returns to the pool when its last view is dropped, on whichever thread."""

    def __init__(self, num_bytes: int, *, pinned: bool = False) -> None:
        """`pinned` speeds up copies to and from a GPU."""
        self._num_bytes, self._pinned = num_bytes, pinned
        self._free: list[Tensor] = []

    def take(self) -> Tensor:
        """Return uint8 [num_bytes] with arbitrary contents. Only one thread may call it."""
        kept = (
            self._free.pop() if self._free else torch.empty(self._num_bytes, dtype=torch.uint8, pin_memory=self._pinned)
        )
        lent = kept.numpy()  # every view of the result keeps this object alive
        weakref.finalize(lent, self._free.append, kept)
        return torch.from_numpy(lent)
