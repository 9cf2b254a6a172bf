"""Authentication on the HTTP routes of a run's pods.

A client sends a bearer token, of which there are two kinds:

- The run's token is in the run's Secret, which its pods mount.
- The operator cannot read that Secret. It has a token for each pod, and writes the token's digest into an annotation of
  the pod, which the kubelet mounts as a file. Only a client that may patch the pod can therefore command it, and one
  that may read the pod learns nothing.

A pod answers 401 to a request that needs a token and has no valid one. With the protection `HTTPS` its ports speak both
HTTP and HTTPS, and a token counts only under TLS. The learners of `gala run` take the run's token, on loopback.
"""

from __future__ import annotations

import hashlib
from typing import Final

OPEN_PATHS: Final = frozenset({"/healthz", "/readyz", "/status", "/metrics"})
"""Routes that never need a token."""
TOKEN_KEY: Final = "token"
"""The key of the run's token in its Secret."""
UNAUTHORIZED: Final = 401


def to_headers(token: str) -> dict[str, str]:
    """Return the request headers that present `token`; none if it is empty."""
    return {"Authorization": f"Bearer {token}"} if token else {}


def digest(token: str) -> str:
    """Return the SHA-256 of a token, in hexadecimal. The token may be any text that a client has sent."""
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()
