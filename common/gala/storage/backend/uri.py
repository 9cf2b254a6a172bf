"""Storage URIs. No I/O."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from gala.storage.backend.errors import StorageRefusedError

_ANY_URI: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+://")
_BUCKET: Final = re.compile(r"[A-Za-z0-9][-._A-Za-z0-9]*")


class Location(NamedTuple):
    """The parts of a URI. The path is taken literally, as the providers' own commands do: `%20` is not a space."""

    scheme: str
    bucket: str
    """Empty for file://."""
    path: str
    """Without a slash at either end."""

    def __str__(self) -> str:
        return f"{self.scheme}://{self.bucket}/{self.path}".removesuffix("/" if self.bucket else "")


def is_uri(text: object) -> bool:
    """Return whether `text` is meant as a URI rather than as a path. Its scheme may be unsupported."""
    return isinstance(text, str) and _ANY_URI.match(text) is not None


def run_uri(base: str, name: str) -> str:
    """Return the URI of the run `name` under `spec.storage.uri`."""
    return f"{base.rstrip('/')}/{name}"


def parse_uri(uri: str) -> Location:
    """Split a URI. Raises: StorageRefusedError, which does not quote it, because it may hold a password."""
    scheme, _, rest = uri.partition("://")
    bucket, _, path = rest.partition("/")
    parts = [part for part in path.split("/") if part]
    is_bucket = scheme in ("s3", "gs", "az") and _BUCKET.fullmatch(bucket)
    is_folder = scheme == "file" and not bucket and parts
    if not (is_bucket or is_folder) or "?" in path or not path.isprintable() or {".", ".."} & set(parts):
        raise StorageRefusedError(
            "a storage URI must be s3://bucket/path, gs://bucket/path, az://container/path or file:///absolute/path,"
            " without credentials, a query, . or ..; credentials come from environment variables"
        )
    return Location(scheme, bucket, "/".join(parts))
