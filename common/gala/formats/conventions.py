"""Conventions: the version of the rules by which an environment's spaces become a network and its actions.

1   Only single uint8 images get convolutions, every finite action bound scales the actions, and masks are ignored.
2   Image stacks and float images get convolutions, huge action bounds count as no limit, masks apply, and a mask entry
    or text is left out of the observations.
3   As 2, but the environment's `NormalizeObservation` is bypassed, and the policy always normalises vectors.
4   As 2, but wide action ranges are scaled too.
5   Both 3 and 4.

A launcher gives 2 to a new run. Its learners take 3 to 5 if they find that wrapper or such a range.

A run keeps the conventions that it started with. They are stored in conventions.json next to plan.json; a run without
that file has conventions 1. A run that starts from a pretrained model takes that model's conventions instead, which
each learner records in a file of the same name in its own folder, as it does 3 to 5 and that model's order of keys.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from gala import names
from gala.errors import UsageError
from gala.support import atomic, safe_json

ORIGINAL: Final = 1
CURRENT: Final = 2
"""The conventions that a launcher gives to a new run."""
UNWRAPPED: Final = 3
WIDE: Final = 4
LATEST: Final = 5
FORMAT: Final = 1
"""Format version of conventions.json."""
ORDERED_FORMAT: Final = 2
"""For a learner's record with a `KeyOrder`, which an older reader must not ignore."""

KeyOrder = tuple[tuple[str, ...], tuple[str, ...]]
"""The entries of the observations and of the actions in the policy's order. Without any, the environment's applies."""
OWN_ORDER: Final[KeyOrder] = ((), ())


def is_original(conventions: int) -> bool:
    """Return whether the rules for images, masks and action bounds are those of `ORIGINAL`."""
    return conventions == ORIGINAL


def unwraps(conventions: int) -> bool:
    """Return whether `NormalizeObservation` is bypassed."""
    return conventions in (UNWRAPPED, LATEST)


def widens(conventions: int) -> bool:
    """Return whether wide action ranges are scaled, as under `WIDE`."""
    return conventions >= WIDE


def widen(conventions: int) -> int:
    """Return the conventions that differ from these only in that they scale wide action ranges."""
    return LATEST if unwraps(conventions) else WIDE


def to_json(conventions: int = CURRENT, *, uid: str | None = None, order: KeyOrder = OWN_ORDER) -> str:
    """Return the text of conventions.json. A learner's record has the run's `uid`, since runs may share a volume."""
    document: dict[str, Any] = {"format": FORMAT, "conventions": conventions} | ({} if uid is None else {"uid": uid})
    if any(order):
        document |= {"format": ORDERED_FORMAT, "observations": order[0], "actions": order[1]}
    return json.dumps(document) + "\n"


def mark_new_run(run_dir: Path) -> None:
    """Give a new run the current conventions. Never call it for a run that resumes. Raises: OSError."""
    write(run_dir, CURRENT)


def write(folder: Path, conventions: int, *, uid: str | None = None, order: KeyOrder = OWN_ORDER) -> None:
    """Write a folder's conventions.json atomically, creating the folder. Raises: OSError."""
    atomic.make_folder(folder)
    atomic.replace(folder / names.CONVENTIONS_FILE, to_json(conventions, uid=uid, order=order).encode())


def read(folder: Path) -> int:
    """Return the conventions with which the launcher started the run whose plan.json is in `folder`.

    Raises: UsageError if the file is unreadable, damaged, or from a newer version of GALA.
    """
    return int(_read_file(folder / names.CONVENTIONS_FILE).get("conventions", ORIGINAL))


def read_inherited(run_dir: Path, uid: str) -> int | None:
    """Return the conventions that the run's learners took from its pretrained model; None if none has recorded them.

    Raises: UsageError, see `read`.
    """
    records = _read_learners(run_dir)
    return min((int(record["conventions"]) for record in records if record.get("uid") == uid), default=None)


def read_taken(run_dir: Path) -> int:
    """Return the latest conventions that a learner has recorded, under any uid: a resumed run may get a new one.

    Raises: UsageError, see `read`.
    """
    return max((int(record.get("conventions", ORIGINAL)) for record in _read_learners(run_dir)), default=ORIGINAL)


def read_order(run_dir: Path) -> KeyOrder:
    """Likewise return the order of keys that the learners took from the run's pretrained model."""
    record = next((each for each in _read_learners(run_dir) if each.get("format") == ORDERED_FORMAT), {})
    observations, actions = (tuple(map(str, safe_json.array(record, key))) for key in ("observations", "actions"))
    return observations, actions


def _read_learners(run_dir: Path) -> list[dict[str, Any]]:
    return [_read_file(path) for path in sorted(run_dir.glob(f"learner-*/{names.CONVENTIONS_FILE}"))]


def _read_file(path: Path) -> dict[str, Any]:
    """Return the checked content of a conventions.json, or an empty dict if there is no such file."""
    try:
        document = safe_json.json_object(path.read_bytes()) or {}
    except FileNotFoundError, NotADirectoryError:
        return {}
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from error
    version, conventions = (safe_json.count(document, key) for key in ("format", "conventions"))
    if not version or (version <= ORDERED_FORMAT and not conventions):
        raise UsageError(f"{path} is damaged; restore it: a run that this GALA started has {to_json().strip()}")
    if version > ORDERED_FORMAT or (conventions or 0) > LATEST:
        raise UsageError(
            f"{path} has format {version} and conventions {conventions}; this GALA reads formats up to"
            f" {ORDERED_FORMAT} and conventions {ORIGINAL} to {LATEST}; upgrade GALA"
        )
    return document
