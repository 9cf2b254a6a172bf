"""Read-only access to a run in object storage, for `gala fetch`, `logs` and `tensorboard`."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Final

from gala import names, storage
from gala.errors import GalaError, RunError, UsageError
from gala.remote.view import RunView
from gala.run_folder.rundir import RunRecord
from gala.storage.backend.uri import parse_uri
from gala.support.arguments import spell_option
from gala.support.safe_json import json_file, json_object, text

_MODEL_SUFFIX: Final = re.compile(rf"/({names.FINAL_DIRECTORY}|{names.BEST_DIRECTORY})/{re.escape(names.MODEL_FILE)}$")
_RUN_NAME: Final = re.compile(r"[a-z0-9][-a-z0-9]*")


def split_run_uri(uri: str) -> tuple[str, str]:
    """Return a run's URI and its name, given that URI or its model's. Raises: UsageError."""
    uri = _MODEL_SUFFIX.sub("", str(parse_uri(uri)))
    name = parse_uri(uri).path.rpartition("/")[2]
    if not _RUN_NAME.fullmatch(name):
        raise UsageError(
            f"{uri} is not the URI of a run; give <spec.storage.uri>/<name>, such as s3://bucket/runs/pong"
        )
    return uri, name


def check_not_source(uri: str, folder: Path) -> None:
    """Refuse to fetch a file:// run into its own storage. Raises: UsageError."""
    if uri.startswith("file://") and Path("/", parse_uri(uri).path).resolve() == folder.resolve():
        raise UsageError(f"{folder} is the run's storage itself; choose another {spell_option('output')}")


def read_record(uri: str) -> RunRecord:
    """Return the run.json of the run at `uri`. Raises: GalaError."""
    content = storage.open_store(uri).read(names.RUN_FILE)
    if content is None:
        raise UsageError(f"there is no run at {uri}: it has no {names.RUN_FILE}; give <spec.storage.uri>/<name>")
    try:
        return RunRecord.from_json(content.decode())
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise RunError(f"{uri}/{names.RUN_FILE} is damaged ({error})") from error


def check_identity(run: RunView) -> None:
    """Check that the run's folder in the storage was last written by this GalaRun, and not by another of its name.

    Raises: GalaError.
    """
    content = storage.open_store(run.storage_uri).read(names.PLAN_FILE)
    if content is None:
        raise UsageError(f"nothing of {run.name} is at {run.storage_uri}, as this machine sees it")
    if text(json_object(content), "runUid") != run.identity:
        raise UsageError(
            f"{run.storage_uri} was last written by another run; to fetch that one: gala fetch {run.storage_uri}"
        )


def find_local_uid(uri: str, uid: str, folder: Path) -> str:
    """Return the uid under which `folder` holds the stored run, which gets a new one with every GalaRun; else `uid`."""
    local = text(json_file(folder / names.RUN_FILE), "uid")
    if uri and local not in ("", uid):
        with contextlib.suppress(GalaError):  # without the storage, the folder counts as another run's
            claim = storage.read_claim(storage.open_store(uri))
            if claim is not None and {local, uid} <= set(claim.uids):
                return local
    return uid


def explain_failure(run: RunView, error: GalaError) -> GalaError:
    """Return `error` with the place from which the pods take the storage's settings, since this machine needs them."""
    secret = text(run.spec, "storage", "secretName") or text(run.status, "storage", "secretName")
    if not secret or not isinstance(error, storage.StorageError | storage.StorageRefusedError):
        return error
    return type(error)(f"{error}; the pods take the endpoint and the credentials from Secret {secret}")


def download_files(run: RunView, folder: Path, paths: re.Pattern[str]) -> list[str]:
    """Download the run's stored files whose paths match into `folder`, and return those paths.

    A file that the folder already has at its stored size is skipped.

    Raises: GalaError, OSError.
    """
    try:
        check_identity(run)
        listed = storage.RunFiles(storage.open_store(run.storage_uri))
        sizes = {path: file.size for path, file in listed.files.items() if paths.fullmatch(path)}
        current = {path for path in sizes if (folder / path).exists() and (folder / path).stat().st_size == sizes[path]}
        return [path for path in sizes if path in current or listed.download(path, folder / path)]
    except GalaError as error:
        raise explain_failure(run, error) from error
