"""The dashboard's HTTP server. It listens on loopback and answers only GET, with its token.

Its routes are private to its page:

    /, /static/NAME                            the page
    /api/sources                               the sources, and the reason why there is no cluster
    /api/runs?source=S                         these five answer {value, error}; see `Reading`
    /api/run?source=S&run=ID
    /api/history?source=S&run=ID&metric=M&axis=A
    /api/compare?runs=S:ID@UID&runs=S:ID@UID&metric=M&axis=A
    /api/log?source=S&run=ID&rank=N
    /result?source=S&run=ID&name=NAME&theme=T  the report or a video

It is built on the standard library, because the command line does not depend on aiohttp.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import json
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl

from gala import names
from gala.dashboard.history import Compared, Comparison, build_comparison
from gala.dashboard.model import RESULT_TYPES, RunSource, list_results
from gala.dashboard.refresher import Refresher
from gala.errors import GalaError, NotFoundError, UnreachableError, UsageError
from gala.processes.ports import LOOPBACK
from gala.report import metrics
from gala.support.page_token import REFUSAL, PageToken

DEFAULT_PORTS: Final = range(7080, 7180)
STATIC: Final = Path(__file__).with_name("static")
_STATIC_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_LOCAL_HOST: Final = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d{1,5})?", re.ASCII | re.IGNORECASE)
"""Any other Host may be a web site's name that resolves to loopback. Any port is accepted, for SSH tunnels."""
_RANGE: Final = re.compile(r"bytes=(\d{1,15})-(\d{0,15})", re.ASCII)
_PAGE_POLICY: Final = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
_RESULT_POLICY: Final = "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'self'"
"""A report may come from a storage that others write to. It runs no script, and does not get the page's origin."""
_ESCAPES: Final = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\))")
"""The colours and other commands to a terminal in a log."""
_CHUNK_BYTES: Final = 1 << 20


class DashboardServer(ThreadingHTTPServer):
    """Serves the page for `sources`, by their names in its URLs."""

    allow_reuse_address = sys.platform != "win32"  # there it would share a port that is in use
    request_queue_size = 64

    def __init__(self, sources: Mapping[str, RunSource], port: int, note: str = "") -> None:
        self.sources = sources
        self.note = note
        """The reason why there is no cluster among the sources."""
        self.refresher = Refresher()
        self.token = PageToken()
        self.static_files = {
            f"/static/{file.relative_to(STATIC).as_posix()}": file
            for file in STATIC.rglob("*")
            if file.suffix in _STATIC_TYPES
        } | {"/": STATIC / "index.html"}
        super().__init__((LOOPBACK, port), _Handler)

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.server_address[1]}/"


def listen(sources: Mapping[str, RunSource], port: int | None, note: str = "") -> DashboardServer:
    """Open `port`, or else the first free one of `DEFAULT_PORTS`. Raises: UsageError."""
    for candidate in DEFAULT_PORTS if port is None else [port]:
        try:
            return DashboardServer(sources, candidate, note)
        except OSError as error:
            if port is not None or error.errno != errno.EADDRINUSE:
                raise UsageError(
                    f"cannot listen on port {candidate}: {error.strerror}; choose another --port"
                ) from error
    raise UsageError(f"ports {DEFAULT_PORTS[0]} to {DEFAULT_PORTS[-1]} are in use; choose another --port")


class _Handler(BaseHTTPRequestHandler):
    server: DashboardServer
    timeout = 60
    _cookie: str | None = None

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # the user has left the page
            super().handle()

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing: the page makes several requests a second."""

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        if not _LOCAL_HOST.fullmatch(self.headers.get("Host", "")):
            self._send_text(HTTPStatus.FORBIDDEN, f"the dashboard answers only at {self.server.url}")
        elif not self._admit(query):
            self._send_text(HTTPStatus.UNAUTHORIZED, REFUSAL)
        elif file := self.server.static_files.get(path):
            self._send_file(file, f"{_STATIC_TYPES[file.suffix]}; charset=utf-8", _PAGE_POLICY)
        elif self.headers.get("Sec-Fetch-Site", "none") not in ("same-origin", "none"):
            self._send_text(HTTPStatus.FORBIDDEN, "other sites may not read the dashboard")
        elif path == "/api/sources":
            sources = [{"id": key, "title": it.title, "place": it.place} for key, it in self.server.sources.items()]
            self._send_json({"value": {"sources": sources, "note": self.server.note}})
        else:
            try:
                self._answer(path, query)
            except GalaError as error:
                self._send_text(HTTPStatus.NOT_FOUND, str(error))

    def _admit(self, query: str) -> bool:
        self._cookie = self.server.token.admit(query, self.headers["Host"], self.headers.get("Cookie", ""))
        return self._cookie is not None

    def _answer(self, path: str, encoded: str) -> None:
        pairs = parse_qsl(encoded)
        query = dict(pairs)
        metric, x = (
            query.get("metric", metrics.RETURN),
            metrics.SECONDS if query.get("axis") == "time" else metrics.STEPS,
        )
        if path == "/api/compare":
            keys = [value for name, value in dict.fromkeys(pairs) if name == "runs"]
            named = {key.partition(":")[0] for key in keys}
            sources = {name: source for name, source in self.server.sources.items() if name in named}
            seconds = max((source.refresh_seconds for source in sources.values()), default=0.0)
            self._send_reading(lambda: _compare(sources, keys, metric, x), seconds)
            return
        source, run, rank = self._find_source(query.get("source", "")), query.get("run", ""), query.get("rank", "")
        if path == "/result":
            folder, name = source.find_folder(run), query.get("name", "")
            if name not in list_results(folder):
                raise NotFoundError(f"{run} has no report or video of this name")
            content_type = RESULT_TYPES[Path(name).suffix.lower()]
            if name == names.REPORT_FILE and (theme := query.get("theme")) in ("light", "dark"):
                self._send_body(HTTPStatus.OK, _read_report(folder / name, theme), content_type, _RESULT_POLICY)
            else:
                self._send_file(folder / name, content_type, _RESULT_POLICY)
            return
        reads: dict[str, Callable[[], object]] = {
            "/api/runs": source.list_runs,
            "/api/run": lambda: source.read_run(run),
            "/api/history": lambda: source.read_history(run, metric, x),
        }
        if re.fullmatch(r"[0-9]{1,4}", rank) and int(rank) < names.MAX_LEARNERS:
            reads["/api/log"] = lambda: [_ESCAPES.sub("", line) for line in source.read_log(run, int(rank))]
        if path not in reads:
            raise NotFoundError("there is no such page")
        self._send_reading(reads[path], source.refresh_seconds)

    def _find_source(self, name: str) -> RunSource:
        if name not in self.server.sources:
            raise NotFoundError("there is no such page or source")
        return self.server.sources[name]

    def _send_reading(self, read: Callable[[], object], seconds: float) -> None:
        value, error = self.server.refresher.get(self.path, read, seconds)
        problem = error and {"message": str(error), "is_unreachable": isinstance(error, UnreachableError)}
        self._send_json({"value": value, "error": problem})

    def _send_json(self, document: Mapping[str, object]) -> None:
        self._send_body(HTTPStatus.OK, json.dumps(document, default=_list_fields).encode(), "application/json")

    def _send_text(self, status: HTTPStatus, message: str) -> None:
        self._send_body(status, f"{message}\n".encode(errors="replace"), "text/plain; charset=utf-8")

    def _send_body(self, status: HTTPStatus, body: bytes, content_type: str, policy: str = _PAGE_POLICY) -> None:
        self._begin(status, content_type, len(body), policy)
        self.end_headers()
        self.wfile.write(body)

    def _send_file(self, path: Path, content_type: str, policy: str) -> None:
        """Send a file, or the range of it that the request names. Safari plays no video without ranges."""
        with path.open("rb") as file:
            size, asked = os.fstat(file.fileno()).st_size, _RANGE.fullmatch(self.headers.get("Range", ""))
            start, end = (int(asked[1]), min(size, int(asked[2] or size) + 1)) if asked else (0, 0)
            is_partial = start < end
            start, end = (start, end) if is_partial else (0, size)
            self._begin(HTTPStatus.PARTIAL_CONTENT if is_partial else HTTPStatus.OK, content_type, end - start, policy)
            if is_partial:
                self.send_header("Content-Range", f"bytes {start}-{end - 1}/{size}")
            self.end_headers()
            file.seek(start)
            while chunk := file.read(min(_CHUNK_BYTES, end - file.tell())):
                self.wfile.write(chunk)

    def _begin(self, status: HTTPStatus, content_type: str, num_bytes: int, policy: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(num_bytes))
        self.send_header("Content-Security-Policy", policy)
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Cache-Control", "no-store")
        if self._cookie:
            self.send_header("Set-Cookie", self._cookie)


def _read_report(path: Path, theme: str) -> bytes:
    """Return a report of any release in the dashboard's theme. By itself, it follows the system's."""
    page = path.read_bytes().replace(b"color-scheme: light dark", f"color-scheme: {theme}".encode(), 1)
    return page.replace(b"(prefers-color-scheme: dark)", b"all" if theme == "dark" else b"not all", 1)


def _compare(sources: Mapping[str, RunSource], keys: Sequence[str], metric: str, x: str) -> Comparison:
    """Find the runs by their uids. An id is relative to the working directory, so it only tells copies apart."""
    compared, missing = [], []
    unused = [replace(row, source=name) for name, source in sources.items() for row in source.list_runs()]
    for key in keys:
        name, _, rest = key.partition(":")
        run, _, uid = rest.rpartition("@") if "@" in rest else (rest, "", "")
        rows = [row for row in unused if row.source == name and (row.uid == uid if uid else row.id == run)]
        if row := max(rows, key=lambda it: (it.id == run, Path(it.id).name == Path(run).name), default=None):
            unused.remove(row)
            detail = replace(sources[name].read_run(row.id), row=row)
            compared.append(Compared(detail, sources[name].read_records(row.id)))
        else:
            missing.append(run)
    return replace(build_comparison(compared, metric, x), missing=missing)


def _list_fields(record: Any) -> dict[str, Any]:
    return {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
