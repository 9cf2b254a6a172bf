"""The parts of a replay buffer: safetensors files with the arrays of `Steps`, which are written once and never change.

`gala.formats.replay_files` has their names. Their metadata are:

    format      `FORMAT`
    record      JSON, the fields of `PartRecord`
    checksum    CRC-32 of the record, and of the arrays in the order of `Steps`, without `peaks`
    peaks       optional: JSON, the names of the columns of that array and its CRC-32

`migrate` brings a part of an earlier format up to date.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import safetensors
import safetensors.numpy

from gala.errors import CheckpointError
from gala.support import atomic
from gala_worker.algorithms.replay.steps.buffer import Steps
from gala_worker.algorithms.replay.steps.episodes import EpisodeCounter

FORMAT: Final = "gala-replay/5"
_ARRAYS: Final = {"gala-replay/1": 7, "gala-replay/2": 9, "gala-replay/3": 9, "gala-replay/4": 10, FORMAT: 10}
"""By format, the number of the first fields of `Steps` that a part has."""


class PartRecord(NamedTuple):
    """The origin of a part's steps, and its learner's accounts when it was written."""

    spaces: Mapping[str, Any]
    """See `describe_spaces`."""
    made: int
    """The steps that the learner made for it, with those that it did not keep."""
    code: Mapping[str, str] | None = None
    """`CodeRecord.read`; None in the first format."""
    task: str = ""
    """The name that a callback has given to the task."""
    replaced: Mapping[str, tuple[str, int]] = {}
    """By learner's folder: the last of its parts that newer steps have replaced, and the sum of `made` up to that."""
    lost: int = 0
    """`ReplayStore.count_lost`."""
    callbacks: Mapping[str, tuple[str, list[str]]] | None = None
    """`CodeRecord.read_callbacks`; None in the first two formats."""
    has_data: bool = False
    """Whether `code` has the files of data too, as it does from format 5 on."""


class BufferPart(NamedTuple):
    """The content of one file."""

    steps: Steps
    record: PartRecord


def write_part(path: Path, part: BufferPart, peaks: Sequence[str] = ()) -> None:
    """Write a part atomically, with the names of its peaks. Raises: CheckpointError."""
    record = json.dumps(part.record._asdict())
    metadata = {"format": FORMAT, "record": record, "checksum": _compute_checksum(record, part.steps[:-1])}
    metadata["peaks"] = json.dumps([peaks, _compute_checksum(" ".join(peaks), [part.steps.peaks])])
    try:
        atomic.make_folder(path.parent)
        atomic.replace(path, safetensors.numpy.save(part.steps._asdict(), metadata))
    except OSError as error:
        raise CheckpointError(f"cannot write the replay buffer's steps to {path}: {error}") from error


def read_record(path: Path) -> PartRecord:
    """Read a part's record, without verifying it. Raises: CheckpointError."""
    with _open(path) as (_, metadata):
        return migrate(path.name, metadata, [])[0]


def read_part(path: Path, peaks: Sequence[str] = ()) -> BufferPart:
    """Read and verify a part, with these peaks. Raises: CheckpointError if it is unusable."""
    with _open(path) as (file, metadata):
        arrays = [file.get_tensor(name) for name in Steps._fields[: _ARRAYS[metadata["format"]]]]
        if metadata["checksum"] != _compute_checksum(metadata.get("record", ""), arrays):
            raise ValueError("its checksum does not match")
        record, arrays = migrate(path.name, metadata, arrays)
        return BufferPart(Steps._make((*arrays, _read_peaks(file, metadata, peaks, len(arrays[0])))), record)


def _read_peaks(file: Any, metadata: Mapping[str, str], wanted: Sequence[str], size: int) -> npt.NDArray[np.float32]:
    """A limit that was declared after the steps were made has NaN."""
    found = np.full((size, len(wanted)), np.nan, np.float32)
    if wanted and "peaks" in metadata:
        (names, checksum), stored = json.loads(metadata["peaks"]), file.get_tensor("peaks")
        if checksum != _compute_checksum(" ".join(names), [stored]):
            raise ValueError("its checksum does not match")
        for name in {*names} & {*wanted}:
            found[:, wanted.index(name)] = stored[:, names.index(name)]
    return found


@contextmanager
def _open(path: Path) -> Iterator[tuple[Any, Mapping[str, str]]]:
    try:
        with safetensors.safe_open(path, "numpy") as file:
            metadata = file.metadata() or {}
            if (found := metadata.get("format")) not in _ARRAYS:
                raise ValueError(f"its format is {found}, and this version reads up to {FORMAT}")
            yield file, metadata
    except (OSError, ValueError, KeyError, TypeError, safetensors.SafetensorError) as error:
        raise CheckpointError(f"{path.name} cannot be read: {error}") from error


def migrate(name: str, metadata: Mapping[str, str], arrays: list[Any]) -> tuple[PartRecord, list[Any]]:
    """Return the record of the part with this file name, and its `arrays`, if any, with those that its format lacks.

    Format 1 has no record and no episodes. A step continues its simulator's previous one in the part if it begins with
    that one's next observation. Up to format 3, a next observation that equals the one before counts as missing.
    """
    if metadata["format"] == "gala-replay/1":
        record = PartRecord(json.loads(metadata["spaces"]), int(metadata["made"]))
    else:
        record = PartRecord(**json.loads(metadata["record"]))
    if len(arrays) in (0, _ARRAYS[FORMAT]):
        return record, arrays
    before, after = (each.reshape(len(each), -1).view(np.uint8) for each in (arrays[0], arrays[4]))  # NaN equals NaN
    if metadata["format"] == "gala-replay/1":
        terminated, simulators = arrays[5:]
        order, index = simulators.argsort(kind="stable"), np.arange(len(simulators))
        last, this = order[:-1], order[1:]
        is_linked = (after[last] == before[this]).all(1)
        starts = np.append(True, ~is_linked | terminated[last] | (simulators[last] != simulators[this]))
        positions, back = index - np.maximum.accumulate(index * starts), order.argsort()
        episodes = EpisodeCounter.choose_first(name) + starts.cumsum() - 1
        arrays = [*arrays, episodes[back], positions.astype(np.int32)[back]]
    return record, [*arrays, (before != after).any(1)]


def _compute_checksum(record: str, arrays: Iterable[npt.NDArray[Any]]) -> str:
    checksum = zlib.crc32(record.encode())
    for array in arrays:
        checksum = zlib.crc32(f"{array.dtype}{array.shape}".encode(), zlib.crc32(array.tobytes(), checksum))
    return f"{checksum:08x}"
