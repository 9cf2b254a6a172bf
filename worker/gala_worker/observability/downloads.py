"""The files that a finished learner serves: its metrics, TensorBoard events, models and frozen weights.

`server` serves them while the worker holds, and `results.download` fetches them.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any, Final

from gala import names
from gala.formats import frozen_files, live_files

SERVED: Final = (
    names.METRICS_FILE,
    f"{names.FINAL_DIRECTORY}/{names.MODEL_RECORD_FILE}",
    f"{names.FINAL_DIRECTORY}/{names.MODEL_FILE}",
    f"{names.BEST_DIRECTORY}/{names.MODEL_RECORD_FILE}",
    f"{names.BEST_DIRECTORY}/{names.MODEL_FILE}",
)
"""The paths that are served besides event files and frozen weights, relative to the learner's folder, in download
order. Once the final model has arrived, so has everything that a run needs from the learner."""
_CHUNK_BYTES: Final = 256 << 10
"""Each transfer holds at most two chunks in memory."""


class Downloads:
    """The served files of one folder. Sizes are fixed at construction, because a slow disk may append records later."""

    def __init__(self, directory: Path) -> None:
        """Read each existing file once, for its size and checksum."""
        self._directory = directory
        served = (*SERVED, *list_event_files(directory), *frozen_files.list_paths(directory.parent))
        paths = {name: frozen_files.locate(directory, name) for name in served}
        self._entries = {name: _entry(name, path) for name, path in paths.items() if path.is_file()}

    def listing(self) -> list[dict[str, Any]]:
        """Return `path`, `bytes` and `sha256` of each file."""
        return list(self._entries.values())

    def find(self, name: str) -> tuple[Path, int] | None:
        """Return the path and the served size of `name`; None if it is not served.

        `name` is untrusted: it is only looked up, never joined to a path.
        """
        entry = self._entries.get(name)
        return None if entry is None else (frozen_files.locate(self._directory, entry["path"]), entry["bytes"])


def list_event_files(directory: Path) -> list[str]:
    """Return the paths of a learner's newest TensorBoard event files, relative to its folder, oldest first."""
    paths = (file.relative_to(directory).as_posix() for file in directory.glob(f"{names.TENSORBOARD_DIRECTORY}/*"))
    return sorted(filter(live_files.is_event_file, paths))[-live_files.MAX_EVENT_FILES :]


async def read_chunks(path: Path, num_bytes: int) -> AsyncGenerator[bytes, None]:
    """Yield the first `num_bytes` of a file in chunks, reading on another thread."""
    with path.open("rb") as file:
        while chunk := await asyncio.to_thread(file.read, min(_CHUNK_BYTES, num_bytes)):
            num_bytes -= len(chunk)
            yield chunk


def _entry(name: str, path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256")
        return {"path": name, "bytes": file.tell(), "sha256": digest.hexdigest()}
