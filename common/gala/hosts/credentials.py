"""A run's certificate and token. The token is a secret and the certificate's SHA-256, so it proves both sides."""

from __future__ import annotations

import contextlib
import hashlib
import re
import secrets
import ssl
from pathlib import Path
from typing import Final

from gala import names
from gala.errors import UsageError
from gala.hosts.protocol import CERTIFICATE_NAME
from gala.support import atomic

TOKEN_FILE: Final = "token"
TLS_FILES: Final = ("ca.crt", "tls.crt", "tls.key")
_TOKEN: Final = re.compile(r"[0-9a-f]{64}\.([0-9a-f]{64})")


def provide(folder: Path) -> str:
    """Return the token in `folder`. Without one, create it and the certificate. Raises: OSError."""
    from gala.support.certificates import make_certificate

    folder.mkdir(mode=0o700, exist_ok=True)
    with contextlib.suppress(PermissionError):  # some file systems have no modes
        folder.chmod(0o700)  # a copy of the run may have lost them
    if not all((folder / name).exists() for name in (*TLS_FILES, TOKEN_FILE)):
        files = make_certificate(CERTIFICATE_NAME)
        fingerprint = hashlib.sha256(ssl.PEM_cert_to_DER_cert(files["tls.crt"].decode())).hexdigest()
        for name, content in {**files, TOKEN_FILE: f"{secrets.token_hex(32)}.{fingerprint}\n".encode()}.items():
            atomic.replace(folder / name, content, private=True)  # scp keeps the mode
    token = (folder / TOKEN_FILE).read_text(encoding="ascii", errors="replace").strip()
    if not _TOKEN.fullmatch(token):
        raise UsageError(f"{folder / TOKEN_FILE} is damaged; remove it to get a new token")
    return token


def build_environment(run_dir: Path) -> dict[str, str]:
    """Return the variables that give a learner the run's credentials. Only the leader's host has the token."""
    folder = run_dir / names.HOSTS_DIRECTORY
    return {
        names.ENV_TLS_DIR: str(folder),
        names.ENV_TLS_NAME: CERTIFICATE_NAME,
        names.ENV_TOKEN_FILE: str(folder / TOKEN_FILE),
    }


def read_fingerprint(token: str) -> bytes:
    """Return the SHA-256 of the leader's certificate. Raises: UsageError if `token` is none."""
    if (match := _TOKEN.fullmatch(token)) is None:
        problem = f"must be 129 characters of 0-9, a-f and a dot, got {len(token):,}" if token else "is missing"
        raise UsageError(
            f"the token {problem}; give the content of {names.HOSTS_DIRECTORY}/{TOKEN_FILE} in the run's folder on "
            f"standard input, or in {names.ENV_JOIN_TOKEN}"
        )
    return bytes.fromhex(match[1])
