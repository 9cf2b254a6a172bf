"""Chooses the lines of a metrics.jsonl that are worth parsing. A week of training writes 150 MB for each learner."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from typing import BinaryIO, Final

_TRAIN: Final = b'{"kind": "train"'
_CHECKPOINT: Final = b'"event": "checkpoint"'
_INCARNATION: Final = re.compile(rb'"incarnation": (\d+)')
_BLOCK_BYTES: Final = 2**16

_NumberedLine = tuple[int, bytes]


class _Sample:
    """Every `stride`-th item of a stream. The stride doubles whenever there would be more than `limit`."""

    def __init__(self, limit: int) -> None:
        self.items: list[_NumberedLine] = []
        self.stride = 1
        self._limit, self._num_seen = limit, 0

    def add(self, item: _NumberedLine) -> None:
        if self._num_seen % self.stride == 0:
            self.items.append(item)
            if len(self.items) > self._limit:
                del self.items[1::2]
                self.stride *= 2
        self._num_seen += 1


def thin_lines(lines: Iterable[bytes], limit: int) -> tuple[list[bytes], int]:
    """Keep at most `limit` evenly spaced train records, and as many checkpoint events.

    The first and last train record of every process are kept in addition, and so are all other lines. Lines are
    recognised by the workers' spelling, because parsing them takes ten times as long.

    Returns: the kept lines in their order, and the n for which every n-th train record was kept.
    """
    train, checkpoints = _Sample(limit), _Sample(limit)
    kept: list[_NumberedLine] = []
    last_train: list[_NumberedLine] = []
    process = None
    for numbered in enumerate(lines):
        line = numbered[1]
        if not line.endswith(b"}\n"):  # damaged, which the reader counts
            kept.append(numbered)
        elif line.startswith(_TRAIN):
            train.add(numbered)
            found = _INCARNATION.search(line)
            if found and found[1] != process:
                process = found[1]
                kept += [*last_train, numbered]
            last_train = [numbered]
        elif _CHECKPOINT in line:
            checkpoints.add(numbered)
        else:
            kept.append(numbered)
    return [line for _, line in sorted({*kept, *last_train, *train.items, *checkpoints.items})], train.stride


def iter_lines_backwards(file: BinaryIO) -> Iterator[bytes]:
    """Yield the file's lines from the last to the first, without their newlines."""
    position, rest = file.seek(0, os.SEEK_END), b""
    while position > 0:
        size = min(position, max(_BLOCK_BYTES, len(rest)))
        position = file.seek(position - size)
        rest, *lines = (file.read(size) + rest).split(b"\n")
        yield from reversed(lines)
    yield rest
