"""Temporary copies of a stored run, with only the files that one command reads."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from gala import names
from gala.errors import RunError, describe_io_error
from gala.formats import frozen_files
from gala.pickled import code_file
from gala.storage.backend.errors import StorageRefusedError
from gala.storage.backend.store import open_store
from gala.storage.format import layout
from gala.storage.reader.download import MODEL_IN_RUN, download_model, download_run
from gala.support.safe_json import json_file


@contextlib.contextmanager
def copy_for_report(uri: str) -> Iterator[Path]:
    """Yield a run folder without models and checkpoints. Raises: GalaError."""

    def is_needed(path: str) -> bool:
        is_model = path.endswith(".safetensors") and not layout.is_diagnostic(path)
        return not (is_model or layout.is_bundle(path) or f"/{names.TENSORBOARD_DIRECTORY}/" in path)

    with _create_folder(uri) as folder:
        with _translate_disk_errors():
            download_run(uri, folder, include=is_needed)
        yield folder


@contextlib.contextmanager
def copy_for_evaluation(uri: str, *, best: bool = False) -> Iterator[Path]:
    """Yield a run folder with the run's code, and its best model or else its newest parameters. Raises: GalaError."""
    final = layout.FINAL_MODEL

    def is_needed(path: str) -> bool:
        if path.endswith(names.MODEL_FILE):
            return path == final or (best and path.split("/")[-2:-1] == [names.BEST_DIRECTORY])
        # The metrics tell whether the environment's episodes ever end.
        return path.endswith((".json", names.SPEC_FILE, names.METRICS_FILE)) or _is_code(path)

    with _create_folder(uri) as folder:
        with _translate_disk_errors():
            copied = download_run(uri, folder, include=is_needed)
            if not best and (final not in copied or json_file(folder / names.RUN_FILE).get("state") != "finished"):
                copied += download_run(
                    uri, folder, checkpoints="newest", include=lambda path: bool(layout.checkpoint_of(path))
                )
        if best and not any(path.endswith(f"{names.BEST_DIRECTORY}/{names.MODEL_FILE}") for path in copied):
            raise StorageRefusedError(f"{uri} has no best model: no periodic evaluation has been stored")
        if names.PLAN_FILE not in copied or not any(path.endswith(".safetensors") for path in copied):
            raise RunError(f"{uri} has nothing to evaluate yet: no final model and no intact checkpoint is stored")
        if any(map(layout.checkpoint_of, copied)) or best:
            with _translate_disk_errors():
                download_run(uri, folder, include=frozen_files.is_frozen)
        yield folder


@contextlib.contextmanager
def copy_for_loading(uri: str, *, best: bool = False) -> Iterator[Path]:
    """Yield a run folder or, if `uri` names one model, that file with its run's code. Raises: GalaError."""
    store = open_store(uri)
    in_run = MODEL_IN_RUN.fullmatch(store.uri)
    is_file = store.uri.endswith(".safetensors")
    if not is_file and (in_run is None or store.stat(names.PLAN_FILE)):  # a run may be called "best"
        with copy_for_evaluation(uri, best=best) as folder:
            yield folder
        return
    if best:
        raise StorageRefusedError(f"gala.load: best=True needs a run, but {store.uri} is one model")
    with _create_folder(uri) as folder:
        with _translate_disk_errors():
            model = download_model(uri, folder)
            if in_run is not None and open_store(in_run[1]).stat(names.PLAN_FILE):
                download_run(in_run[1], folder, include=_is_code)
        yield model


def _is_code(path: str) -> bool:
    return layout.is_bundle(path) or path == code_file.FILE


@contextlib.contextmanager
def _create_folder(uri: str) -> Iterator[Path]:
    """Yield a temporary path that ends with the run's name, which messages and reports take from the folder."""
    name = open_store(uri).uri.rpartition("/")[2]
    with _translate_disk_errors():
        parent = tempfile.TemporaryDirectory(prefix="gala-stored-")
    with parent:
        yield Path(parent.name, name)


@contextlib.contextmanager
def _translate_disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise RunError(f"{describe_io_error('the download', error)}; TMPDIR chooses its folder") from error
