"""In a `file://` storage, only their owner can read the files that a run's own folder keeps private."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
from collections.abc import Iterable
from pathlib import Path

import yaml

from gala import names
from gala.spec.credentials import may_hold_secrets


def is_private(path: str, content: bytes | memoryview | Iterable[bytes]) -> bool:
    """Return whether an object is code, or a document with secrets. A version's key ends with its file's name."""
    if not (path.endswith((names.SPEC_FILE, names.PLAN_FILE)) or path.startswith(".gala/claims/")):
        return path.endswith((".pkl", ".tar.gz"))
    load = yaml.safe_load if path.endswith(names.SPEC_FILE) else json.loads
    with contextlib.suppress(ValueError, yaml.YAMLError):
        return not isinstance(content, bytes | memoryview) or may_hold_secrets(load(bytes(content)))
    return True


def write_private(file: Path, content: bytes | memoryview | Iterable[bytes], *, is_new: bool = False) -> None:
    """Write a file atomically. obstore sets no mode, and lists no name that ends with # and digits.

    Raises: FileExistsError if it `is_new`, and exists.
    """
    file.parent.mkdir(parents=True, exist_ok=True)
    staged = file.with_name(f"{file.name}#{secrets.randbits(60)}")
    try:
        with os.fdopen(os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as output:
            output.writelines([content] if isinstance(content, bytes | memoryview) else content)
        (os.link if is_new else os.replace)(staged, file)
    finally:
        staged.unlink(missing_ok=True)
