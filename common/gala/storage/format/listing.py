"""`RunFiles`: a stored run as every reader sees it. See `versions` for the objects behind its files."""

from __future__ import annotations

import itertools
import logging
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from gala.storage.backend.errors import StorageError
from gala.storage.backend.store import Store
from gala.storage.format import versions
from gala.storage.format.sessions import Sessions, list_sessions
from gala.storage.format.versions import Piece, RunFile

log = logging.getLogger(__name__)

MAX_LISTINGS: Final = 5
"""A live run may delete an object between a listing and its download."""
MAX_REQUESTS: Final = 8
"""The number of segments that are downloaded at a time."""


class _VanishedError(Exception):
    """An object has been deleted since it was listed."""


class RunFiles:
    """The files of a run below one folder, as of one listing. Paths are relative to the run.

    The constructor and every method raise StorageError and StorageRefusedError as `Store` does.
    """

    def __init__(self, store: Store, folder: str = "") -> None:
        self.store = store
        self.files, self.unused, self.sessions = _list(store, folder)
        """The files by path; the pieces that no file needs; the run's sessions."""

    def read(self, path: str, start: int = 0, end: int | None = None) -> bytes | None:
        """Return a file's bytes from `start` to `end`, which may exceed its size; None if it does not exist."""
        return self._use(path, lambda file: b"".join(self._read(path, file, start, file.size if end is None else end)))

    def download(self, path: str, target: Path) -> bool:
        """Replace `target` atomically with a file, creating its folder. Return False if there is none.

        Raises: also OSError.
        """
        partial = target.with_name(f".{target.name}.{os.getpid()}-{threading.get_ident()}.pieces")

        def assemble(file: RunFile) -> bool:
            first, *rest = file.pieces
            if not self.store.download(first.key, partial):  # it may be too large for the memory
                raise _VanishedError
            if rest or first.start:
                with partial.open("r+b") as output:
                    done = output.seek(output.truncate(0 if first.start else first.size))
                    output.writelines(self._read(path, file, done, file.size))
            partial.replace(target)
            return True

        try:
            return bool(self._use(path, assemble))
        finally:
            partial.unlink(missing_ok=True)

    def _use[Result](self, path: str, action: Callable[[RunFile], Result]) -> Result | None:
        """Call `action` with a file, and again with its newer pieces if the writer has replaced them meanwhile."""
        for _ in range(MAX_LISTINGS):
            if (file := self.files.get(path)) is None:
                return None
            try:
                return action(file)
            except _VanishedError:
                if (newer := _list(self.store, path.rpartition("/")[0])[0].get(path)) is None:
                    return None
                self.files[path] = newer
        raise StorageError(f"{self.store.uri}/{path} is replaced faster than it can be downloaded; try again")

    def _read(self, path: str, file: RunFile, start: int, end: int) -> Iterator[bytes]:
        """Yield the bytes of a range. A gap is filled with a blank line, so that later segments keep their offsets."""

        def fetch(piece: Piece) -> bytes:
            skipped = max(0, start - piece.start)
            if (content := self.store.read(piece.key, skipped)) is None:
                raise _VanishedError
            return content[: min(end, piece.end) - piece.start - skipped]

        position = start
        wanted = (piece for piece in file.pieces if piece.size and piece.end > start and piece.start < end)
        with ThreadPoolExecutor(MAX_REQUESTS, "storage-read") as pool:
            while batch := list(itertools.islice(wanted, MAX_REQUESTS)):
                for piece, content in zip(batch, pool.map(fetch, batch), strict=True):
                    if (missing := piece.start - position) > 0:
                        log.warning("%s/%s is damaged: %s bytes are missing", self.store.uri, path, f"{missing:,}")
                        yield b"\n".rjust(missing)
                    yield content
                    position = piece.end


def _list(store: Store, folder: str) -> tuple[dict[str, RunFile], list[Piece], Sessions]:
    objects = store.list(folder) | (store.list(f"{versions.VERSIONS}/{folder}") if folder else {})
    sessions = list_sessions(store)  # afterwards, so that the end before any late write in the listing is known
    return *versions.resolve({key: file.size for key, file in objects.items()}, sessions), sessions
