"""A loopback HTTP server whose responses a test chooses. It can also stand in front of a real server."""

from __future__ import annotations

import contextlib
import http.client
import http.server
import ssl
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from email.message import Message
from typing import NamedTuple


class Response(NamedTuple):
    status: int
    body: bytes = b""
    content_type: str = "application/xml"
    headers: tuple[tuple[str, str], ...] = ()


class Request(NamedTuple):
    method: str
    path: str
    headers: Message
    body: bytes

    def forward(self, port: int) -> Response:
        """Return the response of the loopback server on `port`. The headers are kept, so a signature stays valid."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
            connection.request(self.method, self.path, self.body, dict(self.headers))
            response = connection.getresponse()
            names = ("ETag", "Last-Modified", "Content-Range", "Content-Length")
            headers = tuple((name, response.headers[name]) for name in names if name in response.headers)
            return Response(response.status, response.read(), headers=headers)


@dataclass
class ScriptedServer:
    respond: Callable[[Request], Response]
    url: str = ""
    requests: list[Request] = field(default_factory=list)


def build_error(status: int, code: str, message: str = "") -> Response:
    """Return an error in the XML of S3, STS, GCS and Azure."""
    return Response(status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode())


@contextlib.contextmanager
def serve(respond: Callable[[Request], Response], tls: ssl.SSLContext | None = None) -> Iterator[ScriptedServer]:
    """Run a server. With `tls`, its name is localhost."""
    scripted = ScriptedServer(respond)

    class Handler(http.server.BaseHTTPRequestHandler):
        def answer(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            scripted.requests.append(request := Request(self.command, self.path, self.headers, body))
            response = scripted.respond(request)
            self.send_response(response.status)
            headers = {"Content-Type": response.content_type, "Content-Length": str(len(response.body))}
            for name, value in (headers | dict(response.headers)).items():
                self.send_header(name, value)
            with contextlib.suppress(ConnectionError):  # a client may hang up early
                self.end_headers()
                self.wfile.write(b"" if self.command == "HEAD" else response.body)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer  # noqa: N815

        def log_message(self, *_: object) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        scripted.url = f"{'https://localhost' if tls else 'http://127.0.0.1'}:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield scripted
        finally:
            server.shutdown()
            thread.join()
