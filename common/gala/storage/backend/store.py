"""`Store`: the files under one URI. It makes obstore's requests, as does `conditional`, and translates its errors."""

from __future__ import annotations

import contextlib
import logging
import os
import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import IO, Any, Final, Literal

from gala.errors import GalaError, describe_installation
from gala.storage.backend import credentials, errors, libraries, pacing, privacy
from gala.storage.backend.diagnosis import Cause, Diagnosis, SourceError, diagnose, diagnose_source, summarise
from gala.storage.backend.errors import (
    DeleteDeniedError,
    RequestRefusedError,
    StorageError,
    StorageRefusedError,
    ThrottledError,
)
from gala.storage.backend.uri import Location, parse_uri

log = logging.getLogger(__name__)

PART_BYTES: Final = 5 * 2**20
"""A transfer holds a few parts of this size in memory. It is the smallest part that S3 accepts."""
SMALL_BYTES: Final = 2**18
"""Uploads up to this size have the short timeout."""
SHORT_TIMEOUT: Final = timedelta(seconds=10)
LONG_TIMEOUT: Final = timedelta(seconds=180)
"""For one part of an upload, which allows for an uplink of 0.5 Mbit/s."""
RETRIES: Final = 3
"""obstore's own, within seconds. It is the callers that outlast an outage."""
THROTTLED_RETRIES: Final = 3
"""For a change that is answered with 429, as when another process has just written the same key."""
CREDENTIALS_SECONDS: Final = 20.0
"""A first request waits this long for a failing source of credentials. On a new pod, GKE's needs several seconds."""

_Kind = Literal["list", "read", "write", "create", "replace", "delete"]

_proven: Final[dict[tuple[Location, int], set[_Kind]]] = {}
"""The kinds of requests that have succeeded in this process, by location and the provider's settings."""


@dataclass(frozen=True, slots=True)
class StoredFile:
    """An entry of a listing."""

    size: int
    modified: float
    """Unix time, by the storage's clock."""


def open_store(uri: str) -> Store:
    """Return the files under `uri`, without a request.

    Raises: StorageRefusedError if the URI is invalid, or if there can be no credentials.
    """
    location = parse_uri(uri)
    credentials.check_credentials(location)
    return Store(location)


class Store:
    """The files under one URI, by relative paths with slashes. A write is atomic, and waits for its turn (`pacing`).

    Every method raises StorageError for an outage and StorageRefusedError for wrong credentials or a missing bucket.
    Once a kind of request has succeeded in this process, its refusal is a StorageError too, with the same message:
    credentials are rotated, and policies are repaired. OSError is about a local file.
    """

    def __init__(self, location: Location) -> None:
        self.location = location
        self.uri = str(location)
        self._clients: dict[timedelta, tuple[Any, Callable[[], object] | None]] = {}
        self._lock = threading.Lock()
        self._proven = _proven.setdefault((location, credentials.identify_settings(location.scheme)), set())

    def list(self, prefix: str = "") -> dict[str, StoredFile]:
        """Return all files in the folder `prefix` and below it, by their paths relative to the store."""
        start = len(self._key("")) + bool(self.location.path)
        entries = self._send("list", lambda: self._client().list(self._key(prefix) or None).collect())
        return {each["path"][start:]: StoredFile(each["size"], each["last_modified"].timestamp()) for each in entries}

    def stat(self, path: str) -> StoredFile | None:
        """Return a file's size and time; None if it does not exist."""
        try:
            found = self._send("read", lambda: self._client().head(self._key(path)), may_be_missing=True)
        except FileNotFoundError:
            return None
        except RequestRefusedError:
            self.list(path)  # the response to HEAD has no body, so only another request can name a cause like the clock
            raise
        return StoredFile(found["size"], found["last_modified"].timestamp())

    def size(self, path: str) -> int | None:
        """Return a file's size in bytes; None if it does not exist."""
        found = self.stat(path)
        return None if found is None else found.size

    def read(self, path: str, offset: int = 0) -> bytes | None:
        """Return a file's content from `offset`, which is 0 or less than its size; None if it does not exist."""
        options = {"range": {"offset": offset}} if offset else None
        with contextlib.suppress(FileNotFoundError):
            key = self._key(path)
            return bytes(
                self._send("read", lambda: self._client().get(key, options=options).bytes(), may_be_missing=True)
            )
        return None

    def download(self, path: str, target: Path) -> bool:
        """Replace `target` atomically with a stored file, creating its folder. Return False if there is none."""
        try:
            response = self._send("read", lambda: self._client().get(self._key(path)), may_be_missing=True)
        except FileNotFoundError:
            return False
        chunks = response.stream(PART_BYTES)
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = target.with_name(f".{target.name}.{os.getpid()}-{threading.get_ident()}.partial")
        try:
            with partial.open("wb") as file:
                while (chunk := self._send("read", lambda: next(chunks, None))) is not None:
                    file.write(chunk)
            partial.replace(target)
        finally:
            partial.unlink(missing_ok=True)
        return True

    def write(self, path: str, content: bytes | memoryview, *, goal: str = "") -> None:
        """Create or replace a file. `goal` is the path to which it is going to be renamed, if any."""
        timeout = SHORT_TIMEOUT if len(content) <= SMALL_BYTES else LONG_TIMEOUT
        self._change("write", path, lambda: self._put(path, content, timeout, goal))

    def replace(self, path: str, content: bytes) -> None:
        """Write a small file that is known to exist. That can need another permission than writing a new one."""
        self._change("replace", path, lambda: self._put(path, content, SHORT_TIMEOUT))

    def create(self, path: str, content: bytes) -> bool:
        """Write a small file unless it exists, and return whether it was written. Of several callers, one succeeds."""

        def put() -> bool:
            from obstore.exceptions import AlreadyExistsError

            try:
                if self.location.scheme == "file" and privacy.is_private(path, content):
                    privacy.write_private(Path("/", self._key(path)), content, is_new=True)
                else:
                    self._client().put(self._key(path), content, mode="create")
            except AlreadyExistsError, FileExistsError:
                return False
            return True

        return self._change("create", path, put)

    def upload(self, path: str, source: Path) -> None:
        """Store a local file, up to the size that it has now."""
        with source.open("rb") as file:
            self.upload_open(path, file, os.fstat(file.fileno()).st_size)

    def upload_open(self, path: str, file: IO[bytes], size: int) -> None:
        """Store the first `size` bytes of an open file, which may be deleted or appended to meanwhile."""

        def read_parts() -> Iterator[bytes]:
            return (os.pread(file.fileno(), min(PART_BYTES, size - at), at) for at in range(0, size, PART_BYTES))

        if size <= PART_BYTES:
            self.write(path, b"".join(read_parts()))
        else:
            self._change("write", path, lambda: self._put(path, read_parts(), LONG_TIMEOUT))

    def delete(self, path: str) -> None:
        """Delete a file if it exists. Raises: DeleteDeniedError if that is not permitted or not implemented."""
        with contextlib.suppress(FileNotFoundError):
            self._change("delete", path, lambda: self._client().delete(self._key(path)))
        if self.location.scheme == "file" and (folder := Path("/", self._key(path)).parent).name.startswith("step-"):
            with contextlib.suppress(OSError):  # an empty folder would look like a checkpoint
                folder.rmdir()

    def _key(self, path: str) -> str:
        return f"{self.location.path}/{path}".strip("/")

    def _put(
        self, path: str, content: bytes | memoryview | Iterator[bytes], timeout: timedelta, goal: str = ""
    ) -> None:
        if self.location.scheme == "file" and privacy.is_private(goal or path, content):
            privacy.write_private(Path("/", self._key(path)), content)
        else:
            self._client(timeout).put(self._key(path), content, chunk_size=PART_BYTES, max_concurrency=2)

    def _client(self, timeout: timedelta = SHORT_TIMEOUT) -> Any:
        with self._lock:
            if timeout not in self._clients:
                self._clients[timeout] = _create_client(self.location, timeout)
            client, source = self._clients[timeout]
        if source is not None:
            source()  # here, because obstore would turn its error into text
        return client

    def _change(self, kind: _Kind, path: str, request: Callable[[], object]) -> bool:
        """Make a request that changes a file. Return False if the request does, because its condition has failed."""
        uri, retries = f"{self.uri}/{path}", THROTTLED_RETRIES
        while True:
            if kind != "delete" or self.location.scheme == "gs":  # only GCS counts a deletion as a write
                pacing.wait_for_turn(uri)
            try:
                is_done = self._send(kind, request, may_be_missing=kind == "delete") is not False
            except ThrottledError:
                pacing.note_write(uri, random.SystemRandom().uniform(1, 2))  # processes that collide must part
                if not retries:
                    raise
                retries -= 1
                pacing.wait_for_turn(uri)
            else:
                if is_done and kind != "delete":
                    pacing.note_write(uri)
                return is_done

    def _send[Result](self, kind: _Kind, request: Callable[[], Result], *, may_be_missing: bool = False) -> Result:
        """Make a request, and translate obstore's errors. With `may_be_missing`, that can be FileNotFoundError."""
        try:
            from obstore import exceptions
        except ImportError as error:
            raise StorageRefusedError(f"{self.uri} needs obstore; {describe_installation('cluster')}") from error
        deadline, failures = time.monotonic() + CREDENTIALS_SECONDS, 0
        while True:
            try:
                result = request()
            except SourceError as error:
                found = diagnose_source(self.location, error)
            except (exceptions.BaseError, OSError, ValueError) as error:
                is_not_found = isinstance(error, FileNotFoundError | exceptions.NotFoundError)
                found = diagnose(self.location, str(error), is_not_found=is_not_found)
            else:
                self._proven.add(kind)
                return result
            # Raised outside the handler, without a cause: a server's response may repeat a key or a signature.
            if found.cause is Cause.NOT_FOUND and may_be_missing:
                self._proven.add(kind)
                raise FileNotFoundError
            if found.cause is not Cause.CREDENTIALS_OUTAGE or self._proven or time.monotonic() >= deadline:
                raise self._choose_error(kind, found)
            if not failures:
                log.warning("%s; retrying", found.message)
            failures += 1
            time.sleep(errors.backoff_seconds(failures))

    def _choose_error(self, kind: _Kind, found: Diagnosis) -> GalaError:
        if found.cause is Cause.THROTTLED:
            return ThrottledError(found.message)
        if found.cause in (Cause.OUTAGE, Cause.CREDENTIALS_OUTAGE):
            return StorageError(found.message)
        if found.cause is Cause.SETTINGS:  # any request that has succeeded proves them
            return (StorageError if self._proven else StorageRefusedError)(found.message)
        message = f"cannot {kind} files in {found.message}"
        if kind == "delete":
            return DeleteDeniedError(message)
        return (StorageError if kind in self._proven else RequestRefusedError)(message)


def _create_client(location: Location, timeout: timedelta) -> tuple[Any, Callable[[], object] | None]:
    """Return obstore's client, and its credential provider if it has one."""
    from obstore import exceptions, store

    if location.scheme == "file":
        return store.LocalStore(), None
    credentials.check_variables(location)
    source = libraries.find_source(location.scheme)
    profile: Mapping[str, str | None] = {}
    if isinstance(source, libraries.AwsProfile):
        profile, source = source.settings, source if source.has_credentials else None
    credentials.check_credentials(location, may_have_profile=source is not None)
    settings, options = credentials.build_client_settings(location, profile)
    options |= {"connect_timeout": timedelta(seconds=5), "read_timeout": timeout, "timeout": timedelta(hours=6)}
    if location.scheme == "s3":
        # Not every server has DeleteObjects, and it reports a denial with status 200.
        settings["disable_bulk_delete"] = True
    retries = {"max_retries": RETRIES, "retry_timeout": timedelta(seconds=5)}
    build: Any = {"s3": store.S3Store, "gs": store.GCSStore, "az": store.AzureStore}[location.scheme]
    try:
        client = build(
            location.bucket, client_options=options, retry_config=retries, credential_provider=source, **settings
        )
    except (exceptions.BaseError, ValueError) as error:
        remedy = f"check {credentials.describe_variables(location.scheme)}"
        if location.scheme == "az" and "AZURE_STORAGE_ACCOUNT_NAME" not in os.environ:
            remedy = "set AZURE_STORAGE_ACCOUNT_NAME, which every kind of credentials needs: az:// names a container"
        raise StorageRefusedError(
            f"{location}: the provider's settings are invalid ({summarise(str(error))}); {remedy}"
        ) from None
    return client, source
