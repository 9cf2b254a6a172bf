"""A code bundle: a tar.gz of regular files, addressed by its SHA-256.

Only the files' names, contents and executable bits enter a bundle, so packing the same files again gives the same hash.
"""

from __future__ import annotations

import functools
import gzip
import hashlib
import io
import shutil
import stat
import tarfile
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Final

from humanize import naturalsize

from gala import names
from gala.code import manifest
from gala.code.manifest import Manifest
from gala.errors import UsageError
from gala.support import tar

MAX_BYTES: Final = 100 * 2**20
"""Limit on the files' total size before compression. Every pod downloads the bundle, and holds it in memory once."""
MAX_FILES: Final = 10_000
SIZE_REMEDY: Final = "list large files in .gitignore or .galaignore, and mount data from a volume"
_SHOWN: Final = 8
"""Names that a message lists before it counts the rest."""


@dataclass(frozen=True, kw_only=True)
class PackedBundle:
    """A packed bundle, with the facts that the user is told about it."""

    data: bytes = field(repr=False)
    files: tuple[str, ...] = ()
    """The relative POSIX paths, sorted; empty for a bundle that was read from a run's folder."""
    left_out: Mapping[str, str] = field(default_factory=dict)
    """The reason for each path that was not packed. A folder's path ends with a slash."""
    folder: Path | None = None
    """The user's folder, if the learners of a local run can work in it instead of an unpacked copy."""
    notes: tuple[str, ...] = ()
    """Warnings, and hints about what the user may expect to be shipped or installed."""

    @functools.cached_property
    def sha256(self) -> str:
        """The hash of `data`, in hexadecimal."""
        return hashlib.sha256(self.data).hexdigest()

    def describe(self) -> list[str]:
        """Return the lines that tell the user what the bundle holds and what it leaves out."""
        count = f"{len(self.files):,} file{'' if len(self.files) == 1 else 's'}"
        facts = f"{naturalsize(len(self.data), binary=True)}, sha256 {self.sha256[:12]}"
        lines = [f"code: {count}, {facts}: {_list(list(self.files))}" if self.files else f"code: as stored, {facts}"]
        for reason in dict.fromkeys(self.left_out.values()):
            lines.append(
                f"left out ({reason}): {_list([name for name, why in self.left_out.items() if why == reason])}"
            )
        return [*lines, *self.notes]


def locate(sha256: str) -> str:
    """Return a bundle's path relative to its run's folder or storage."""
    return f"{names.CODE_DIRECTORY}/{sha256}.tar.gz"


def pack(files: Mapping[str, Path | bytes]) -> bytes:
    """Return the bundle of the files, which are given by their relative POSIX paths in it.

    Raises: UsageError if a file is unreadable or a limit is exceeded.
    """
    packed = io.BytesIO()
    try:
        check_limits(
            {name: len(file) if isinstance(file, bytes) else file.stat().st_size for name, file in files.items()}
        )
        with (
            gzip.GzipFile(fileobj=packed, mode="wb", mtime=0, compresslevel=6) as compressed,
            tarfile.open(fileobj=compressed, mode="w", format=tarfile.PAX_FORMAT) as archive,
        ):
            for name, file in sorted(files.items()):
                content = file if isinstance(file, bytes) else file.read_bytes()
                member = tarfile.TarInfo(name)
                member.size = len(content)
                member.mode = 0o755 if isinstance(file, Path) and file.stat().st_mode & stat.S_IXUSR else 0o644
                archive.addfile(member, io.BytesIO(content))
    except OSError as error:
        raise UsageError(f"spec.code: {error.filename} cannot be read: {error.strerror}") from error
    return packed.getvalue()


def check_limits(sizes: Mapping[str, int]) -> None:
    """Raise UsageError, with the largest entries, if files of these sizes in bytes are too many or too large."""
    if len(sizes) > MAX_FILES:
        counts = Counter(name.partition("/")[0] for name in sizes)
        most = ", ".join(f"{name} ({count:,})" for name, count in counts.most_common(3))
        raise UsageError(
            f"spec.code: must have at most {MAX_FILES:,} files, got more; most are in {most}; {SIZE_REMEDY}"
        )
    if (total := sum(sizes.values())) > MAX_BYTES:
        totals: Counter[str] = Counter()
        for name, size in sizes.items():
            totals[name.partition("/")[0]] += size
        largest = ", ".join(f"{name} ({naturalsize(size, binary=True)})" for name, size in totals.most_common(3))
        raise UsageError(
            f"spec.code: must be at most {naturalsize(MAX_BYTES, binary=True)}, got "
            f"{naturalsize(total, binary=True)}; the largest parts are {largest}; {SIZE_REMEDY}"
        )


def verify(data: bytes, sha256: str, source: object) -> None:
    """Raise UsageError if the bundle that was read from `source` has another hash."""
    if (found := hashlib.sha256(data).hexdigest()) != sha256:
        raise UsageError(
            f"{source} is not the run's code: its SHA-256 is {found[:12]}, and spec.code.bundle.sha256 is "
            f"{sha256[:12]}; submit the run again from its folder"
        )


def unpack(data: bytes, target: Path) -> None:
    """Unpack a bundle into the new folder `target`, which appears only when it is complete.

    Raises:
        UsageError: the bundle is damaged or too large, or has a link, a device or a path that leaves the folder.
        OSError: the folder cannot be written.
    """
    partial = target.with_name(f".{target.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(mode=0o700, parents=True)
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
            tar.extract(file, partial, max_bytes=MAX_BYTES, max_files=MAX_FILES, keep_executable=True)
        partial.rename(target)
    except tar.ArchiveError as error:
        raise UsageError(f"the code bundle {error.problem}") from error
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def read_manifest(data: bytes) -> Manifest:
    """Return a bundle's manifest, which is empty if it has none. Raises: UsageError if either is damaged."""
    found = []

    def keep(member: tarfile.TarInfo, content: IO[bytes]) -> None:
        if member.name == manifest.FILE:
            found.append(content.read())

    try:
        with gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
            tar.read_files(file, keep, max_bytes=MAX_BYTES, max_files=MAX_FILES)
    except tar.ArchiveError as error:
        raise UsageError(f"the code bundle {error.problem}") from error
    return Manifest.from_bytes(found[-1]) if found else Manifest()


def is_copy(data: bytes, folder: Path) -> bool:
    """Return whether the bundle is valid and `folder` has every file of the user's in it, with the same content."""
    matches = []

    def compare(member: tarfile.TarInfo, content: IO[bytes]) -> None:
        matches.append(member.name == manifest.FILE or (folder / member.name).read_bytes() == content.read())

    try:
        with gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
            tar.read_files(file, compare, max_bytes=MAX_BYTES, max_files=MAX_FILES)
    except OSError, tar.ArchiveError:
        return False
    return all(matches)


def _list(paths: list[str]) -> str:
    """List paths in one line. If there are many, the files of a folder are counted instead."""
    if len(paths) > _SHOWN:
        counts = Counter("".join(path.partition("/")[:2]) for path in paths)
        only = {"".join(path.partition("/")[:2]): path for path in paths}
        paths = [only[top] if count == 1 else f"{top} ({count:,})" for top, count in counts.items()]
    shown = [path if path.isprintable() else ascii(path) for path in paths[:_SHOWN]]
    return ", ".join(shown) + (f" and {len(paths) - _SHOWN:,} more" if len(paths) > _SHOWN else "")
