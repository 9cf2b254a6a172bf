"""A link to the tests' S3 server that can be cut. Restarting the server itself takes over fifteen seconds."""

from __future__ import annotations

import contextlib
import multiprocessing.connection
import socket
import socketserver
import threading
from collections.abc import Iterator

import pytest

from gala.storage.backend import errors


class Link(socketserver.ThreadingTCPServer):
    """Relays a loopback port to another. While `is_cut`, it closes every connection that sends something."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Relay)
        self.target = ("127.0.0.1", port)
        self.is_cut = False


class _Relay(socketserver.BaseRequestHandler):
    server: Link

    def handle(self) -> None:
        with contextlib.suppress(OSError), socket.create_connection(self.server.target) as upstream:
            other = {self.request: upstream, upstream: self.request}
            while True:
                for source in multiprocessing.connection.wait(list(other)):
                    if not (content := source.recv(1 << 16)) or self.server.is_cut:
                        return
                    other[source].sendall(content)


@contextlib.contextmanager
def open_link(port: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Link]:
    """Make new S3 clients of this process use a link to the server on `port`, and retry soon after a failure."""
    with Link(port) as link:
        threading.Thread(target=link.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{link.server_address[1]}")
        monkeypatch.setattr(errors, "backoff_seconds", lambda failures: 0.1)
        try:
            yield link
        finally:
            link.shutdown()
