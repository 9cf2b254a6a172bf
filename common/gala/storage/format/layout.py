"""The kinds of files in a stored run, by their paths. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from gala import names
from gala.formats import diagnostics, frozen_files
from gala.support.paths import stays_inside

CHECKPOINT_FILES: Final = (names.CHECKPOINT_TENSORS_FILE, names.CHECKPOINT_RECORD_FILE)
"""In the order of their upload. A stored checkpoint is complete if it has both."""
SPARE_SUFFIX: Final = ".replaced"
"""Suffix of the spare copy that exists while a checkpoint of the same step is replaced on a disk, or in a run of claim
format 1. Learners load it too."""
RECORD_FILES: Final = (names.SPEC_FILE, names.PLAN_FILE, names.CONVENTIONS_FILE, names.RUN_FILE)
"""The top-level files with which either launcher resumes a run."""
FINAL_MODEL: Final = f"{names.FINAL_DIRECTORY}/{names.MODEL_FILE}"

_RECORDS: Final = {
    names.CHECKPOINT_TENSORS_FILE: names.CHECKPOINT_RECORD_FILE,
    names.MODEL_FILE: names.MODEL_RECORD_FILE,
}
_CHECKPOINT: Final = re.compile(rf"((?:.*/)?{names.CHECKPOINTS_DIRECTORY}/step-\d{{12,}}(?:\.replaced)?)/[^/]+")


def is_run_file(path: str) -> bool:
    """Return whether a path is copied to and from the storage. Hidden files are temporary, or the lease's."""
    is_visible = all(part and part[0] != "." for part in path.split("/"))
    return is_visible and path.isprintable() and path != names.LOCK_FILE and stays_inside(path)


def is_log(path: str) -> bool:
    return f"/{path}".endswith((f"/{names.LOG_FILE}", ".log"))


def is_growing(path: str) -> bool:
    """Return whether a file is only ever appended to."""
    return is_log(path) or path.endswith(".jsonl") or ".tfevents." in path


def is_public(path: str) -> bool:
    """Return whether a file is stored at its own path, where users' programs read it."""
    is_result = path.rpartition("/")[0] in (names.FINAL_DIRECTORY, names.BEST_DIRECTORY) and not is_growing(path)
    return is_result or path in (*RECORD_FILES, names.REPORT_FILE)


def is_diagnostic(path: str) -> bool:
    return f"/{diagnostics.DIRECTORY}/" in path


def record_of(path: str) -> str | None:
    """Return the JSON file that describes a learner's tensors, and is stored together with them."""
    folder, _, name = path.rpartition("/")
    return f"{folder}/{_RECORDS[name]}" if name in _RECORDS and not is_public(path) else None


def folder_of(member: str) -> str:
    """Return the folder outside which a member writes only public files and those named by hash; "" for none."""
    return member if member.startswith("learner-") else ""


def is_bundle(path: str) -> bool:
    """Return whether a file is a code bundle, whose name is the hash of its content."""
    return path.startswith(f"{names.CODE_DIRECTORY}/")


def is_named_by_hash(path: str) -> bool:
    """Return whether every writer would store the same bytes under this name."""
    return is_bundle(path) or frozen_files.is_frozen(path)


def has_results(paths: Iterable[str]) -> bool:
    """Return whether a run has stored more than a run that failed at its start."""
    return any(
        is_run_file(path)
        and not (
            is_log(path) or is_named_by_hash(path) or path in RECORD_FILES or path.endswith(names.CONVENTIONS_FILE)
        )
        for path in paths
    )


def checkpoint_of(path: str) -> str | None:
    """Return the checkpoint folder that a file is in, if any."""
    match = _CHECKPOINT.fullmatch(path)
    return match[1] if match else None


def files_of(checkpoint: str) -> list[str]:
    return [f"{checkpoint}/{name}" for name in CHECKPOINT_FILES]


def checkpoint_steps(checkpoint: str) -> int:
    return int(checkpoint.removesuffix(SPARE_SUFFIX).rpartition("-")[2])


def group_checkpoints(paths: Iterable[str]) -> dict[str, list[str]]:
    """Return the complete checkpoints among `paths`, newest first, for each `checkpoints` folder."""
    files = set(paths)
    found = {checkpoint for path in files if (checkpoint := checkpoint_of(path))}
    groups: dict[str, list[str]] = {}
    for checkpoint in sorted(found, key=lambda each: (-checkpoint_steps(each), each)):
        if all(f"{checkpoint}/{name}" in files for name in CHECKPOINT_FILES):
            groups.setdefault(checkpoint.rpartition("/")[0], []).append(checkpoint)
    return groups
