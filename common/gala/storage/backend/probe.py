"""The check, at a writer's start, that the storage permits and implements every request that a run makes.

It costs about ten small requests, on a file of the process's own, and a second before that file may be rewritten
(`pacing`). The file is hidden, so it is no part of the run.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Callable
from typing import Final

from gala.storage.backend.conditional import ConditionalStore
from gala.storage.backend.errors import DeleteDeniedError, RequestRefusedError, StorageError, StorageRefusedError
from gala.storage.backend.store import Store

PROBES: Final = ".gala/probes"
_CONTENT: Final = b"probe\n"


def probe(store: Store, member: str, report: Callable[[str], object]) -> ConditionalStore:
    """Try to list, write, read, write conditionally, replace and delete. Deleting and `If-Match` are optional.

    Args:
        store: the run's own location.
        member: the process's name among those of the writer, such as `learner-3`.
        report: receives a warning for each optional request that fails.

    Returns: the same location, set up for this server's conditional writes.

    Raises:
        StorageRefusedError: the message names what is missing.
        StorageError: an outage.
    """
    store.list(PROBES)
    path = f"{PROBES}/{member}-{uuid.uuid4().hex}"
    may_delete = _delete(store, path)  # permissions are checked even if there is no such file
    if not may_delete:
        path = f"{PROBES}/{member}"  # it stays, so every start uses the same one
    store.write(path, _CONTENT)
    try:
        if store.read(path) != _CONTENT:
            raise StorageError(f"{store.uri} does not return a file that was just written")
        _check_conditional_write(store, path)
        conditional = _check_replacing(store, path)
    except StorageError, StorageRefusedError:
        with contextlib.suppress(StorageError):
            store.delete(path)
        raise
    if not (may_delete and _delete(store, path)):
        report(
            f"warning: files in {store.uri} cannot be deleted, so every checkpoint stays there whatever "
            "checkpoint.keep says; grant the permission to delete"
        )
    if not conditional.has_conditions:
        report(
            f"warning: the server of {store.uri} does not support If-Match, so a writer that has lost the run could "
            "still overwrite its final model; upgrade the server"
        )
    return conditional


def _check_conditional_write(store: Store, existing: str) -> None:
    try:
        if not store.create(existing, _CONTENT):
            return
        how = "ignores"
    except RequestRefusedError:  # the same write has just succeeded without the condition
        how = "refuses"
    raise StorageRefusedError(
        f"{store.uri}: the server lacks conditional writes (it {how} If-None-Match), which keep two writers of a run "
        "apart; upgrade it, or use another storage"
    )


def _check_replacing(store: Store, existing: str) -> ConditionalStore:
    conditional = ConditionalStore(store.location)
    if store.location.scheme == "s3":  # the other providers all obey If-Match
        conditional.try_conditions(existing, _CONTENT)
        if conditional.has_conditions:
            return conditional
    try:
        store.replace(existing, _CONTENT)
    except RequestRefusedError as error:
        raise StorageRefusedError(f"{error}; on GCS, replacing a file needs the permission to delete") from None
    return conditional


def _delete(store: Store, path: str) -> bool:
    """Delete a file, and return whether that is permitted."""
    try:
        store.delete(path)
    except DeleteDeniedError:
        return False
    return True
