"""HTTP requests to a run's processes, with aiohttp and with `http.client`.

The responses are untrusted: their size is limited, and a redirect is an error like any other status but 200. Timeouts
belong to the caller's session or connection, and the errors of those pass through.
"""

from __future__ import annotations

import http.client
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Final

from gala.support.safe_json import json_object

if TYPE_CHECKING:  # the command line runs without aiohttp
    import aiohttp

CHUNK_BYTES: Final = 1 << 20
MAX_ERROR_BYTES: Final = 500
MAX_STATUS_BYTES: Final = 1 << 20
"""Larger than any status in a ring of 1,024 learners. A longer response is not from a GALA worker."""


class ResponseError(Exception):
    """A response is not the complete body that was asked for."""


class StatusError(ResponseError):
    """The status is not 200. `text` is the beginning of the body, in one line."""

    def __init__(self, status: int, body: bytes) -> None:
        super().__init__(f"it responded with HTTP {status}")
        self.status, self.text = status, " ".join(body.decode(errors="replace").split())


class TooLargeError(ResponseError):
    """The body exceeds the limit. No more than the limit has been written."""

    def __init__(self, max_bytes: int) -> None:
        super().__init__(f"it sent more than {max_bytes:,} bytes")


def request(
    session: aiohttp.ClientSession, method: str, url: str, headers: Mapping[str, str] | None = None, **tls: Any
) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
    """Send a request without a body. Every request with aiohttp is made here. `tls` are its options for TLS."""
    return session.request(method, url, headers=headers, allow_redirects=False, **tls)


async def get(
    session: aiohttp.ClientSession, url: str, write: Callable[[bytes], object], *, max_bytes: int, **options: Any
) -> None:
    """Pass the body of GET `url` to `write` in chunks. Raises: StatusError, TooLargeError."""
    async with request(session, "GET", url, **options) as response:
        if response.status != 200:
            raise StatusError(response.status, await response.content.read(MAX_ERROR_BYTES))
        size = 0
        async for chunk in response.content.iter_chunked(CHUNK_BYTES):
            if (size := size + len(chunk)) > max_bytes:
                raise TooLargeError(max_bytes)
            write(chunk)


def get_blocking(
    connection: http.client.HTTPConnection, target: str, write: Callable[[bytes], object], *, max_bytes: int
) -> int:
    """Pass the body of GET `target` to `write` in chunks, and return its size in bytes.

    Raises: StatusError, TooLargeError, or a plain ResponseError if the body ends early.
    """
    connection.request("GET", target)
    with connection.getresponse() as response:
        if response.status != 200:
            raise StatusError(response.status, response.read(MAX_ERROR_BYTES))
        size = 0
        while chunk := response.read(CHUNK_BYTES):
            if (size := size + len(chunk)) > max_bytes:
                raise TooLargeError(max_bytes)
            write(chunk)
        if response.length:  # bytes are still missing, for which http.client raises no error
            raise ResponseError(f"the connection broke after {size:,} bytes")
    return size


def fetch_status(address: str, timeout_seconds: float = 2.0) -> dict[str, Any] | None:
    """GET a worker's /status; None unless it responds with a JSON object in time. Raises: ConnectionRefusedError."""
    # Unlike urllib, http.client ignores proxy environment variables, which must not apply to a run's own requests.
    connection, body = http.client.HTTPConnection(address, timeout=timeout_seconds), bytearray()
    try:
        get_blocking(connection, "/status", body.extend, max_bytes=MAX_STATUS_BYTES)
        return json_object(bytes(body))
    except ConnectionRefusedError:
        raise
    except OSError, http.client.HTTPException, ValueError, ResponseError:
        return None
    finally:
        connection.close()
