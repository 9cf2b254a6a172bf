"""The checkpoint format: tensors as safetensors, everything else as JSON, and no pickle.

    checkpoints/step-000001000000/   the global step, padded to 12 digits so that names sort by age
        state.safetensors            flat parameters, optimiser state, action RNG state
        state.json                   format, features, schema, counters; size and SHA-256 of state.safetensors

`CheckpointManager` saves as `spec.checkpoint` says and when the worker stops, and loads at start-up. A joining learner
fetches the same content from a peer as bytes (`dumps`, `loads`).

A checkpoint is written under a temporary name, flushed, then renamed. The newest complete checkpoint is therefore
readable at any moment, and a kill loses at most the work since the last save.
"""

from __future__ import annotations

import errno
import hashlib
import json
import logging
import os
import re
import shutil
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import safetensors
import safetensors.torch
import torch
from torch import Tensor

from gala import names
from gala.errors import CheckpointError
from gala.storage.format.layout import checkpoint_steps
from gala.support import atomic
from gala_worker.checkpointing.frozen_weights import Reference, Source
from gala_worker.system import files
from gala_worker.system.files import open_regular

log = logging.getLogger(__name__)

MOMENTUM: Final = "optimizer.momentum"
"""The state of GALA-A2C's slow momentum in a run that does not damp the learner's own step, `[P]` float32."""
DAMPED_MOMENTUM: Final = "optimizer.damped_momentum"
"""The state of GALA-A2C's slow momentum, `[P]` float32. A run that has neither tensor trains without momentum."""
OUTER_MOMENTUM: Final = "optimizer.outer_momentum"
"""The state of the outer momentum of GALA-PPO or a custom trainer, `[P]` float32."""
OUTER_RULE: Final = "optimizer.outer_rule"
"""Its constants, `[4]` float64: the fields of `outer_momentum.Rule`."""
CALLBACK_PREFIX: Final = "callback."
"""The beginning of the names of callbacks' tensors; see `training.callbacks`."""
NUM_FROZEN: Final = "optimizer.num_frozen"
"""`[]` int64: the frozen parameters' elements, which `VECTOR` has and the optimiser's tensors leave out."""
ROLLING_WINDOW: Final = "optimizer.rolling_window"
"""`[]` bool, always true: the run's learners use GALA-PPO's rolling window. The window itself is not stored."""
INDEPENDENT_SIMULATORS: Final = "optimizer.independent_simulators"
"""`[]` bool, always true: the run's simulators step independently. A reader that ignores it steps them together."""
VALUE_CURVE: Final = "optimizer.value_curve"
"""Present if GALA-SAC's critics compress rare penalties. A run that began without continues so."""
FROZEN_WEIGHTS: Final = "frozen_weights"
"""uint8, the JSON of the `Reference` to the tensors that a file's `VECTOR` leaves out."""
FEATURES: Final = (
    MOMENTUM,
    DAMPED_MOMENTUM,
    OUTER_MOMENTUM,
    CALLBACK_PREFIX,
    NUM_FROZEN,
    ROLLING_WINDOW,
    FROZEN_WEIGHTS,
    VALUE_CURVE,
)
"""The tensors that a reader must not ignore, by the beginning of their names. The record lists those that it has, and a
reader refuses one that it does not know, so a new feature needs no new version."""
VERSION: Final = 7
FORMAT: Final = f"gala-checkpoint/{VERSION}"
VECTOR: Final = "vector"
"""The tensor that every checkpoint has: `FlatState.vector`, `[N]` float32."""
MAX_RECORD_BYTES: Final = 16 * 2**20
"""The size limit of state.json, which holds only counters."""
MAX_STATE_BYTES: Final = 2 * 2**30
"""The default size limit of a state received over the network."""

_MAGIC: Final = b"GALASTAT"
_HEADER: Final = struct.Struct("<8s32sQ")  # magic, SHA-256 of what follows the header, length of the record
_NAME: Final = re.compile(r"step-(\d{12,})(\.replaced)?")
_PARTIAL_PREFIX: Final = ".partial-"


@dataclass(frozen=True, kw_only=True, slots=True)
class LearnerCheckpoint:
    """A snapshot of a learner's state. It holds copies, so training may continue while it is read."""

    tensors: dict[str, Tensor]
    """`vector` and the learner's other tensors by name, such as `optimizer.square_average`."""
    counters: dict[str, Any] = field(default_factory=dict)
    """JSON values: steps, updates, plan epoch, the progress map and so on."""
    schema_hash: str
    """`FlatState.schema.hash`, which prevents loading into a different network."""
    global_steps: int = 0
    """The run's steps as known to this learner, minus `Counters.missed`."""


def save(directory: Path, checkpoint: LearnerCheckpoint, keep: int = 2, frozen: Reference | None = None) -> Path:
    """Write `checkpoint` into `directory`, keep only the newest `keep` up to its step, and return its folder.

    Checkpoints of later steps come from an earlier process and were unusable when this one started. They are neither
    removed nor counted; otherwise they would displace all checkpoints of this process.

    Only one learner may write to `directory`: two writers would remove each other's partial checkpoints.

    Args:
        frozen: the tensors to leave out.
    Raises:
        CheckpointError: the write failed, or the counters are not JSON. Older checkpoints are intact.
    """
    if frozen is not None:
        reference = torch.frombuffer(bytearray(frozen.to_json().encode()), dtype=torch.uint8)
        changed = {VECTOR: frozen.remove_from(checkpoint.tensors[VECTOR]), FROZEN_WEIGHTS: reference}
        checkpoint = replace(checkpoint, tensors=checkpoint.tensors | changed)
    target = directory / names.checkpoint_directory(checkpoint.global_steps)
    partial = directory / f"{_PARTIAL_PREFIX}{target.name}-{os.getpid()}"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        _remove_partial(directory)
        partial.mkdir()
        tensors = _tensor_bytes(checkpoint.tensors)
        atomic.write_file(partial / names.CHECKPOINT_TENSORS_FILE, tensors)
        atomic.write_file(partial / names.CHECKPOINT_RECORD_FILE, _record_bytes(checkpoint, tensors))
        atomic.sync_directory(partial)
        _publish(partial, target)
        atomic.sync_directory(directory)
    except OSError as error:
        shutil.rmtree(partial, ignore_errors=True)
        raise CheckpointError(f"cannot write the checkpoint {target}: {error.strerror or error}") from error
    up_to_now = [path for path in list_checkpoints(directory) if checkpoint_steps(path.name) <= checkpoint.global_steps]
    for path in up_to_now[max(keep, 1) :]:
        _remove(path)
    return target


def load_latest(directory: Path, schema_hash: str, built: Source = dict) -> LearnerCheckpoint | None:
    """Return the newest usable checkpoint in `directory`, if any.

    Checkpoints that are truncated, have another schema or hold non-finite values are skipped with a warning.
    """
    for path in list_checkpoints(directory):
        try:
            return load(path, schema_hash, built)
        except CheckpointError as error:
            if path not in list_checkpoints(directory):  # a running learner has replaced it with a newer one
                return load_latest(directory, schema_hash, built)
            log.warning("%s; trying the previous checkpoint", error)
    return None


def load(path: Path, schema_hash: str | None = None, built: Source = dict) -> LearnerCheckpoint:
    """Read the checkpoint folder `path`, and check its schema if `schema_hash` is given.

    Args:
        built: gives a newly built network's tensors, in case the run's frozen weights are missing.
    Raises:
        CheckpointError: it is unreadable, damaged, or has another schema.
    """
    tensors_file = path / names.CHECKPOINT_TENSORS_FILE
    record_file = path / names.CHECKPOINT_RECORD_FILE
    try:
        with open_regular(record_file) as file:
            content = file.read(MAX_RECORD_BYTES + 1)
        if len(content) > MAX_RECORD_BYTES:
            raise CheckpointError(f"{record_file.name} exceeds the limit of {MAX_RECORD_BYTES:,} bytes")
        record = _parse_record(content, schema_hash)
        with open_regular(tensors_file) as file:
            size = os.fstat(file.fileno()).st_size
            if size != record["tensors"]["size"]:
                raise CheckpointError(f"has {size:,} of {record['tensors']['size']:,} bytes")
            content = file.read(size)  # safetensors cannot open paths that are not UTF-8
        if hashlib.sha256(content).hexdigest() != record["tensors"]["sha256"]:
            raise CheckpointError("checksum mismatch")
        tensors = safetensors.torch.load(content)
        if FROZEN_WEIGHTS in tensors:
            frozen = Reference.from_json(tensors.pop(FROZEN_WEIGHTS).numpy().tobytes())
            tensors[VECTOR] = frozen.insert_into(tensors[VECTOR], frozen.find(path, built))
        return _make_checkpoint(record, tensors)
    except FileNotFoundError as error:
        raise CheckpointError(f"refusing the checkpoint {path}: no {Path(error.filename).name} in it") from error
    except OSError as error:
        raise CheckpointError(f"cannot read the checkpoint {path}: {error.strerror or error}") from error
    except (safetensors.SafetensorError, KeyError, TypeError, ValueError, RuntimeError) as error:
        raise CheckpointError(f"refusing the checkpoint {path}: its tensors cannot be read: {error}") from error
    except CheckpointError as error:
        raise CheckpointError(f"refusing the checkpoint {path}: {error}") from error


def list_checkpoints(directory: Path) -> list[Path]:
    """Return the checkpoint folders in `directory`, newest first, readable or not."""
    try:
        found = [path for path in directory.iterdir() if _NAME.fullmatch(path.name)]
    except OSError:
        return []
    # "step-X" comes before "step-X.replaced": of the same step, the newer content first.
    return sorted(found, key=lambda path: (checkpoint_steps(path.name), path.suffix == ""), reverse=True)


def dumps(checkpoint: LearnerCheckpoint) -> bytes:
    """Serialise `checkpoint` for a joining peer.

    Raises:
        CheckpointError: the counters are not JSON.
    """
    tensors = _tensor_bytes(checkpoint.tensors)
    record = _record_bytes(checkpoint, tensors)
    digest = hashlib.sha256(record)
    digest.update(tensors)
    return _HEADER.pack(_MAGIC, digest.digest(), len(record)) + record + tensors


def loads(blob: bytes, schema_hash: str | None = None, *, max_bytes: int = MAX_STATE_BYTES) -> LearnerCheckpoint:
    """Parse the output of `dumps`. Safe for untrusted input: nothing is executed, and every size is checked first.

    Raises:
        CheckpointError: it is too large, truncated or damaged, has another schema, or holds non-finite values.
    """
    if len(blob) > max_bytes:
        raise CheckpointError(f"refusing a state of {len(blob):,} bytes: at most {max_bytes:,} are accepted")
    if len(blob) < _HEADER.size:
        raise CheckpointError("refusing a state that is shorter than its header")
    magic, digest, record_size = _HEADER.unpack_from(blob)
    if magic != _MAGIC:
        raise CheckpointError("refusing a state that GALA did not write")
    content = memoryview(blob)[_HEADER.size :]
    if record_size > min(len(content), MAX_RECORD_BYTES):
        raise CheckpointError("refusing a truncated state")
    if hashlib.sha256(content).digest() != digest:
        raise CheckpointError("refusing a state: checksum mismatch")
    try:
        record = _parse_record(bytes(content[:record_size]), schema_hash)
        tensors = safetensors.torch.load(bytes(content[record_size:]))
        return _make_checkpoint(record, tensors)
    except (safetensors.SafetensorError, ValueError, KeyError, TypeError, RuntimeError) as error:
        raise CheckpointError(f"refusing a state whose tensors cannot be read: {error}") from error
    except CheckpointError as error:
        raise CheckpointError(f"refusing a state: {error}") from error


def _tensor_bytes(tensors: Mapping[str, Tensor]) -> bytes:
    return safetensors.torch.save(files.to_serialisable(tensors), metadata={"format": FORMAT})


def _record_bytes(checkpoint: LearnerCheckpoint, tensors: bytes) -> bytes:
    record = {
        "format": FORMAT,
        "features": [each for each in FEATURES if any(name.startswith(each) for name in checkpoint.tensors)],
        "schema": checkpoint.schema_hash,
        "globalSteps": checkpoint.global_steps,
        "counters": checkpoint.counters,
        "tensors": {"size": len(tensors), "sha256": hashlib.sha256(tensors).hexdigest()},
    }
    try:
        return json.dumps(record, allow_nan=False).encode()
    except (TypeError, ValueError) as error:
        raise CheckpointError(f"a checkpoint's counters must be JSON: {error}") from error


def migrate(record: object) -> dict[str, Any]:
    """Return the state.json of any release with today's keys. Raises: CheckpointError for an unknown format."""
    known = [f"gala-checkpoint/{version}" for version in range(1, VERSION + 1)]
    if not isinstance(record, dict) or record.get("format") not in known:
        raise CheckpointError(f"its format is not {known[0]} to {FORMAT}")
    return {"features": []} | record


def _parse_record(data: bytes, schema_hash: str | None) -> dict[str, Any]:
    try:
        record = migrate(json.loads(data))
    except (ValueError, RecursionError) as error:
        raise CheckpointError(f"its record is not JSON: {error}") from error
    tensors, features = record.get("tensors"), record["features"]
    if not (
        isinstance(record.get("schema"), str)
        and isinstance(record.get("globalSteps"), int)
        and isinstance(record.get("counters"), dict)
        and isinstance(features, list)
        and isinstance(tensors, dict)
        and isinstance(tensors.get("size"), int)
        and isinstance(tensors.get("sha256"), str)
    ):
        raise CheckpointError("its record is incomplete")
    if unknown := [name for name in map(str, features) if name not in FEATURES]:
        raise CheckpointError(f"it uses {', '.join(unknown):.200}, which this GALA does not know; upgrade it")
    if schema_hash is not None:
        _check_schema(record["schema"], schema_hash)
    return record


def _check_schema(stored: str, ours: str) -> None:
    """Raise CheckpointError if two `Schema.hash` differ. As in model files, vocabularies count if both have them."""
    (tensors, *vocabularies), (our_tensors, *our_vocabularies) = stored.split(":"), ours.split(":")
    if tensors != our_tensors:
        raise CheckpointError(
            f"it is of another network (schema {stored[:12]}, ours is {ours[:12]}): "
            "environment, policy or trainer have changed since"
        )
    if vocabularies and our_vocabularies and vocabularies != our_vocabularies:
        raise CheckpointError("it was trained with another tokeniser; give Tokenize the training's tokenizer")


def _make_checkpoint(record: dict[str, Any], tensors: dict[str, Tensor]) -> LearnerCheckpoint:
    if (name := files.find_non_finite(tensors)) is not None:
        raise CheckpointError(f"{name} holds values that are not finite numbers ({tensors[name].dtype})")
    return LearnerCheckpoint(
        tensors=tensors,
        counters=record["counters"],
        schema_hash=record["schema"],
        global_steps=record["globalSteps"],
    )


def _publish(partial: Path, target: Path) -> None:
    """Rename `partial` to `target`. An existing `target` stays loadable until the new one is in place."""
    if not target.exists():
        _rename(partial, target)
        return
    replaced = target.with_name(target.name + ".replaced")
    _remove(replaced)
    _rename(target, replaced)
    _rename(partial, target)
    _remove(replaced)


def _rename(folder: Path, to: Path) -> None:
    """Rename a folder atomically, or file by file where folders cannot be renamed, as on a gcsfuse mount.

    Readers skip a checkpoint that has only one of its files.
    """
    try:
        folder.rename(to)
    except OSError as error:
        if error.errno != errno.EMFILE:  # gcsfuse's error for a folder that contains files
            raise
        to.mkdir()
        for file in list(folder.iterdir()):
            file.rename(to / file.name)
        folder.rmdir()


def _remove(path: Path) -> None:
    """Hide a checkpoint by renaming it, then delete it, so that a kill in between leaves no partial checkpoint."""
    if not path.exists():
        return
    hidden = path.with_name(f"{_PARTIAL_PREFIX}{path.name}-{os.getpid()}-removed")
    try:
        _rename(path, hidden)
        shutil.rmtree(hidden)
    except OSError as error:
        log.warning("cannot remove the old checkpoint %s: %s", path, error)


def _remove_partial(directory: Path) -> None:
    """Delete the partial checkpoints that a killed learner left behind."""
    for path in directory.glob(f"{_PARTIAL_PREFIX}*"):
        shutil.rmtree(path, ignore_errors=True)
