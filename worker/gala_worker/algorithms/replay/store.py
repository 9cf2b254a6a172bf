"""The replay buffer on disk: a folder of parts, each with the steps between two checkpoints.

A part is a safetensors file with the arrays of `Steps`. It is written once and never changed, and deleted when the
buffer has replaced all its steps. Its name, `FIRST-COUNT-RANDOM.safetensors`, sorts it among the others, and differs
from that of any other process. Its metadata are:

    format      `FORMAT`
    spaces      JSON, the description of the rows; see `describe_spaces`
    made        the steps that the learner made for it, with those that it did not keep
    checksum    CRC-32 of the arrays, in the order of `Steps`
"""

from __future__ import annotations

import json
import secrets
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import safetensors
import safetensors.numpy

from gala.errors import CheckpointError
from gala.support import atomic
from gala_worker.algorithms.replay.buffer import ReplayBuffer, Steps

FORMAT: Final = "gala-replay/1"
SUFFIX: Final = ".safetensors"
MAX_PART_BYTES: Final = 64 << 20
"""It bounds the memory that a write takes, and the steps that one damaged file costs."""


class Part(NamedTuple):
    """The content of one file."""

    steps: Steps
    spaces: Mapping[str, Any]
    made: int


def list_parts(folder: Path) -> list[Path]:
    """Return the parts in a folder, the oldest first."""
    return sorted(folder.glob(f"[0-9]*-*-*{SUFFIX}"))


def read_part(path: Path) -> Part:
    """Read and verify a part. Raises: CheckpointError if it is unreadable, damaged or of another format."""
    try:
        with safetensors.safe_open(path, "numpy") as file:
            metadata = file.metadata() or {}
            if (found := metadata.get("format")) != FORMAT:
                raise ValueError(f"its format is {found}, and this version reads {FORMAT}")
            steps = Steps(*(file.get_tensor(name) for name in Steps._fields))
        if metadata["checksum"] != _compute_checksum(steps) or any(len(each) != steps.size for each in steps):
            raise ValueError("its checksum does not match")
        return Part(steps, json.loads(metadata["spaces"]), int(metadata["made"]))
    except (OSError, ValueError, KeyError, TypeError, safetensors.SafetensorError) as error:
        raise CheckpointError(f"{path.name} cannot be read: {error}") from error


def _compute_checksum(steps: Steps) -> str:
    checksum = 0
    for array in steps:
        checksum = zlib.crc32(f"{array.dtype}{array.shape}".encode(), zlib.crc32(array.tobytes(), checksum))
    return f"{checksum:08x}"


class ReplayStore:
    """Keeps a folder and a buffer in step. Owned by the learner thread."""

    def __init__(self, folder: Path, buffer: ReplayBuffer, spaces: Mapping[str, Any], first: int = 0) -> None:
        """`first` is the learner's steps so far. New parts then sort after those that have not arrived yet."""
        self._folder, self._buffer, self._spaces = folder, buffer, json.loads(json.dumps(spaces))
        self._sizes: dict[Path, int] = {}
        """The steps of every part that this process has read or written; 0 if it is unusable."""
        self._saved, self._next_first = 0, first
        """`ReplayBuffer.added` at the last write, and the FIRST of the next part."""
        self.made = 0
        """The steps that the learner has made for the usable parts."""
        self.rejected = 0
        """The steps since the last write that the owner has not added to the buffer."""

    def load(
        self, on_part: Callable[[], None] = lambda: None, convert: Callable[[Steps], Steps] = lambda steps: steps
    ) -> list[str]:
        """Add the converted steps of the parts that are new to this process. The buffer must have no unsaved steps.

        Returns: the problem of each part that is left out.
        """
        problems, buffer = [], self._buffer
        for path in (each for each in list_parts(self._folder) if each not in self._sizes):
            self._sizes[path] = 0
            on_part()
            try:
                part = read_part(path)
                if part.spaces != self._spaces:
                    raise CheckpointError(f"{path.name} is of other observations, actions or encoders")
            except CheckpointError as error:
                problems.append(str(error))
                continue
            buffer.add(convert(part.steps))
            buffer.moves += np.bincount(part.steps.simulators % len(buffer.moves), minlength=len(buffer.moves))
            self._sizes[path], self._saved, self.made = part.steps.size, buffer.added, self.made + part.made
            self._next_first = max(self._next_first, int(path.name.partition("-")[0]) + part.steps.size)
        return problems

    def save(self) -> None:
        """Write the steps that are new, and delete the parts whose steps the buffer has replaced.

        Raises: CheckpointError if a write fails. The next call tries again.
        """
        buffer = self._buffer
        self._saved = max(self._saved, buffer.added - len(buffer))
        while self._saved < buffer.added:
            most = max(1, MAX_PART_BYTES // sum(each[:1].nbytes for each in buffer.steps))
            self._write(buffer.read(self._saved, min(self._saved + most, buffer.added)))
        newer = 0
        for path in sorted(self._sizes, reverse=True):
            if newer >= buffer.capacity:
                with suppress(OSError):
                    path.unlink(missing_ok=True)
            newer += self._sizes[path]

    def _write(self, steps: Steps) -> None:
        made = steps.size + self.rejected
        path = self._folder / f"{self._next_first:012d}-{steps.size}-{secrets.token_hex(4)}{SUFFIX}"
        metadata = {"format": FORMAT, "spaces": json.dumps(self._spaces), "made": str(made)}
        content = safetensors.numpy.save(steps._asdict(), metadata | {"checksum": _compute_checksum(steps)})
        try:
            atomic.make_folder(self._folder)
            atomic.replace(path, content)
        except OSError as error:
            raise CheckpointError(f"cannot write the replay buffer's steps to {path}: {error}") from error
        self._sizes[path], self.made, self.rejected = steps.size, self.made + made, 0
        self._saved, self._next_first = self._saved + steps.size, self._next_first + steps.size
