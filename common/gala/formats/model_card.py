"""A model file's header, and the checks of a card.json against its model files. None needs torch."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

from gala import names
from gala.formats import frozen_files
from gala.support import safe_json

SHA256: Final = "sha256"
"""The key of a card for the SHA-256 of its model file."""
SOURCES: Final = "learnerModels"
"""The key of a card for the SHA-256 of each learner's model file that it was made from, by rank."""
PARTIAL: Final = "partialEvaluation"
"""The key of a card for the episodes that have ended in a pass of the final evaluation which has not."""
ENV_RUN_HAS_ENDED: Final = "GALA_RUN_HAS_ENDED"
"""For the results pod: `1` if the run has ended with the model on its volume, so that it need not ask the learners."""
EXIT_NO_MODEL: Final = 66
"""The exit code of such a pod if the volume does not have that model."""
FROZEN_WEIGHTS: Final = "frozenWeights"
"""The key of a model's metadata for the tensors that it leaves out."""
METADATA: Final = "__metadata__"
MAX_HEADER_BYTES: Final = 100_000_000
"""The limit of safetensors."""


def read_card_of(model: Path) -> dict[str, Any]:
    """Return the card that describes a model file; empty if it has none."""
    return safe_json.json_file(model.with_name(names.CARD_FILE)) if model.name == names.MODEL_FILE else {}


def read_header(file: IO[bytes]) -> dict[str, Any] | None:
    """Read the header of a safetensors file, which its tensors follow; None if it is no such file."""
    return safe_json.json_object(file.read(min(int.from_bytes(file.read(8), "little"), MAX_HEADER_BYTES)))


def read_metadata(model: Path) -> dict[str, str] | None:
    """Return the metadata from the header of a safetensors file; None if it is unreadable or no such file."""
    with suppress(OSError, ValueError), model.open("rb") as file:
        return None if (header := read_header(file)) is None else dict(safe_json.mapping(header, METADATA))
    return None


def find_frozen_weights(model: Path) -> str:
    """Return the path within its run of the frozen weights that a model file leaves out; else ""."""
    reference = safe_json.json_object(safe_json.text(read_metadata(model), FROZEN_WEIGHTS))
    path = frozen_files.make_path(safe_json.text(reference, SHA256))
    return path if frozen_files.is_frozen(path) else ""


def hash_model(model: Path) -> str:
    """Return a file's SHA-256 in hexadecimal. Raises: OSError."""
    with model.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def hash_learner_models(run_dir: Path, ranks: Iterable[int]) -> dict[str, str]:
    """Return the value of `SOURCES` for the final models that these ranks have in `run_dir`."""
    found = {}
    for rank in ranks:
        with suppress(OSError):
            found[str(rank)] = hash_model(_locate_final(run_dir, rank) / names.MODEL_FILE)
    return found


def migrate(card: Mapping[str, Any], run_dir: Path) -> Mapping[str, Any]:
    """Return the card of any release with `SOURCES`. All other keys that formats have added are optional.

    A card without them was made from the models in `run_dir` if it has their steps and their exact training time.
    """
    if SOURCES in card:
        return card
    folders = (_locate_final(run_dir, rank) for rank in safe_json.array(card, "averaged") if type(rank) is int)
    records = [safe_json.json_file(folder / names.MODEL_RECORD_FILE) for folder in folders]
    is_same = all(
        max((safe_json.number(record, key) or 0 for record in records), default=None) == card.get(key)
        for key in ("globalSteps", "wallSeconds")
    )
    return {**card, SOURCES: hash_learner_models(run_dir, range(names.MAX_LEARNERS if is_same else 0))}


def is_made_from(card: Mapping[str, Any], run_dir: Path, ranks: Iterable[int]) -> bool:
    """Return whether the card was made from every final model that these ranks have in `run_dir`."""
    return hash_learner_models(run_dir, ranks).items() <= safe_json.mapping(migrate(card, run_dir), SOURCES).items()


def _locate_final(run_dir: Path, rank: int) -> Path:
    return run_dir / names.learner_directory(rank) / names.FINAL_DIRECTORY


def describe_mismatch(card: Mapping[str, Any], sha256: str) -> str:
    """Return the end of a sentence about a model with this hash if the card describes another; else ""."""
    if (expected := safe_json.text(card, SHA256)) in ("", sha256):
        return ""
    return f"is damaged or has been replaced: its SHA-256 begins with {sha256[:12]}, and its card says {expected[:12]}"


def describe_damage(model: Path, card: Mapping[str, Any] | None = None) -> str:
    """Return the end of a sentence about a model file that is truncated or is not its card's; else "".

    Args:
        card: default: the one beside the file.

    Raises: OSError.
    """
    card = read_card_of(model) if card is None else card
    if (size := model.stat().st_size) < (announced := _read_announced_size(model)):
        return f"is damaged: it is truncated at {size:,} of at least {announced:,} bytes"
    return describe_mismatch(card, hash_model(model)) if SHA256 in card else ""


def _read_announced_size(model: Path) -> int:
    """Return the size that the header of a safetensors file implies; 0 if it is no such file."""
    with model.open("rb") as file:
        start = file.read(9)
        if start[8:] != b"{":
            return 0
        file.seek(0)
        length, header = int.from_bytes(start[:8], "little"), read_header(file) or {}
    offsets = (safe_json.at(entry, "data_offsets") for entry in header.values())
    ends = (safe_json.count(each[-1]) or 0 for each in offsets if isinstance(each, list) and each)
    return 8 + length + max(ends, default=0)
