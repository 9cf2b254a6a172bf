"""Copies from the storage for readers. Checkpoints and models are verified, and damage is reported by its URI."""

from __future__ import annotations

import contextlib
import logging
import re
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, Literal

from gala import names
from gala.errors import CheckpointError
from gala.formats import model_card, replay_files
from gala.storage.backend.errors import StorageError, StorageRefusedError
from gala.storage.backend.store import open_store
from gala.storage.format import layout
from gala.storage.format.listing import MAX_LISTINGS, RunFiles
from gala.support import safe_json

log = logging.getLogger(__name__)

MODEL_IN_RUN: Final = re.compile(
    rf"(\w+://.+?)/((?:learner-\d+/)?(?:{names.FINAL_DIRECTORY}|{names.BEST_DIRECTORY}))(/{re.escape(names.MODEL_FILE)})?"
)
"""The URI of a model or its folder. The groups are the run's URI and that folder's path."""

Report = Callable[[str], object]


def download_run(
    uri: str,
    folder: Path,
    *,
    checkpoints: Literal["none", "newest", "all"] = "none",
    include: Callable[[str], bool] | None = None,
    report: Report = log.warning,
) -> list[str]:
    """Copy a stored run, which may be training, into `folder`. Return the relative paths that it has there now.

    Metrics, events and logs that an earlier call has downloaded are skipped unless they have grown.

    Args:
        checkpoints: which intact checkpoints of each learner to copy.
        include: selects files by their relative paths; by default all but the replay buffers, which can be huge.
        report: receives a warning for each damaged checkpoint or model that is left out.

    Raises:
        CheckpointError: the run has finished, and its final model is damaged.
        StorageError; StorageRefusedError, also if there is no run at `uri`; OSError.
    """
    store = open_store(uri)
    # Read first: while a run is unfinished, its model and its card are replaced one after the other.
    is_finished = safe_json.text(safe_json.json_object(store.read(names.RUN_FILE) or b""), "state") == "finished"
    stored = RunFiles(store)
    if not any(path in layout.RECORD_FILES or path.startswith("learner-") for path in stored.files):
        runs = sorted({path.rpartition("/")[0] for path in stored.files if path.endswith(f"/{names.PLAN_FILE}")})
        hint = f"did you mean {store.uri}/{runs[0]}?" if runs else "a run is at <spec.storage.uri>/<name>"
        raise StorageRefusedError(f"there is no run at {store.uri}; {hint}")
    paths = [path for path in stored.files if (include(path) if include else not replay_files.is_part(path))]
    copied = []
    if checkpoints != "none":
        for parent in layout.group_checkpoints(paths):
            copied += _download_newest(stored, parent, folder, 1 if checkpoints == "newest" else None, report)
    for path in sort_plain_files(paths):
        target = folder / path
        is_final = layout.is_growing(path) or layout.is_named_by_hash(path) or replay_files.is_part(path)
        is_current = is_final and target.is_file() and target.stat().st_size == stored.files[path].size
        if is_current or stored.download(path, target):
            copied.append(path)
    for path in [path for path in copied if path.endswith(f"/{names.MODEL_FILE}")]:
        if damage := model_card.describe_damage(folder / path):
            if is_finished and path == layout.FINAL_MODEL:
                raise CheckpointError(
                    f"{store.uri}/{path} {damage}; restore it, or resume the run with a higher spec.totalSteps"
                )
            report(f"warning: {store.uri}/{path} {damage}; it is left out")
            parent = path.rpartition("/")[0]
            shutil.rmtree(folder / parent)
            copied = [each for each in copied if not each.startswith(f"{parent}/")]
    return copied


def download_model(uri: str, folder: Path) -> Path:
    """Copy one model file into `folder`, with the frozen weights that it leaves out, and return its path.

    Args:
        uri: a model file, a folder that has one, or a run, for its final model.

    Raises:
        CheckpointError: the model is truncated, or is not the one that its card describes.
        StorageError; StorageRefusedError, also if there is no model at `uri`; OSError.
    """
    uri = open_store(uri).uri
    target = folder / names.MODEL_FILE
    models = [f"{uri}/{layout.FINAL_MODEL}", f"{uri}/{names.MODEL_FILE}"]
    for model in [uri] if uri.endswith(".safetensors") else models:
        if _download_model_file(model, target):
            card = None
            if model.endswith(f"/{names.MODEL_FILE}"):
                with contextlib.suppress(StorageRefusedError):  # the credentials may be for the model alone
                    card = open_store(model.removesuffix(names.MODEL_FILE)).read(names.CARD_FILE)
            if damage := model_card.describe_damage(target, safe_json.json_object(card or b"") or {}):
                raise CheckpointError(f"{model} {damage}; restore it, or use another model")
            if (in_run := MODEL_IN_RUN.fullmatch(model)) and (path := model_card.find_frozen_weights(target)):
                with contextlib.suppress(StorageRefusedError):
                    open_store(in_run[1]).download(path, folder / path)
            return target
    raise StorageRefusedError(
        f"there is no model at {uri}; give a model file, or a finished run, which has {layout.FINAL_MODEL}"
    )


def _download_model_file(uri: str, target: Path) -> bool:
    if (in_run := MODEL_IN_RUN.fullmatch(uri)) and in_run[2].startswith("learner-"):
        return RunFiles(open_store(in_run[1]), in_run[2]).download(f"{in_run[2]}/{names.MODEL_FILE}", target)
    return open_store(uri).download("", target)


def sort_plain_files(paths: Iterable[str]) -> list[str]:
    """Return the files outside checkpoints. run.json is last, so that an interrupted copy is not taken for a run."""
    return sorted((path for path in paths if not layout.checkpoint_of(path)), key=lambda path: path == names.RUN_FILE)


def _download_newest(stored: RunFiles, parent: str, folder: Path, count: int | None, report: Report) -> list[str]:
    """Copy the newest `count` intact checkpoints in the folder `parent`, and return their files."""
    for _ in range(MAX_LISTINGS):
        copied: list[str] = []
        has_vanished = False
        for checkpoint in layout.group_checkpoints(stored.files).get(parent, []):
            if len(copied) == count:
                break
            try:
                is_copied = download_checkpoint(stored, checkpoint, folder / checkpoint)
            except CheckpointError as error:
                report(f"warning: {error}; it is left out")
            else:
                copied += [checkpoint] if is_copied else []
                has_vanished |= not is_copied
        if copied or not has_vanished:
            return [path for checkpoint in copied for path in layout.files_of(checkpoint)]
        stored = RunFiles(stored.store, parent)
    raise StorageError(
        f"{stored.store.uri}/{parent}: checkpoints are replaced faster than they can be downloaded; try again"
    )


def download_part(stored: RunFiles, path: str, target: Path) -> bool:
    """Copy a part of a replay buffer, unless `target` is whole already. Return whether it has been copied.

    Raises: StorageError, StorageRefusedError, OSError.
    """
    with contextlib.suppress(FileNotFoundError):
        if target.stat().st_size >= stored.files[path].size:
            return False
    return stored.download(path, target)


def download_checkpoint(stored: RunFiles, checkpoint: str, target: Path) -> bool:
    """Replace the folder `target` with a checkpoint, whole or not at all. Return False if it has been deleted.

    Raises: CheckpointError if it is damaged; StorageError, StorageRefusedError, OSError.
    """
    partial = target.with_name(f".download-{target.name}")
    try:
        if not all(stored.download(f"{checkpoint}/{name}", partial / name) for name in layout.CHECKPOINT_FILES):
            return False
        record = safe_json.json_object((partial / names.CHECKPOINT_RECORD_FILE).read_bytes())
        expected = safe_json.text(record, "tensors", "sha256")
        if record is None or expected not in ("", model_card.hash_model(partial / names.CHECKPOINT_TENSORS_FILE)):
            raise CheckpointError(f"{stored.store.uri}/{checkpoint} is damaged: it does not match its checksum")
        shutil.rmtree(target, ignore_errors=True)
        partial.rename(target)
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    return True
