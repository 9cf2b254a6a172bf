"""The files that a finished learner serves: its metrics, TensorBoard events, models and frozen weights.

`server` serves them while the worker holds, and `results.download` fetches them.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncGenerator, Iterable
from pathlib import Path
from typing import Any, BinaryIO, Final

from aiohttp import web

from gala import names
from gala.formats import frozen_files, live_files
from gala_worker.system.network.access import Access
from gala_worker.system.network.http_server import WorkerServer

SERVED: Final = (
    names.METRICS_FILE,
    f"{names.FINAL_DIRECTORY}/{names.MODEL_RECORD_FILE}",
    f"{names.FINAL_DIRECTORY}/{names.MODEL_FILE}",
    f"{names.BEST_DIRECTORY}/{names.MODEL_RECORD_FILE}",
    f"{names.BEST_DIRECTORY}/{names.MODEL_FILE}",
)
"""The paths that are served besides event files and frozen weights, relative to the learner's folder, in download
order. Once the final model has arrived, so has everything that a run needs from the learner."""
OCTETS: Final = "application/octet-stream"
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


class FilesServer(WorkerServer):
    """Serves one learner's folder on `host:port`, once it has `downloads`."""

    def __init__(self, address: str, downloads: Downloads | None, access: Access) -> None:
        super().__init__(address, access)
        self._downloads = downloads

    def routes(self) -> Iterable[web.RouteDef]:
        """Return all routes except /healthz, which the base class serves."""
        return web.get("/files", self._get_files), web.get("/files/{path:.+}", self._get_file, allow_head=False)

    async def _get_files(self, request: web.Request) -> web.Response:
        return web.json_response(self._require_downloads().listing())

    async def _get_file(self, request: web.Request) -> web.StreamResponse:
        if (found := self._require_downloads().find(request.match_info["path"])) is None:
            raise web.HTTPNotFound(text="no such file is served\n")
        path, size = found
        with path.open("rb") as file:
            return await self.stream(request, read_chunks(file, size), num_bytes=size, content_type=OCTETS)

    def _require_downloads(self) -> Downloads:
        assert self._downloads is not None
        return self._downloads


def list_event_files(directory: Path) -> list[str]:
    """Return the paths of a learner's newest TensorBoard event files, relative to its folder, oldest first."""
    paths = (file.relative_to(directory).as_posix() for file in directory.glob(f"{names.TENSORBOARD_DIRECTORY}/*"))
    return sorted(filter(live_files.is_event_file, paths))[-live_files.MAX_EVENT_FILES :]


async def read_chunks(file: BinaryIO, num_bytes: int) -> AsyncGenerator[bytes]:
    """Yield the next `num_bytes` of a file in chunks, reading on another thread."""
    while chunk := await asyncio.to_thread(file.read, min(_CHUNK_BYTES, num_bytes)):
        num_bytes -= len(chunk)
        yield chunk


def _entry(name: str, path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256")
        return {"path": name, "bytes": file.tell(), "sha256": digest.hexdigest()}
