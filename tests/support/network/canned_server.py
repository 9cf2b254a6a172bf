"""A loopback HTTP server that gives one fixed response."""

from __future__ import annotations

import contextlib
import http.server
import threading
from collections.abc import Iterator
from typing import NamedTuple


class CannedServer(NamedTuple):
    address: str
    requests: list[str]
    """The method and path of each request so far."""


@contextlib.contextmanager
def serve(body: bytes = b"", status: int = 200, headers: dict[str, str] | None = None) -> Iterator[CannedServer]:
    requests: list[str] = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            requests.append(f"{self.command} {self.path}")
            self.send_response(status)
            for name, value in (headers or {}).items():
                self.send_header(name, value)
            with contextlib.suppress(ConnectionError):  # a client may hang up early
                self.end_headers()
                self.wfile.write(body)

        def do_POST(self) -> None:
            self.do_GET()

        def log_message(self, *_: object) -> None:
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield CannedServer(f"127.0.0.1:{server.server_port}", requests)
        finally:
            server.shutdown()
            thread.join()


@contextlib.contextmanager
def redirect_away(status: int = 307) -> Iterator[str]:
    """Yield the address of a server that redirects to a second one. Assert that only the first gets a request."""
    with serve(b"{}") as second, serve(status=status, headers={"Location": f"http://{second.address}/"}) as first:
        yield first.address
        assert first.requests
        assert second.requests == []
