"""The steps that a simulator process has finished but not yet answered, in a file that outlives the process.

One request steps all its simulators, and may reset them. A failure in its later parts must not erase the earlier ones:
a policy would never see a collision that breaks the next reset. The owner reads the file only after a failure.
"""

from __future__ import annotations

import io
import os
import pickle
import tempfile
from contextlib import suppress
from pathlib import Path

from gala_worker.environments.base import FinishedStep

Entry = tuple[int, FinishedStep | None]
"""A row, and its step or, after its reset, None."""


class Journal:
    """The entries of one process's latest request."""

    def __init__(self, descriptor: int | None = None) -> None:
        """Take an open file over, or create one."""
        if descriptor is None and hasattr(os, "memfd_create"):
            descriptor = os.memfd_create("gala-steps")
        elif descriptor is None:
            descriptor, path = tempfile.mkstemp()
            Path(path).unlink()
        self.file = io.FileIO(descriptor, "r+")
        self._request, self._size = 0, os.fstat(descriptor).st_size

    def begin(self, request: int) -> None:
        """Discard the entries, and give the next ones the number of their request."""
        self._request = request
        if self._size:
            self._size = self.file.truncate(0)

    def add(self, row: int, step: FinishedStep | None) -> None:
        """Append an entry."""
        content = pickle.dumps((self._request, row, step and tuple(step)), pickle.HIGHEST_PROTOCOL)
        self._size += os.pwrite(self.file.fileno(), content, self._size)

    def read(self, request: int) -> list[Entry]:
        """Return a request's whole entries."""
        descriptor, entries = self.file.fileno(), []
        stream = io.BytesIO(os.pread(descriptor, os.fstat(descriptor).st_size, 0))
        with suppress(EOFError, pickle.UnpicklingError):
            while (found := pickle.load(stream))[0] == request:  # from this learner's own process
                entries.append((found[1], found[2] and FinishedStep(*found[2])))
        return entries
