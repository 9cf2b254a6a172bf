"""The run's certificate for the connections that gRPC does not make: HTTP, and the rendezvous of A2C and PPO."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class RunCertificate:
    """A folder with `ca.crt`, `tls.crt` and `tls.key`, and the DNS name that the certificate is issued for."""

    folder: Path
    name: str

    def build_context(self, *, is_server: bool, is_mutual: bool = False) -> ssl.SSLContext:
        """Return a context with the present files, which a renewal may replace. Raises: OSError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        folder = (self.folder / "tls.crt").resolve().parent  # the kubelet swaps a Secret's files as one folder
        context.load_verify_locations(folder / "ca.crt")
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if is_server or is_mutual:
            context.load_cert_chain(folder / "tls.crt", folder / "tls.key", password="")  # otherwise OpenSSL prompts
        if is_mutual:
            context.verify_mode = ssl.CERT_REQUIRED
        return context
