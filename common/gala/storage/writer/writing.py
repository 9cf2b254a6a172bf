"""Writing a run's files as versions and segments (`versions`), and deleting the objects that are no longer needed."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterable
from typing import IO, Final

from gala.storage.backend.errors import StorageError, StorageRefusedError
from gala.storage.format import layout, versions
from gala.storage.format.listing import RunFiles
from gala.storage.format.versions import NO_SESSION, Kind, Piece, RunFile
from gala.storage.writer.lease import Lease

MAX_LOOSE_SEGMENTS: Final = 256
"""This many are merged into one, which is never merged again. At one in 15 s, that leaves 23 objects a day."""
LARGE_SEGMENT_BYTES: Final = 2**19
"""A segment of this size is not worth uploading again."""
MAX_SEGMENT_BYTES: Final = 64 * 2**20
"""Writers and readers hold a few segments in memory."""
MAX_DELETIONS: Final = 64
"""The most that one call of `clean` deletes, so that uploads never wait long."""


class FileWriter:
    """The stored files below one folder, for the one thread that writes them. Paths are relative to the run.

    Every method raises what the lease does. After an error, make a new one: the request may have taken effect.
    """

    def __init__(self, lease: Lease, folder: str) -> None:
        assert layout.folder_of(lease.session.member) in ("", folder), "a successor looks only in a learner's folder"
        self._lease = lease
        self.stored = RunFiles(lease.store, folder)
        """Kept up to date with this object's writes."""
        self._obsolete: set[str] = set()
        self._copies: set[str] = set()
        """The objects at their files' own paths that newer pieces hide. They stay for users' programs (`copying`)."""
        self._discard(self.stored.unused)

    def size(self, path: str) -> int | None:
        """Return a file's size in bytes; None if it is not stored."""
        return file.size if (file := self.stored.files.get(path)) else None

    def put(self, path: str, file: IO[bytes], size: int) -> None:
        """Replace a file with the first `size` bytes of an open one. Put a record right after its tensors."""
        store = self._lease.store
        if layout.is_public(path):
            file.seek(0)
            self._lease.replace(path, file.read(size))
        elif layout.is_named_by_hash(path):
            store.upload_open(path, file, size)
        else:
            self._write(path, "whole", 0, size, lambda key: store.upload_open(key, file, size))
            return
        self.stored.files[path] = RunFile([versions.parse_piece(path, size)[1]])

    def extend(self, path: str, file: IO[bytes], size: int) -> None:
        """Store what the first `size` bytes of an open file have beyond the stored file, which they must begin with."""
        stored = self.stored.files.get(path, RunFile())
        start = stored.intact_size
        if stored.pieces and (size < stored.size or size == start):
            return
        loose = list(itertools.takewhile(lambda piece: piece.is_loose, reversed(stored.pieces)))
        kind: Kind = "at"
        if len(loose) + 1 >= MAX_LOOSE_SEGMENTS:
            kind, start = "merged", min(start, loose[-1].start)
        elif not loose and size - start >= LARGE_SEGMENT_BYTES:
            kind = "merged"
        for offset in range(start, size, MAX_SEGMENT_BYTES) or [0]:
            self._append(path, kind, offset, os.pread(file.fileno(), min(MAX_SEGMENT_BYTES, size - offset), offset))

    def remove(self, path: str) -> None:
        """Give up a file. Readers see it until `clean` has deleted it."""
        if (file := self.stored.files.pop(path, None)) is not None:
            self._discard(file.pieces)
            if path in self._copies:
                self._obsolete.add(path)

    @property
    def has_obsolete(self) -> bool:
        return bool(self._obsolete)

    def clean(self) -> bool:
        """Delete some of the objects that no file needs. Return False if the storage responds, but does not delete."""
        self._lease.confirm()  # the writes that have made them obsolete count
        # Checkpoints first, and of these the copies, which readers would take once the versions are gone.
        order = sorted(self._obsolete, key=lambda key: (not layout.checkpoint_of(key), key not in self._copies, key))
        for key in order[:MAX_DELETIONS]:
            try:
                self._lease.store.delete(key)
            except StorageError, StorageRefusedError:
                self._lease.confirm()  # raises if it is an outage
                return False
            self._obsolete.remove(key)
        return True

    def _append(self, path: str, kind: Kind, offset: int, content: bytes) -> None:
        self._write(path, kind, offset, len(content), lambda key: self._lease.store.write(key, content))

    def _write(self, path: str, kind: Kind, start: int, size: int, upload: Callable[[str], None]) -> None:
        with self._lease.next_serial() as serial:
            piece = versions.make_piece(path, self._lease.session, serial, kind, start, size)
            upload(piece.key)
        self._discard(self.stored.files.setdefault(path, RunFile()).apply(piece))

    def _discard(self, pieces: Iterable[Piece]) -> None:
        for piece in pieces:
            (self._copies if piece.session == NO_SESSION else self._obsolete).add(piece.key)
