"""A worker's side of `gala.formats.access`: the check of a request, and the token for its own requests."""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gala import names
from gala.formats import access
from gala_worker.system.network.certificate import RunCertificate

_LOCALHOST: Final = ("127.0.0.1", "::1")
_PROXY_HEADERS: Final = ("forwarded", "via", "x-forwarded-", "x-envoy-", "l5d-")
"""Prefixes of the headers that proxies add."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Access:
    """The files that hold a worker's credentials. They are read for every request, because the kubelet updates them."""

    token_file: Path | None = None
    """The run's token. Without one, no token is accepted."""
    operator_file: Path | None = None
    """The digest of the operator's token. Only a pod has it, and only there is localhost closed to other users."""
    certificate: RunCertificate | None = None
    """With it, tokens are sent and accepted only under TLS."""

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> Access:
        """Read the `GALA_*` variables."""
        token, operator = environment.get(names.ENV_TOKEN_FILE), environment.get(names.ENV_OPERATOR_FILE)
        certificate = RunCertificate(
            Path(environment.get(names.ENV_TLS_DIR, "")), environment.get(names.ENV_TLS_NAME, "")
        )
        return cls(
            token_file=Path(token) if token else None,
            operator_file=Path(operator) if operator else None,
            certificate=certificate if environment.get(names.ENV_HTTPS) == "1" else None,
        )

    def headers(self) -> dict[str, str]:
        """Return the headers for a request to another pod of the run."""
        return access.to_headers(_read(self.token_file))

    def admits_command(self, headers: Mapping[str, str], *, is_encrypted: bool = False) -> bool:
        """Return whether a request is the operator's, which alone a supervisor obeys."""
        return (is_encrypted or self.certificate is None) and _presents(headers, _read(self.operator_file))

    def admits(self, headers: Mapping[str, str], *, client: str, server: str, is_encrypted: bool = False) -> bool:
        """Return whether a learner or the results pod serves a request. The addresses are its connection's IPs."""
        if self.operator_file is not None and _is_port_forward(headers, client, server):
            return True
        token = _read(self.token_file) if is_encrypted or self.certificate is None else ""
        is_member = bool(token) and _presents(headers, access.digest(token))
        return is_member or self.admits_command(headers, is_encrypted=is_encrypted)


NOBODY: Final = Access()
"""No credentials: only the routes of `access.OPEN_PATHS` answer."""


def _is_port_forward(headers: Mapping[str, str], client: str, server: str) -> bool:
    """Return whether a request looks like one for which the container runtime has dialled localhost in the pod.

    A mesh's sidecar also relays from inside the pod, but from 127.0.0.6, to the pod's IP, or with headers of its own.
    """
    is_relayed = any(name.lower().startswith(_PROXY_HEADERS) for name in headers)
    return client in _LOCALHOST and server in _LOCALHOST and not is_relayed


def _presents(headers: Mapping[str, str], digest: str) -> bool:
    scheme, _, token = headers.get("Authorization", "").partition(" ")
    return scheme.lower() == "bearer" and hmac.compare_digest(access.digest(token), digest)


def _read(path: Path | None) -> str:
    """Return a file's text; empty, which matches no token, if it is missing or invalid."""
    try:
        return "" if path is None else path.read_text(encoding="ascii").strip()
    except OSError, ValueError:
        return ""
