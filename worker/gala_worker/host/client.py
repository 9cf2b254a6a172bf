"""A host's requests to the leader. The token is sent only to a server whose certificate it names."""

from __future__ import annotations

import asyncio
import io
import logging
import os
import time
from collections.abc import AsyncIterator
from http import HTTPStatus
from typing import IO, Final, Self

import aiohttp

from gala.errors import RunError, UsageError
from gala.formats import access
from gala.hosts import credentials, protocol

log = logging.getLogger(__name__)

CONNECT_SECONDS: Final = 5.0
REPORT_TIMEOUT_SECONDS: Final = 10.0
STALL_SECONDS: Final = 60.0
"""The timeout of a transfer that makes no progress."""
FIRST_CONTACT_SECONDS: Final = 120.0
"""The wait for a leader that has never answered. One that resumes a run checks the environment first."""


class GoneError(Exception):
    """The leader no longer knows this session, or no longer orders this process."""


class LeaderClient:
    """An asynchronous context manager."""

    def __init__(self, addresses: list[str], token: str, patience_seconds: float) -> None:
        """`addresses` are tried in turn until one answers. Raises: UsageError if `token` is none."""
        self._addresses, self._patience = addresses, patience_seconds
        connector = aiohttp.TCPConnector(ssl=aiohttp.Fingerprint(credentials.read_fingerprint(token)))
        headers = {**access.to_headers(token), protocol.VERSION_HEADER: protocol.describe_version()}
        timeout = aiohttp.ClientTimeout(connect=CONNECT_SECONDS)
        self._session = aiohttp.ClientSession(connector=connector, headers=headers, timeout=timeout)
        self._answered, self._limit = time.monotonic(), FIRST_CONTACT_SECONDS
        self._errors: dict[str, str] = {}
        """By address, since the last answer."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._session.close()

    async def request(self, method: str, path: str, body: IO[bytes] | None, answer: IO[bytes], seconds: float) -> None:
        """Send `body`, and write the response to `answer`. `seconds` is the timeout without progress.

        Raises: ConnectionError if a retry may succeed; GoneError; UsageError if this host is refused.
        """
        address, timeout = self._addresses[0], asyncio.timeout(seconds)

        def extend() -> None:
            timeout.reschedule(asyncio.get_running_loop().time() + seconds)

        async def send(file: IO[bytes]) -> AsyncIterator[bytes]:
            while chunk := file.read(1 << 16):
                extend()
                yield chunk

        try:
            data = None if body is None else send(body)
            async with timeout, self._session.request(method, f"https://{address}{path}", data=data) as response:
                if response.status == HTTPStatus.GONE:
                    raise GoneError
                if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.UPGRADE_REQUIRED):
                    raise UsageError(f"{address} refuses this host: {await response.text()}")
                if response.status != HTTPStatus.OK:
                    raise ConnectionError(await response.text())
                async for chunk in response.content.iter_any():
                    extend()
                    answer.write(chunk)
        except aiohttp.ServerFingerprintMismatch as error:
            reason = f"{address} is not the run that the token is for; check the port, or copy the token again"
            raise (ConnectionError if self._addresses[1:] else UsageError)(reason) from error
        except (aiohttp.ClientError, TimeoutError) as error:
            cause = getattr(error, "os_error", error)
            reason = os.strerror(cause.errno or 0) if isinstance(cause, ConnectionRefusedError) else str(cause)
            raise ConnectionError("no answer" if isinstance(error, TimeoutError) else reason) from error

    async def ask(self, method: str, path: str, body: str = "") -> bytes | None:
        """Return the leader's answer, or None if there is none for now.

        Raises: RunError if there has been none for too long; GoneError, UsageError.
        """
        answer = io.BytesIO()
        try:
            await self.request(
                method, path, io.BytesIO(body.encode()) if body else None, answer, REPORT_TIMEOUT_SECONDS
            )
        except ConnectionError as error:
            is_new, self._errors[self._addresses[0]] = self._addresses[0] not in self._errors, str(error)
            self._addresses.append(self._addresses.pop(0))
            problem = (
                f"cannot reach the leader at {' or '.join(f'{key} ({why})' for key, why in self._errors.items())}; "
                "check that gala run is active there, that this host knows that name, and that the port is open"
            )
            if self.silent_seconds >= self._limit:
                raise RunError(problem) from error
            if is_new and len(self._errors) == len(self._addresses):
                log.warning("%s; trying for %.0f s", problem, self._limit)
            return None
        if len(self._errors) == len(self._addresses):
            log.warning("reached the leader at %s", self._addresses[0])
        self._addresses, self._errors = self._addresses[:1], {}
        self._answered, self._limit = time.monotonic(), self._patience
        return answer.getvalue()

    @property
    def silent_seconds(self) -> float:
        """The time since the last answer to `ask`."""
        return time.monotonic() - self._answered
