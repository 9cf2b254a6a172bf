"""Limits on the connections and log lines that clients can cause in a worker's HTTP server."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest

from gala.support import http_server
from gala.support.http_server import HttpServer
from gala_worker.observability.downloads import Downloads
from http_worker import Worker, serve

LARGE = 24 << 20
"""More than the kernel keeps for a reader."""
MODEL = "/files/final/model.safetensors"


class StalledReader:
    """A client that sends a request and does not read the response until `read_rest`."""

    def __init__(self, server: HttpServer, path: str) -> None:
        self._server = server
        self._request = f"GET {path} HTTP/1.1\r\nHost: here\r\n\r\n".encode()
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        self._socket.setblocking(False)

    async def request(self) -> StalledReader:
        """Send the request and return once the response has begun."""
        loop = asyncio.get_running_loop()
        await loop.sock_connect(self._socket, ("127.0.0.1", self._server.port))
        await loop.sock_sendall(self._socket, self._request)
        async with asyncio.timeout(20):
            assert (await loop.sock_recv(self._socket, 12)) == b"HTTP/1.1 200"
        return self

    async def read_rest(self) -> int:
        """Read to the end of the response or the connection, and return the number of bytes."""
        loop = asyncio.get_running_loop()
        received = 0
        async with asyncio.timeout(20):
            with suppress(ConnectionResetError):
                while received < LARGE and (chunk := await loop.sock_recv(self._socket, 1 << 20)):
                    received += len(chunk)
        self.close()
        return received

    def close(self) -> None:
        """Close the socket without reading further."""
        self._socket.close()


def holding(worker: Worker, folder: Path) -> None:
    """Make the worker hold a large result and serve an equally large /metrics."""
    (folder / "final").mkdir()
    with (folder / "final" / "model.safetensors").open("wb") as file:
        file.truncate(LARGE)
    worker.server.hold(Downloads(folder), lambda: None)
    worker.exposition = bytes(LARGE)


def test_idle_connections_are_closed_when_there_are_too_many(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 4)

    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        idle_connections = [await asyncio.open_connection("127.0.0.1", worker.server.port) for _ in range(7)]
        async with asyncio.timeout(20):
            for reader, _ in idle_connections[:3]:
                assert await reader.read() == b""
        async with session.get("/status") as response:
            assert response.status == 200
        for _, writer in idle_connections:
            writer.close()

    serve(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("path", [MODEL, "/metrics"])
def test_readers_that_have_stopped_are_cut_off_when_there_are_too_many_connections(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, path: str
) -> None:
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 4)

    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        holding(worker, tmp_path)
        readers = [await StalledReader(worker.server, path).request() for _ in range(7)]
        received = [await reader.read_rest() for reader in readers]
        assert [count >= LARGE for count in received] == 3 * [False] + 4 * [True]

    serve(scenario)


@pytest.mark.slow
def test_a_download_survives_idle_connections(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 4)

    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        holding(worker, tmp_path)
        download = await StalledReader(worker.server, MODEL).request()
        idle_connections = [await asyncio.open_connection("127.0.0.1", worker.server.port) for _ in range(9)]
        async with asyncio.timeout(20):
            assert await idle_connections[0][0].read() == b""
        assert await download.read_rest() >= LARGE
        for _, writer in idle_connections:
            writer.close()

    serve(scenario)


@pytest.mark.slow
def test_a_new_client_is_served_when_all_connections_are_downloads(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 4)

    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        holding(worker, tmp_path)
        downloads = [await StalledReader(worker.server, MODEL).request() for _ in range(4)]
        reader, writer = await asyncio.open_connection("127.0.0.1", worker.server.port)
        async with asyncio.timeout(20):
            assert await downloads[0].read_rest() < LARGE  # closed to make room
            writer.write(b"GET /healthz HTTP/1.1\r\nHost: here\r\n\r\n")
            assert (await reader.readline()).startswith(b"HTTP/1.1 200")
        writer.close()
        for download in downloads[1:]:
            assert await download.read_rest() >= LARGE

    serve(scenario)


def test_a_stalled_reader_is_disconnected_after_the_write_timeout(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(http_server, "WRITE_SECONDS", 0.1)

    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        holding(worker, tmp_path)
        reader = await StalledReader(worker.server, MODEL).request()
        async with asyncio.timeout(20):
            while worker.server._sockets:
                await asyncio.sleep(0.01)
        assert await reader.read_rest() < LARGE

    serve(scenario)


@pytest.mark.slow
def test_a_server_that_stops_waits_for_no_reader(tmp_path: Path) -> None:
    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        holding(worker, tmp_path)
        readers = [await StalledReader(worker.server, path).request() for path in (MODEL, "/metrics")]
        await worker.server.stop()
        assert [await reader.read_rest() < LARGE for reader in readers] == [True, True]

    serve(scenario)


MALFORMED = {
    "no HTTP": ("BadHttpMethod", b"400", bytes(range(256)) * 100),
    "TLS": ("BadHttpMethod", b"400", b"\x16\x03\x01\x02 TLS\r\n\r\n"),
    "line": ("LineTooLong", b"400", b"GET /status HTTP/1.1\r\nHost: here\r\nX: " + 9000 * b"x" + b"\r\n\r\n"),
    "URL": ("InvalidURLError", b"400", b"GET http://[ HTTP/1.1\r\nHost: here\r\n\r\n"),
    "chunk": (
        "BadHttpMessage", b"400", b"POST /release HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
    ),
    "gzip": (
        "RequestPayloadError", b"404",
        b"GET /x HTTP/1.1\r\nHost: here\r\nContent-Encoding: gzip\r\nContent-Length: 3\r\n\r\nabc",
    ),
}  # fmt: skip
"""Malformed requests: the error type, the HTTP status and the bytes to send."""


@pytest.mark.parametrize(("kind", "status", "sent"), MALFORMED.values(), ids=MALFORMED)
def test_a_repeated_malformed_request_is_refused_and_logged_once(
    caplog: pytest.LogCaptureFixture, kind: str, status: bytes, sent: bytes
) -> None:
    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        for _ in range(3):
            reader, writer = await asyncio.open_connection("127.0.0.1", worker.server.port)
            writer.write(sent)
            async with asyncio.timeout(20):
                assert (await reader.read()).split()[1] == status
            writer.close()
        async with session.get("/status") as response:
            assert response.status == 200

    serve(scenario)
    [record] = caplog.records
    assert record.getMessage().startswith(f"an HTTP request failed: {kind}: ")
    assert "\n" not in record.getMessage()
    assert len(record.getMessage()) < 300
    assert record.exc_info is None


def test_readers_that_go_away_cost_one_line_of_the_log(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        holding(worker, tmp_path)
        for _ in range(3):
            (await StalledReader(worker.server, MODEL).request()).close()
        async with asyncio.timeout(20):
            while worker.server._sockets:
                await asyncio.sleep(0.01)

    serve(scenario)
    assert len(caplog.records) == len({record.getMessage() for record in caplog.records}) >= 1
    assert all(record.exc_info is None for record in caplog.records)


def test_a_handler_bug_is_logged_with_its_traceback(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        del worker.status["state"]
        async with session.get("/readyz") as response:
            assert response.status == 500

    serve(scenario)
    [record] = caplog.records
    assert record.exc_info is not None
    assert record.exc_info[0] is KeyError
