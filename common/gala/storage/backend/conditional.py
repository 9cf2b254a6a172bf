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

from gala.storage.backend import pacing
from gala.storage.backend.errors import RequestRefusedError
from gala.storage.backend.store import LONG_TIMEOUT, PART_BYTES, SHORT_TIMEOUT, SMALL_BYTES, Store

STAGED: Final = ".gala/staged"
MAX_BYTES: Final = 4 * 2**30
"""Below the limits of S3 and Azure for one request."""


class ConditionalStore(Store):
    """A `Store` that can replace an object conditionally."""

    has_conditions = True
    """Whether the server obeys `If-Match`. If not, it is not sent."""
    _strips_quotes = False
    """Ceph RGW and DigitalOcean Spaces give an ETag in quotes, but accept it in `If-Match` only without them."""

    def try_conditions(self, path: str, content: bytes) -> None:
        """Find out how an S3 server takes `If-Match`, by rewriting an object of the caller's with its `content`."""
        trial = ConditionalStore(self.location)
        trial._proven = self._proven - {"create"}  # else a refusal would count as an outage
        self.has_conditions = False
        with contextlib.suppress(RequestRefusedError):
            for quote in ('"', ""):
                self._strips_quotes = not quote
                if trial._put_if(path, content, {"e_tag": f"{quote}{uuid.uuid4().hex}{quote}"}):
                    return  # it ignores the condition
                if trial._put_if(path, content, self._read_condition(path)):
                    self.has_conditions = True
                    return

    def try_replace(self, path: str, content: bytes | memoryview, confirm: Callable[[], object]) -> bool:
        """Call `confirm`, which may raise, and then write an object, unless another caller has written it since.

        Returns: whether it was written.
        """
        if self.location.scheme == "file":
            return self._rename_over(path, content, confirm)
        pacing.wait_for_turn(uri := f"{self.uri}/{path}")  # now, so that the write closely follows `confirm`
        if not self.has_conditions or len(content) > MAX_BYTES:
            confirm()
            self.write(path, content)
            return True
        condition = self._read_condition(path)
        confirm()
        if not (is_written := self._put_if(path, content, condition)):
            pacing.note_write(uri)  # that of the other caller
        return is_written

    def _read_condition(self, path: str) -> str | dict[str, Any]:
        """Return obstore's mode for a write that succeeds only while the object is as it is now."""
        try:
            found = self._send("read", lambda: self._client().head(self._key(path)), may_be_missing=True)
        except FileNotFoundError:
            return "create"
        condition = {key: found[key] for key in ("e_tag", "version") if found[key] is not None}
        if self._strips_quotes and "e_tag" in condition:
            condition["e_tag"] = condition["e_tag"].strip('"')
        return condition

    def _put_if(self, path: str, content: bytes | memoryview, mode: str | dict[str, Any]) -> bool:
        def put() -> bool:
            from obstore.exceptions import AlreadyExistsError, PreconditionError

            try:
                self._client(_choose_timeout(len(content))).put(self._key(path), content, mode=mode)
            except AlreadyExistsError, PreconditionError:
                return False
            return True

        return self._change("create", path, put)

    def _rename_over(self, path: str, content: bytes | memoryview, confirm: Callable[[], object]) -> bool:
        folder = f"{STAGED}/{hashlib.sha256(path.encode()).hexdigest()[:16]}"  # so that no search for `path` finds it
        staged = f"{folder}/{uuid.uuid4().hex}"
        self.write(staged, content, goal=path)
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
