"""Shared-memory segments for zero-copy messages between learners on one machine.

A segment is an anonymous file (memfd_create(2)) that other processes of the same user open through /proc. It vanishes
with its last process, and it is sealed against shrinking so that a sender cannot invalidate a reader's mapping.
Between pods, and on systems without memfd, messages are sent in chunks instead.
"""

from __future__ import annotations

import ctypes
import fcntl
import functools
import itertools
import mmap
import os
import weakref
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from gala.errors import GossipError

_NAME: Final = "gala-gossip"
MAX_VIEWS: Final = 8
"""The segments kept mapped per neighbour. A neighbour uses two per out-edge, plus one."""

# From <linux/memfd.h> and <linux/fcntl.h>. Python builds for old systems, such as conda's, lack these constants.
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_F_ADD_SEALS, _F_GET_SEALS = 1033, 1034
_F_SEAL_SEAL, _F_SEAL_SHRINK, _F_SEAL_GROW = 1, 2, 4

_libc = ctypes.CDLL(None, use_errno=True)
_serials = itertools.count(1)


def memory_file(name: str) -> int:
    """Create an empty, sealable memfd and return its descriptor, which the caller must close.

    Raises: OSError if memfd is unsupported or a resource limit is reached.
    """
    if not hasattr(_libc, "memfd_create"):
        raise OSError("this system's C library has no memfd_create")
    descriptor: int = _libc.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


class SharedSegment:
    """A sealed block of this process's memory that other processes can map."""

    def __init__(self, num_bytes: int) -> None:
        """Allocate the segment. Raises: OSError if memfd is unsupported or a resource limit is reached."""
        self.serial = next(_serials)
        """An ID that is unique within this process."""
        self.descriptor = memory_file(_NAME)
        self._close = weakref.finalize(self, os.close, self.descriptor)
        os.ftruncate(self.descriptor, num_bytes)
        fcntl.fcntl(self.descriptor, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL)
        self.memory = mmap.mmap(self.descriptor, num_bytes)

    def tensor(self, dtype: torch.dtype) -> Tensor:
        """Return the memory as a vector. It keeps the mapping alive, but the descriptor closes with the segment."""
        return torch.frombuffer(self.memory, dtype=dtype)


class SegmentMapper:
    """Maps the segments of one neighbour process and caches the `MAX_VIEWS` most recently used."""

    def __init__(self, process: int) -> None:
        @functools.lru_cache(MAX_VIEWS)
        def view(descriptor: int, serial: int, num_bytes: int, dtype: torch.dtype) -> Tensor:
            """Return a segment's contents as a vector. Do not write to it. `serial` tells a reused descriptor apart.

            Raises: GossipError unless the descriptor is a sealed segment of exactly this size.
            """
            return torch.frombuffer(map_segment(process, descriptor, num_bytes), dtype=dtype)

        self.view = view


def map_segment(process: int, descriptor: int, num_bytes: int) -> mmap.mmap:
    """Map another process's segment. Raises: GossipError unless it is a sealed segment of exactly this size."""
    path = f"/proc/{process}/fd/{descriptor}"
    try:
        # Check the link first: opening any other kind of file might block or have side effects.
        if not str(Path(path).readlink()).startswith(f"/memfd:{_NAME}"):
            raise GossipError(f"{path} is not a learner's shared-memory segment")
        opened = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY)
        try:
            size, seals = os.fstat(opened).st_size, fcntl.fcntl(opened, _F_GET_SEALS)
            if size != num_bytes or not num_bytes or not seals & _F_SEAL_SHRINK:
                raise GossipError(f"{path} has {size} bytes and seals {seals:#x}; expected {num_bytes} sealed bytes")
            return mmap.mmap(opened, num_bytes)
        finally:
            os.close(opened)
    except OSError as error:
        raise GossipError(f"{path} cannot be read: {error}") from error
