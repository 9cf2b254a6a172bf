"""Reads the gossip traces and snapshots that learners record; `gala.formats.diagnostics` defines the format.

`radius` and `correlation` compute bounds and statistics from them. So, unlike the rest of the report, this module
rejects damaged files. Only an incomplete last line, which is still being written, is skipped.
"""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from gala.formats import diagnostics, model_card
from gala.formats.diagnostics import TraceError as TraceError
from gala.names import learner_directory
from gala.report.read import Run

Array = npt.NDArray[np.float64]

_TRACE = re.compile(r"trace-(\d+)\.jsonl")


@dataclass(frozen=True, slots=True)
class MixedMessage:
    """One message in a mixing."""

    rank: int
    """The sender's rank."""
    version: int
    """The sender's update count."""
    weight: float
    """The message's weight in the new parameters; NaN if not recorded."""
    incarnation: int | None = None
    """The sender's incarnation; None if not recorded."""


@dataclass(frozen=True, slots=True)
class TraceSnapshot:
    """A file with the parameters and, except at the start of a process, the gradient."""

    path: Path

    def parameters(self) -> Array:
        """Read the parameters, [P].

        Raises: TraceError when the file cannot be read.
        """
        return read_tensor(self.path, diagnostics.TENSOR_PARAMETERS)

    def gradient(self) -> Array:
        """Read the gradient, [P].

        Raises: TraceError when the file cannot be read.
        """
        return read_tensor(self.path, diagnostics.TENSOR_GRADIENT)


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessTrace:
    """The trace of one process of a rank. Its update t, counted from 0, produces version `version + 1 + t`."""

    incarnation: int
    version: int
    """The update count at the start of the process."""
    norms: tuple[float, ...]
    """The norm of each update."""
    mixed: tuple[tuple[MixedMessage, ...], ...]
    """The messages mixed in after each update."""
    start: TraceSnapshot
    snapshots: Mapping[int, TraceSnapshot]
    """By version."""
    wire: str = "float32"
    mixing: str = "average"

    @property
    def last_version(self) -> int:
        """The update count at the end of the trace."""
        return self.version + len(self.norms)


def read_traces(run: Run) -> dict[int, tuple[ProcessTrace, ...]]:
    """Return each rank's process traces, oldest first. Ranks without a trace are omitted.

    Raises:
        TraceError: a trace is damaged.
    """
    found: dict[int, tuple[ProcessTrace, ...]] = {}
    for learner in run.learners:
        directory = run.directory / learner_directory(learner.rank) / diagnostics.DIRECTORY
        matches = (_TRACE.fullmatch(path.name) for path in directory.iterdir()) if directory.is_dir() else ()
        incarnations = sorted(int(match[1]) for match in matches if match)
        processes = tuple(
            process for incarnation in incarnations if (process := _read_process_trace(directory, incarnation))
        )
        if processes:
            found[learner.rank] = processes
    return found


def index_snapshots(processes: tuple[ProcessTrace, ...]) -> dict[int, tuple[int, TraceSnapshot]]:
    """Map each version to (process index, snapshot). A later process's snapshot replaces an earlier one's."""
    return {
        version: (i, snapshot) for i, process in enumerate(processes) for version, snapshot in process.snapshots.items()
    }


def read_tensor(path: Path, name: str) -> Array:
    """Read a one-dimensional float32 tensor from a safetensors file, using only NumPy.

    Raises:
        TraceError: the file or tensor is missing, or has another dtype or shape.
    """
    try:
        with path.open("rb") as file:
            entry = (model_card.read_header(file) or {})[name]
            begin, end = entry["data_offsets"]
            if entry["dtype"] != "F32" or len(entry["shape"]) != 1:
                raise TraceError(f"{path}: {name} is {entry['dtype']} {entry['shape']}, expected one dimension of F32")
            file.seek(begin, os.SEEK_CUR)
            data = file.read(end - begin)
            if len(data) != 4 * entry["shape"][0]:
                raise TraceError(f"{path}: {name} is truncated")
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise TraceError(f"{path}: {name} cannot be read ({type(error).__name__}: {error})") from error
    return np.frombuffer(data, "<f4").astype(np.float64)


def _read_process_trace(directory: Path, incarnation: int) -> ProcessTrace | None:
    """Read one process's trace; return None if it has no complete line yet."""
    path = directory / diagnostics.trace_file(incarnation)
    try:
        content = path.read_bytes()
    except OSError as error:
        raise TraceError(f"{path}: cannot be read: {error.strerror}") from error
    lines = content[: content.rfind(b"\n") + 1].splitlines()
    if not lines:
        return None
    try:
        header = json.loads(lines[0])
        if header["format"] != diagnostics.TRACE_FORMAT:
            raise TraceError(f"{path}: has format {header['format']}, expected {diagnostics.TRACE_FORMAT}")
        version = int(header["version"])
        wire, mixing = str(header["wire"]), str(header["mixing"])
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        raise TraceError(f"{path}: line 1 is not the header of a trace") from error
    norms: list[float] = []
    mixed: list[tuple[MixedMessage, ...]] = []
    for number, line in enumerate(lines[1:], 2):
        try:
            line_version, norm, messages = json.loads(line)
            entries = tuple(_parse_message(*message) for message in messages)
            norms.append(float(norm))
        except (ValueError, TypeError, OverflowError, RecursionError) as error:
            raise TraceError(f"{path}: line {number} is damaged") from error
        if line_version != version + number - 1:
            raise TraceError(f"{path}: line {number} is version {line_version}, expected {version + number - 1}")
        if not (math.isfinite(norms[-1]) and norms[-1] >= 0):
            raise TraceError(f"{path}: line {number}: update norm is {norms[-1]}, expected a finite number >= 0")
        mixed.append(entries)
    prefix = f"snapshot-{incarnation}-"
    return ProcessTrace(
        incarnation=incarnation,
        version=version,
        norms=tuple(norms),
        mixed=tuple(mixed),
        start=TraceSnapshot(directory / diagnostics.start_file(incarnation)),
        snapshots={
            int(path.stem.removeprefix(prefix)): TraceSnapshot(path)
            for path in directory.glob(f"{prefix}*.safetensors")
        },
        wire=wire,
        mixing=mixing,
    )


def _parse_message(rank: int, incarnation: int | None, version: int, weight: float | None) -> MixedMessage:
    share = math.nan if weight is None else float(weight)
    return MixedMessage(int(rank), int(version), share, None if incarnation is None else int(incarnation))
