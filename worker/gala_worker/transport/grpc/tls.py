"""Mutual TLS for the gRPC transport: both sides prove that they hold a learner's certificate of the same authority.

`certificates` supplies the files. Established connections survive a renewal, and new ones use the newest files. gRPC
rejects a failed handshake without notifying the application, so failures are inferred by comparing the number of
handshakes started with the number of calls received.
"""

from __future__ import annotations

import logging
import re
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio

from gala.support.rate_limited_log import RateLimitedLogger
from gala_worker.system.network.certificate import RunCertificate
from gala_worker.transport.grpc.certificates import Certificates, TlsFiles

log = logging.getLogger(__name__)

HANDSHAKE_SECONDS: Final = 10
"""The timeout for the TLS handshake."""
_NO_HANDSHAKE: Final = re.compile(r"failed to connect.*(handshake failed|Verification Check|Socket closed)", re.DOTALL)
"""Matches gRPC's errors for a peer that was reachable, but where one side rejected the other's certificate."""

type Handler = Callable[[AsyncIterator[bytes], grpc.aio.ServicerContext[bytes, bytes]], Awaitable[None]]


class MutualTls:
    """One learner's TLS configuration, for its server and its channels."""

    def __init__(self, folder: Path, name: str) -> None:
        """Load the files in `folder`. `name` is the DNS name that every learner's certificate must have.

        Raises: as `Certificates`.
        """
        self.certificate = RunCertificate(folder, name)
        self._certificates = Certificates(folder, name)
        self._limited_log = RateLimitedLogger(log)
        self._handshakes: deque[float] = deque(maxlen=1000)
        """The start times of handshakes that have not yet led to a call."""
        self._suspects: set[str] = set()
        """The addresses whose last connection failed in the handshake."""

    def server_credentials(self) -> grpc.ServerCredentials:
        """Return server credentials that use the newest files for each connection."""
        served = self._certificates.latest()

        def renewed() -> Any:
            """Return a new configuration, or None if unchanged. gRPC calls this on its thread before each handshake."""
            nonlocal served
            self._handshakes.append(time.monotonic())
            before, served = served, self._certificates.latest()
            return None if served == before else _configuration(served)

        return grpc.dynamic_ssl_server_credentials(_configuration(served), renewed, require_client_authentication=True)

    def channel(self, address: str, options: Sequence[tuple[str, Any]]) -> grpc.aio.Channel:
        """Open a channel that checks the server's certificate against the learners' name instead of the address."""
        files = self._certificates.latest()
        credentials = grpc.ssl_channel_credentials(files.authority, files.key, files.certificate)
        name = ("grpc.ssl_target_name_override", self._certificates.name)
        return grpc.aio.secure_channel(address, credentials, options=(*options, name))

    def members_only(self, handle: Handler) -> Handler:
        """Wrap a handler to require the learners' name in the client certificate. gRPC checks only the issuer."""

        async def handle_member(requests: AsyncIterator[bytes], context: Any) -> None:
            if self._handshakes:
                self._handshakes.popleft()
            names = [name.decode() for name in context.auth_context().get("peer_dns", ())]
            if self._certificates.name not in names:
                text = f"refused: the client certificate is for {names}, not for {self._certificates.name}"
                self._limited_log.add("name", None, text, time.monotonic())
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, "the client certificate is not a learner's")
            await handle(requests, context)

        return handle_member

    def log_failed_handshakes(self, now: float) -> None:
        """Log handshakes that have not led to a call within `HANDSHAKE_SECONDS`. Call periodically."""
        while self._handshakes and now - self._handshakes[0] > HANDSHAKE_SECONDS:
            self._handshakes.popleft()
            text = "refused: a client connected without a certificate that ca.crt has signed, or disconnected early"
            self._limited_log.add("handshake", None, text, now)

    def log_connection_failure(self, address: str, details: str) -> None:
        """Log a failed connection to a neighbour if a certificate on either side is the likely cause.

        It must be the second in a row: a neighbour that is shutting down also breaks a handshake, but only once.
        """
        if not _NO_HANDSHAKE.search(details):
            self._suspects.discard(address)
        elif address not in self._suspects:
            self._suspects.add(address)
        else:
            cause = details.rpartition("last error: ")[2]
            text = f"TLS handshake with {address} failed; it may have other certificates: {cause}"
            self._limited_log.add(address, None, text, time.monotonic())


def _configuration(files: TlsFiles) -> Any:
    return grpc.ssl_server_certificate_configuration([(files.key, files.certificate)], files.authority)
