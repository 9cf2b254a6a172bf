"""`Store`: the files under one URI. This is the only module that imports obstore, and it translates its errors."""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import IO, Any, Final

from gala.errors import describe_installation
from gala.storage import credentials
from gala.storage.errors import DeleteDeniedError, StorageError, StorageRefusedError
from gala.storage.uri import Location, parse_uri

PART_BYTES: Final = 5 * 2**20
"""A transfer holds a few parts of this size in memory. It is the smallest part that S3 accepts."""
SMALL_BYTES: Final = 2**18
"""Uploads up to this size have the short timeout."""
SHORT_TIMEOUT: Final = timedelta(seconds=10)
LONG_TIMEOUT: Final = timedelta(seconds=180)
"""For one part of an upload, which allows for an uplink of 0.5 Mbit/s."""

_STATUS: Final = re.compile(r"status code: (\d{3})([A-Za-z ]*)")
_CODE: Final = re.compile(r"<Code>(\w{1,64})</Code>")
_SERVER: Final = re.compile(r"Error performing \w+ (https?://)(?:[^/@\s]*@)?([^/?\s]+)(\S*)")
_METADATA_PATHS: Final = ("/latest/api/token", "/computeMetadata/", "/metadata/identity/")
_MISSING_BUCKET: Final = ("NoSuchBucket", "ContainerNotFound")
_TRANSIENT_CODES: Final = ("RequestTimeout", "NoSuchUpload", "IncompleteBody")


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
    """The files under one URI, by relative paths with slashes. A write is atomic.

    Every method raises StorageError for an outage and StorageRefusedError for wrong credentials or a missing bucket.
    OSError is about a local file.
    """

    def __init__(self, location: Location) -> None:
        self.location = location
        self.uri = str(location)
        self._clients: dict[timedelta, Any] = {}
        self._lock = threading.Lock()

    def list(self, prefix: str = "") -> dict[str, StoredFile]:
        """Return all files in the folder `prefix` and below it, by their paths relative to the store."""
        start = len(self._key("")) + bool(self.location.path)
        with self._translate_errors(may_be_missing=False):
            entries = self._client().list(self._key(prefix) or None).collect()
        return {each["path"][start:]: StoredFile(each["size"], each["last_modified"].timestamp()) for each in entries}

    def stat(self, path: str) -> StoredFile | None:
        """Return a file's size and time; None if it does not exist."""
        with contextlib.suppress(FileNotFoundError), self._translate_errors():
            found = self._client().head(self._key(path))
            return StoredFile(found["size"], found["last_modified"].timestamp())
        return None

    def size(self, path: str) -> int | None:
        """Return a file's size in bytes; None if it does not exist."""
        found = self.stat(path)
        return None if found is None else found.size

    def read(self, path: str, offset: int = 0) -> bytes | None:
        """Return a file's content from `offset`, which is 0 or less than its size; None if it does not exist."""
        options = {"range": {"offset": offset}} if offset else None
        with contextlib.suppress(FileNotFoundError), self._translate_errors():
            return bytes(self._client().get(self._key(path), options=options).bytes())
        return None

    def download(self, path: str, target: Path) -> bool:
        """Replace `target` atomically with a stored file, creating its folder. Return False if there is none."""
        try:
            with self._translate_errors():
                chunks = self._client().get(self._key(path)).stream(PART_BYTES)
        except FileNotFoundError:
            return False
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = target.with_name(f".{target.name}.{os.getpid()}-{threading.get_ident()}.partial")
        try:
            with partial.open("wb") as file:
                while True:
                    with self._translate_errors(may_be_missing=False):
                        chunk = next(chunks, None)
                    if chunk is None:
                        break
                    file.write(chunk)
            partial.replace(target)
        finally:
            partial.unlink(missing_ok=True)
        return True

    def write(self, path: str, content: bytes) -> None:
        """Create or replace a file."""
        timeout = SHORT_TIMEOUT if len(content) <= SMALL_BYTES else LONG_TIMEOUT
        with self._translate_errors(may_be_missing=False):
            self._client(timeout).put(self._key(path), content, chunk_size=PART_BYTES, max_concurrency=2)

    def create(self, path: str, content: bytes) -> bool:
        """Write a small file unless it exists, and return whether it was written. Of several callers, one succeeds."""
        with self._translate_errors(may_be_missing=False):
            from obstore.exceptions import AlreadyExistsError

            try:
                self._client().put(self._key(path), content, mode="create")
            except AlreadyExistsError:
                return False
        return True

    def upload(self, path: str, source: Path) -> None:
        """Store a local file, up to the size that it has now."""
        with source.open("rb") as file:
            self.upload_open(path, file, os.fstat(file.fileno()).st_size)

    def upload_open(self, path: str, file: IO[bytes], size: int) -> None:
        """Store the first `size` bytes of an open file, which may be deleted or appended to meanwhile."""
        parts = (os.pread(file.fileno(), min(PART_BYTES, size - at), at) for at in range(0, size, PART_BYTES))
        if size <= PART_BYTES:
            self.write(path, b"".join(parts))
            return
        with self._translate_errors(may_be_missing=False):
            self._client(LONG_TIMEOUT).put(self._key(path), parts, chunk_size=PART_BYTES, max_concurrency=2)

    def delete(self, path: str) -> None:
        """Delete a file if it exists. Raises: DeleteDeniedError, in place of StorageRefusedError."""
        try:
            with contextlib.suppress(FileNotFoundError), self._translate_errors():
                self._client().delete(self._key(path))
        except StorageRefusedError as error:
            raise DeleteDeniedError(f"cannot delete in {error}") from None
        if self.location.scheme == "file" and (folder := Path("/", self._key(path)).parent).name.startswith("step-"):
            with contextlib.suppress(OSError):  # an empty folder would look like a checkpoint
                folder.rmdir()

    def _key(self, path: str) -> str:
        return f"{self.location.path}/{path}".strip("/")

    def _client(self, timeout: timedelta = SHORT_TIMEOUT) -> Any:
        with self._lock:
            if timeout not in self._clients:
                self._clients[timeout] = _create_client(self.location, timeout)
            return self._clients[timeout]

    @contextlib.contextmanager
    def _translate_errors(self, *, may_be_missing: bool = True) -> Iterator[None]:
        """Translate obstore's errors. The cause is dropped: a server's response may repeat a key or a signature."""
        try:
            from obstore import exceptions
        except ImportError as error:
            raise StorageRefusedError(f"{self.uri} needs obstore; {describe_installation('cluster')}") from error
        try:
            yield
        except (exceptions.BaseError, OSError, ValueError) as error:
            is_missing = isinstance(error, FileNotFoundError | exceptions.NotFoundError)
            if may_be_missing and is_missing and not any(code in str(error) for code in _MISSING_BUCKET):
                raise FileNotFoundError from None
            raise _explain(self.location, str(error)) from None


def _create_client(location: Location, timeout: timedelta) -> Any:
    from obstore import exceptions, store

    if location.scheme == "file":
        return store.LocalStore()
    credentials.check_credentials(location)
    credentials.check_variables(location)
    options = {"connect_timeout": timedelta(seconds=5), "read_timeout": timeout, "timeout": timedelta(hours=6)}
    provider: Any = {"s3": store.S3Store, "gs": store.GCSStore, "az": store.AzureStore}[location.scheme]
    try:
        return provider(
            location.bucket,
            client_options=options | ({"allow_http": True} if credentials.has_plain_endpoint(location.scheme) else {}),
            retry_config={"max_retries": 3, "retry_timeout": timedelta(seconds=5)},  # callers outlast an outage
            # Not every server has DeleteObjects, and it reports a denial with status 200.
            **({"disable_bulk_delete": True} if location.scheme == "s3" else {}),
        )
    except (exceptions.BaseError, ValueError) as error:
        raise StorageRefusedError(
            f"{location}: the provider's settings are invalid ({_summarise(str(error))}); "
            f"check {credentials.describe_variables(location.scheme)}"
        ) from None


def _explain(location: Location, message: str) -> StorageError | StorageRefusedError:
    """Return the error for obstore's message, which is the only place that has the status of a failed listing."""
    if location.scheme == "file":
        is_permanent = re.search(r"os error (13|20|30|36)\b", message)  # EACCES, ENOTDIR, EROFS, ENAMETOOLONG
        return (StorageRefusedError if is_permanent else StorageError)(f"{location}: {_summarise(message)}")
    variables = credentials.describe_variables(location.scheme)
    server, status = _SERVER.search(message), _STATUS.search(message)
    code = found[1] if (found := _CODE.search(message)) else ""
    if server and any(path in server[3] for path in _METADATA_PATHS):
        return StorageRefusedError(f"{location}: there are no credentials, and the machine has none; set {variables}")
    if code in _MISSING_BUCKET:
        return StorageRefusedError(f"{location}: the bucket {location.bucket} does not exist; create it first")
    if "redirect without LOCATION" in message:
        return StorageRefusedError(f"{location}: the bucket is in another region; set AWS_REGION")
    if status is None:
        why = f"no response from {server[1]}{server[2]}" if server else _summarise(message)
        why += "; its TLS certificate is not trusted" if "InvalidCertificate" in message else ""
        return StorageError(f"{location} is unreachable: {credentials.redact(why)}")
    number, answer = int(status[1]), f"{status[1]} {code or status[2].strip()}"
    if number in (401, 403) or code in ("ExpiredToken", "InvalidToken"):
        return StorageRefusedError(f"{location}: access is denied ({answer}); check {variables} and their permissions")
    if (number >= 500 and number != 501) or number in (408, 409, 416, 429) or code in _TRANSIENT_CODES:
        return StorageError(f"{location} is failing: the server responds with {answer}")
    return StorageRefusedError(f"{location}: the request is refused ({answer}); check the bucket, endpoint and region")


def _summarise(message: str) -> str:
    """Return the first line of a message, without credentials and without the queries of URLs."""
    return re.sub(r"\?\S+", "", credentials.redact(message).partition("\n")[0])[:300]
