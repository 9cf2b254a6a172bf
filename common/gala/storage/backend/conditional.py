"""Replacing an object in such a way that a request which is delayed, for however long, cannot undo a later one.

A bucket compares the object's ETag (`If-Match`, or `If-None-Match` for a new one). Such a request cannot be made in
parts. A file system has no such comparison, so there each writer removes the files that others are about to rename.
"""

from __future__ import annotations

import contextlib
import hashlib
import uuid
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final

from gala.storage.backend.errors import RequestRefusedError
from gala.storage.backend.store import LONG_TIMEOUT, PART_BYTES, SHORT_TIMEOUT, SMALL_BYTES, Store

STAGED: Final = ".gala/staged"
MAX_BYTES: Final = 4 * 2**30
"""Below the limits of S3 and Azure for one request."""


class ConditionalStore(Store):
    """A `Store` that can replace an object conditionally."""

    _has_conditions = True

    def try_conditions(self, empty: str) -> bool:
        """Find out, on an empty object of the caller's, whether the server knows `If-Match`. If not, it is not sent."""
        if self.location.scheme == "s3":  # the other providers all do
            trial = ConditionalStore(self.location)
            trial._proven = self._proven - {"create"}  # else a refusal would count as an outage
            try:
                self._has_conditions = not trial._put_if(empty, b"", {"e_tag": f'"{uuid.uuid4().hex}"'})
            except RequestRefusedError:
                self._has_conditions = False
        return self._has_conditions

    def try_replace(self, path: str, content: bytes, confirm: Callable[[], object]) -> bool:
        """Call `confirm`, which may raise, and then write an object, unless another caller has written it since.

        Returns: whether it was written.
        """
        if self.location.scheme == "file":
            return self._rename_over(path, content, confirm)
        if not self._has_conditions or len(content) > MAX_BYTES:
            confirm()
            self.write(path, content)
            return True
        mode: str | dict[str, Any] = "create"
        with contextlib.suppress(FileNotFoundError):
            found = self._send("read", lambda: self._client().head(self._key(path)), may_be_missing=True)
            mode = {key: found[key] for key in ("e_tag", "version") if found[key] is not None}
        confirm()
        return self._put_if(path, content, mode)

    def _put_if(self, path: str, content: bytes, mode: str | dict[str, Any]) -> bool:
        def put() -> bool:
            from obstore.exceptions import AlreadyExistsError, PreconditionError

            try:
                self._client(_choose_timeout(len(content))).put(self._key(path), content, mode=mode)
            except (AlreadyExistsError, PreconditionError):
                return False
            return True

        return self._send("create", put)

    def _rename_over(self, path: str, content: bytes, confirm: Callable[[], object]) -> bool:
        folder = f"{STAGED}/{hashlib.sha256(path.encode()).hexdigest()[:16]}"  # so that no search for `path` finds it
        staged = f"{folder}/{uuid.uuid4().hex}"
        self.write(staged, content)
        try:
            for other in self.list(folder).keys() - {staged}:
                self.delete(other)
            confirm()
            self._send("write", lambda: self._client().rename(self._key(staged), self._key(path)), may_be_missing=True)
        except FileNotFoundError:
            return False
        finally:
            self.delete(staged)
        return True


def _choose_timeout(size: int) -> timedelta:
    """Allow the time of one part for each part. Powers of two keep the number of clients small."""
    return SHORT_TIMEOUT if size <= SMALL_BYTES else LONG_TIMEOUT * (1 << (size // PART_BYTES).bit_length())
