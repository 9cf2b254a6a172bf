"""The random values that the operator makes: a run's certificate and token, and its own tokens for pods.

`gala.formats.access` describes the tokens. Nothing here is logged, and a run's Secret is forgotten once it is created.
"""

from __future__ import annotations

import base64
import hmac
import secrets

from gala import names
from gala.formats.access import TOKEN_KEY
from gala.support.certificates import make_certificate
from gala_operator.actions import Manifest
from gala_operator.manifests.metadata import build_labels, build_metadata
from gala_operator.observed import RunObject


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


class OperatorTokens:
    """This process's tokens. Each pod has another, so a request that reaches a reused IP gives nothing away."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)

    def for_pod(self, uid: str) -> str:
        """Return the token for the pod with this uid."""
        return hmac.digest(self._key, uid.encode(), "sha256").hex()
