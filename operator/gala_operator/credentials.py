"""The random values that the operator makes: a run's certificate and token, and its own tokens for pods.

`gala.formats.access` describes the tokens. Nothing here is logged, and a run's Secret is forgotten once it is created.
"""

from __future__ import annotations

import base64
import hmac
import secrets
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from gala import names
from gala.formats.access import TOKEN_KEY
from gala_operator.actions import Manifest
from gala_operator.manifests.metadata import build_labels, build_metadata
from gala_operator.observed import RunObject

VALIDITY: Final = (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
"""No node's clock and no run's length matters: a certificate is trusted only by the pods that mount it."""


def build_secret(run: RunObject) -> Manifest:
    """Build the run's Secret with a new certificate and token.

    It is not immutable: kubelets would stop watching it, and running pods would miss the successor of a deleted one.
    """
    data = {**make_certificate(names.certificate_name(run.namespace)), TOKEN_KEY: secrets.token_hex(32).encode()}
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": build_metadata(run, names.secret_name(run.name, run.identity), build_labels(run)),
        "type": "kubernetes.io/tls",
        "data": {key: base64.b64encode(value).decode() for key, value in data.items()},
    }


def make_certificate(dns_name: str) -> dict[str, bytes]:
    """Return `ca.crt`, `tls.crt` and `tls.key` in PEM, for a new certificate that is its own authority."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "gala-learners")])
    certificate = (
        x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number(), *VALIDITY)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(dns_name)]), critical=False)
        .sign(key, hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
    )
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return {"ca.crt": certificate, "tls.crt": certificate, "tls.key": private}


class OperatorTokens:
    """This process's tokens. Each pod has another, so a request that reaches a reused IP gives nothing away."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)

    def for_pod(self, uid: str) -> str:
        """Return the token for the pod with this uid."""
        return hmac.digest(self._key, uid.encode(), "sha256").hex()
