"""File versions and segments: the stored objects from which a run's files are assembled. No I/O.

    <run>/.gala/files/<folder>/<session>.<serial>.whole.<name>            a version of the file <folder>/<name>
    <run>/.gala/files/<folder>/<session>.<serial>.at-<offset>.<name>      a segment of a file that grows
    <run>/.gala/files/<folder>/<session>.<serial>.merged-<offset>.<name>  the same, in place of many small ones

Each of these is written once, by the session in its name, so no process can overwrite another's. To get a file, start
with the object at its own path, if any, and apply the others in the order of their sessions and serials: each cuts the
file at its offset and appends its content. Those that were written after their session's end are skipped.

A run of claim format 1 has only objects at the files' own paths, and so needs no migration.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from gala.storage.format import layout
from gala.storage.format.sessions import MEMBER_PATTERN, Sessions, StorageSession

VERSIONS: Final = ".gala/files"
NO_SESSION: Final = StorageSession(0, 0, 0, "")
"""Stands for the writer of an object that is at its file's own path."""

Kind = Literal["whole", "at", "merged"]

_KEY: Final = re.compile(
    rf"{re.escape(VERSIONS)}/(.*/)?(\d+)\.(\d+)\.(\d+)\.({MEMBER_PATTERN})\.(\d+)\.(?:whole|(at|merged)-(\d+))\.([^/]+)"
)


class Piece(NamedTuple):
    """The part of a file that one object holds. Pieces sort in the order in which they apply."""

    session: StorageSession
    serial: int
    key: str
    """The object's path in the store."""
    start: int
    """Its offset in the file, in bytes."""
    size: int
    """The bytes that the file takes from the object's beginning."""
    is_loose: bool
    """Whether it is a segment that has not been merged."""

    @property
    def end(self) -> int:
        return self.start + self.size


@dataclass(slots=True)
class RunFile:
    """A file of a stored run."""

    pieces: list[Piece] = field(default_factory=list)
    """By their offsets. They leave a gap only if an object has been damaged or deleted."""

    @property
    def size(self) -> int:
        return self.pieces[-1].end if self.pieces else 0

    @property
    def intact_size(self) -> int:
        """The offset of the first gap; the size if there is none."""
        end = 0
        for piece in self.pieces:
            if piece.start > end:
                break
            end = piece.end
        return end

    def apply(self, piece: Piece) -> list[Piece]:
        """Cut the file at a newer piece's offset and append it. Return the pieces that are no longer needed."""
        replaced = []
        while self.pieces and self.pieces[-1].start >= piece.start:
            replaced.append(self.pieces.pop())
        if self.size > piece.start:
            self.pieces[-1] = self.pieces[-1]._replace(size=piece.start - self.pieces[-1].start)
        self.pieces.append(piece)
        return replaced


def make_piece(path: str, session: StorageSession, serial: int, kind: Kind, start: int, size: int) -> Piece:
    """Name an object for the file `path`. A `whole` one starts at 0."""
    folder, slash, name = path.rpartition("/")
    place = kind if kind == "whole" else f"{kind}-{start}"
    key = f"{VERSIONS}/{folder}{slash}{session.name}.{serial:09d}.{place}.{name}"
    return Piece(session, serial, key, start, size, kind == "at")


def parse_piece(key: str, size: int) -> tuple[str, Piece]:
    """Return the file that an object belongs to, and the object as its piece."""
    if (match := _KEY.fullmatch(key)) is None:
        return key, Piece(NO_SESSION, 0, key, 0, size, False)
    session = StorageSession(int(match[2]), int(match[3]), int(match[4]), match[5])
    return (match[1] or "") + match[9], Piece(session, int(match[6]), key, int(match[8] or 0), size, match[7] == "at")


def resolve(sizes: Mapping[str, int], sessions: Sessions) -> tuple[dict[str, RunFile], list[Piece]]:
    """Return the files that the objects with these sizes make up, by path, and the pieces that no file needs."""
    found: dict[str, list[Piece]] = defaultdict(list)
    unused: list[Piece] = []
    for key, size in sizes.items():
        path, piece = parse_piece(key, size)
        if layout.is_run_file(path):
            counts = piece.session == NO_SESSION or sessions.counts(piece.session, piece.serial)
            (found[path] if counts else unused).append(piece)
    files = {}
    for path, pieces in found.items():
        pieces.sort()
        if records := found.get(layout.record_of(path) or ""):
            # Tensors are written just before their record. Those of an upload that broke off must not meet the old one.
            record = max(records)
            pieces.sort(key=lambda piece: (piece.session, piece.serial) == (record.session, max(record.serial - 1, 0)))
        files[path] = file = RunFile()
        for piece in pieces:
            unused += file.apply(piece)
    return files, unused
