"""Translation of API server error responses into GalaErrors with one-line messages. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from gala import names
from gala.errors import (
    ClusterError,
    ForbiddenError,
    GalaError,
    LoginError,
    NotFoundError,
    Problem,
    SpecError,
    UnreachableError,
    UsageError,
)
from gala.support.arguments import spell_option
from gala.support.safe_json import items, json_object, mapping

NOT_INSTALLED: Final = (
    f"the {names.KIND} CRD is not installed in this cluster; install the operator first: "
    "helm install gala charts/gala-operator"
)
MAX_MESSAGE: Final = 2000
"""Server messages are truncated to this many characters."""


def translate_error(code: int, reason: str, body: str | None) -> GalaError:
    """Return the error for an HTTP response. `code` is 0 if no response was received."""
    status = _parse_status(body)
    message = str(status.get("message") or reason or f"HTTP {code}")[:MAX_MESSAGE]
    details = mapping(status, "details")
    if "field not declared in schema" in message or "strict decoding error" in message:
        return UsageError(
            f"{message}; the cluster's {names.KIND} CRD does not match this gala version: upgrade the operator's chart"
        )
    match code:
        case 0:
            return UnreachableError(f"the cluster is unreachable: {_one_line(reason)}")
        case 401:
            return LoginError(
                f"the cluster rejected the credentials (401); log in again, or choose another {spell_option('context')}"
            )
        case 403:
            return ForbiddenError(f"permission denied by the cluster: {message}")
        case 404 if details.get("name"):
            return NotFoundError(message)
        case 404:
            return UsageError(NOT_INSTALLED)
        case 409 if "precondition" in message:  # the uid precondition failed: another object has taken the name
            return NotFoundError(message)
        case 422:
            return SpecError(_parse_causes(message, details))
        case 429 | 500 | 502 | 503 | 504:
            return UnreachableError(f"the cluster is unavailable ({code}): {message}")
        case 400 | 409:
            return UsageError(f"the cluster rejected the request: {message}")
    return ClusterError(f"unexpected response from the cluster ({code}): {message}")


def _parse_status(body: str | None) -> Mapping[str, Any]:
    status = json_object(body or "") or {}
    return status if status.get("kind") == "Status" else {}


def _parse_causes(message: str, details: Mapping[str, Any]) -> list[Problem]:
    found = [
        Problem(path=str(cause.get("field") or names.KIND), message=_one_line(str(cause.get("message", ""))))
        for cause in items(details, "causes")
    ]
    return found or [Problem(path=names.KIND, message=_one_line(message))]


def _one_line(text: str) -> str:
    return " ".join(text.split())[:MAX_MESSAGE]
