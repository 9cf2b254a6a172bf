"""`spec.policy.pretrained` as a storage URI."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from gala import storage
from gala.errors import CheckpointError, UsageError

FIELD = "spec.policy.pretrained"


@contextlib.contextmanager
def open_locally(source: str) -> Iterator[str]:
    """Yield the path of the model at `source`. A URI is downloaded into a folder that lasts as long as the context.

    Raises:
        UsageError: the storage refuses, or has no intact model there.
        StorageError: the storage does not answer.
    """
    if not storage.is_uri(source):
        yield source
        return
    with tempfile.TemporaryDirectory(prefix="gala-pretrained-") as folder:
        try:
            path = storage.download_model(source, Path(folder))
        except (UsageError, CheckpointError) as error:
            raise UsageError(f"{FIELD}: {error}") from error
        except storage.StorageError as error:
            raise storage.StorageError(f"{FIELD}: {error}") from error
        try:
            yield str(path)
        except UsageError as error:  # the user knows the model by its URI
            raise UsageError(str(error).replace(str(path), source)) from error
