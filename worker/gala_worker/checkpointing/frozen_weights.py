"""A policy's frozen weights, stored once for the whole run (`gala.formats.frozen_files`).

A checkpoint leaves them out, and a learner's model those of its encoders, if their checksum proves that they are those
of the file. A reader takes them from wherever that checksum matches: the file, the run's final model, or a new network.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import tempfile
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import safetensors.torch
import torch
from torch import Tensor

from gala import names
from gala.errors import CheckpointError, SpecError
from gala.formats import frozen_files
from gala.support import atomic
from gala_worker.model.flat import FlatState
from gala_worker.system import files

FORMAT: Final = "gala-frozen/1"
MIN_ELEMENTS: Final = 250_000
"""Fewer, under 1 MB, stay in every file."""
ROUNDING: Final = 1e-4
"""The relative difference up to which two tensors are equal. Results may depend on the number of threads."""

Source = Callable[[], Mapping[str, Tensor]]


class Reference(NamedTuple):
    """The tensors that a file leaves out."""

    sha256: str
    """The checksum of their names, shapes and float32 values, in the order of `spans`."""
    spans: Mapping[str, tuple[int, int]]
    """The start and the end of each in the stored vector, ascending."""

    def to_json(self) -> str:
        return json.dumps(self._asdict())

    @classmethod
    def from_json(cls, text: str | bytes) -> Reference:
        """Raises: ValueError, KeyError or TypeError if it is malformed."""
        found = json.loads(text)
        if not frozen_files.is_frozen(frozen_files.make_path(found["sha256"])):
            raise ValueError("the checksum of its frozen weights is invalid")
        return cls(found["sha256"], {name: (int(a), int(b)) for name, (a, b) in dict(found["spans"]).items()})

    def remove_from(self, vector: Tensor) -> Tensor:
        """Return a stored vector without these tensors."""
        return torch.cat(vector.tensor_split([*itertools.chain.from_iterable(self.spans.values())])[::2])

    def insert_into(self, rest: Tensor, tensors: Mapping[str, Tensor]) -> Tensor:
        """Undo `remove_from`."""
        parts, position = list[Tensor](), 0
        for name, (start, end) in self.spans.items():
            parts += rest[: start - position], tensors[name].flatten()
            rest, position = rest[start - position :], end
        return torch.cat([*parts, rest])

    def select(self, source: Source) -> dict[str, Tensor] | None:
        """Return these tensors of `source`; None if it is unreadable, lacks one or has other values."""
        with suppress(OSError, SpecError, safetensors.SafetensorError, KeyError, TypeError, ValueError, RuntimeError):
            tensors = source()
            if hash_tensors(chosen := {name: tensors[name] for name in self.spans}) == self.sha256:
                return chosen
        return None

    def find(self, path: Path, built: Source = dict) -> dict[str, Tensor]:
        """Return the tensors for the model file or checkpoint folder `path`. `built` gives a new network's.

        Raises:
            CheckpointError: they are nowhere. The message continues a file's name.
        """
        wanted = frozen_files.make_path(self.sha256)
        # The run's folder is at most three levels up: learner-0/final/model.safetensors.
        folders = dict.fromkeys((*path.absolute().parents[:3], *path.resolve().parents[:3]))
        stored = (each / name for name in (wanted, f"{names.FINAL_DIRECTORY}/{names.MODEL_FILE}") for each in folders)
        sources: list[Source] = [partial(_read, file) for file in stored]
        for source in [*sources, built]:
            if (found := self.select(source)) is not None:
                return found
        raise CheckpointError(f"needs its run's {wanted}, which is missing or damaged; copy that folder too")


class FrozenWeights:
    """Writes the frozen weights that a learner has begun with, when they are first needed. Thread-safe."""

    def __init__(self, flat: FlatState, run_dir: Path, prefix: str = "") -> None:
        """Take the checksum of the present values of those whose names begin with `prefix`."""
        schema, self._run_dir = flat.schema, run_dir
        places = zip(schema.names, schema.sizes, itertools.accumulate(schema.sizes), strict=True)
        chosen = {name for name in schema.frozen if name.startswith(prefix)}
        # A single number is usually a counter.
        self._spans = {name: (end - size, end) for name, size, end in places if name in chosen and size > 1}
        self._shapes = dict(zip(schema.names, schema.shapes, strict=True))
        is_large = sum(end - start for start, end in self._spans.values()) >= MIN_ELEMENTS
        self._reference = Reference(hash_tensors(self._extract(flat.gather())), self._spans) if is_large else None
        self._lock, self._is_verified = threading.Lock(), False

    def store(self, vector: Tensor) -> Reference | None:
        """Return what a file may leave out of a stored vector [N]. None if it is little, has changed or is unsaved."""
        if (reference := self._reference) is None or not (tensors := reference.select(lambda: self._extract(vector))):
            return None
        file = self._run_dir / frozen_files.make_path(reference.sha256)
        with self._lock, suppress(OSError):  # the caller then writes everything, and reports a full disk
            if not (file.is_file() and (self._is_verified or reference.select(partial(_read, file)))):
                _write(file, tensors)
            self._is_verified = True
            return reference
        return None

    def _extract(self, vector: Tensor) -> dict[str, Tensor]:
        return {name: vector[start:end].view(self._shapes[name]) for name, (start, end) in self._spans.items()}


def hash_tensors(tensors: Mapping[str, Tensor]) -> str:
    """Return the SHA-256 of their names, shapes and float32 values."""
    digest = hashlib.sha256()
    for name, tensor in tensors.items():
        digest.update(f"{name} {list(tensor.shape)}\n".encode())
        digest.update(tensor.detach().to("cpu", torch.float32).contiguous().numpy().data)
    return digest.hexdigest()


def make_waves() -> Tensor:
    """Return the directions of `compute_fingerprint`: float64 [2, 2^20]."""
    angles = torch.arange(1 << 20, dtype=torch.float64)
    return torch.stack((angles.cos(), angles.sin()))


def compute_fingerprint(tensors: Iterable[Tensor], waves: Tensor) -> Tensor:
    """Return float64 [3]: the norm of the tensors and two fixed projections. Unlike a checksum, it bears rounding."""
    sums = torch.zeros(3, dtype=torch.float64)
    for tensor in tensors:
        numbers = (torch.view_as_real(tensor) if tensor.is_complex() else tensor).detach().flatten()
        for chunk in torch.split(numbers, waves.shape[1]):
            values = chunk.to("cpu", torch.float64).nan_to_num(0.5, 2.0, -2.0)
            sums += torch.stack((values @ values, *(waves[:, : len(values)] @ values)))
    sums[0] = sums[0].sqrt()
    return sums


def _read(file: Path) -> dict[str, Tensor]:
    return safetensors.torch.load(file.read_bytes()) if file.is_file() else {}


def _write(file: Path, tensors: Mapping[str, Tensor]) -> None:
    atomic.make_folder(file.parent)
    # Pods may share this volume and all be process 1, so the usual temporary name would not be unique.
    with tempfile.TemporaryDirectory(prefix=".", dir=file.parent) as private:
        content = safetensors.torch.save(files.to_serialisable(tensors), metadata={"format": FORMAT})
        atomic.write_file(Path(private, file.name), content)
        Path(private, file.name).replace(file)
    atomic.sync_directory(file.parent)
