"""The local run folder that `gala fetch` writes. A fetch replaces an earlier one, and keeps what the user has added."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from gala import names
from gala.errors import RunError, UsageError, translate_read_errors
from gala.formats.model_card import hash_model
from gala.run_folder.rundir import CHECKSUMS_FILE, RunDirectory, RunRecord
from gala.run_folder.summaries import format_path
from gala.storage.format import layout
from gala.support.arguments import spell_option, spell_switch
from gala.support.safe_json import json_file, mapping

_REWRITTEN: Final = (names.RUN_FILE, names.REPORT_FILE, CHECKSUMS_FILE)
"""Files that every fetch writes anew."""
_CHECKPOINTS: Final = f"learner-*/{names.CHECKPOINTS_DIRECTORY}/step-*"


def check_destination(directory: RunDirectory, uid: str, *, force: bool) -> None:
    """Check that the run with this uid may be fetched into `directory`, without changing anything.

    Raises: UsageError.
    """
    with translate_read_errors(directory.path):
        if not directory.path.exists() or directory.is_empty():
            return
        if not (directory.path / names.RUN_FILE).exists():
            remedy = f", {spell_switch('force')} does not remove it" if force else ""
            raise UsageError(
                f"{directory.path} exists and is not a run directory{remedy}; use another {spell_option('output')}"
            )
    if force:
        return
    remedy = f"{spell_switch('force')} replaces it, {spell_option('output', 'FOLDER')} keeps both"
    record = directory.read_record()
    if record is None or record.uid != uid:
        raise UsageError(f"{directory.path} holds another run; {remedy}")
    if _has_trained(directory):
        raise UsageError(f"{directory.path} has been trained on this machine; {remedy}")


def _has_trained(directory: RunDirectory) -> bool:
    """Return whether the folder has a checkpoint that no fetch has brought."""
    fetched = mapping(json_file(directory.path / CHECKSUMS_FILE), "files")
    known = {layout.checkpoint_of(path) for path in fetched}
    return any(each.relative_to(directory.path).as_posix() not in known for each in directory.path.glob(_CHECKPOINTS))


class Destination:
    """A locked run folder, and the scratch folder in which its new content is assembled."""

    def __init__(self, directory: RunDirectory, scratch: Path, uid: str) -> None:
        self.directory = directory
        self.content = scratch / "content"
        """The new content. Its parent is on the same file system as the run folder, and is removed afterwards."""
        self._uid = uid
        self.clear()

    def clear(self) -> None:
        """Empty `content`."""
        shutil.rmtree(self.content, ignore_errors=True)
        self.content.mkdir()

    def commit(self, record: RunRecord, echo: Callable[[str], None]) -> None:
        """Replace the folder's contents with `content`, or leave the previous contents on failure.

        run.json is written last. Until then the folder is not a run, and the next process that locks it restores the
        previous contents.
        """
        for name in (*_REWRITTEN, names.LOCK_FILE):
            (self.content / name).unlink(missing_ok=True)
        checksums = {path: hash_model(self.content / path) for path in _list_files(self.content)}
        renamed: dict[str, str] = {}
        if self._holds_same_run():
            earlier = mapping(json_file(self.directory.path / CHECKSUMS_FILE), "files")
            renamed = self._keep_other_files(dict(earlier))
            checksums = {**earlier, **checksums}
        listing = json.dumps({"format": 1, "files": checksums}, indent=2) + "\n"
        (self.content / CHECKSUMS_FILE).write_bytes(listing.encode())
        RunDirectory(self.content).protect_secrets()
        self.directory.set_aside()
        try:
            for entry in self.content.iterdir():
                shutil.move(entry, self.directory.path / entry.name)
            self.directory.write_record(record)
        except BaseException:
            self.directory.restore_replaced()
            raise
        self.directory.discard_replaced()
        for path, kept in renamed.items():
            echo(f"{path} was changed after the last fetch; it is kept as {format_path(self.directory.path / kept)}")

    def _holds_same_run(self) -> bool:
        """Return whether the folder is an earlier fetch of this run, as opposed to what --force replaces."""
        with contextlib.suppress(RunError):  # a damaged run.json
            record = self.directory.read_record()
            return record is not None and record.uid == self._uid and not _has_trained(self.directory)
        return False

    def _keep_other_files(self, fetched: dict[str, str]) -> dict[str, str]:
        """Link what the download lacks into `content`: the user's files, and those of learners that are gone.

        Returns the new path by the old one, for each file that the download replaces but that the user has changed.
        """
        old, renamed = self.directory.path, {}
        has_parameters = any(self.content.glob(_CHECKPOINTS)) or (self.content / layout.FINAL_MODEL).exists()
        for path in _list_files(old, with_folders=True):
            if has_parameters and path.split("/")[1:2] == [names.CHECKPOINTS_DIRECTORY] and path.startswith("learner-"):
                continue  # those of an earlier fetch
            if path in (*_REWRITTEN, names.LOCK_FILE) or path.startswith((".replaced", names.HEARTBEAT_PREFIX)):
                continue
            source, target = old / path, self.content / path
            if source.is_dir() and not source.is_symlink():
                target.mkdir(parents=True, exist_ok=True)
                continue
            if target.exists():
                # A folder that was fetched before checksums were recorded has no way to tell.
                if source.is_file() and (not fetched or hash_model(source) in (fetched.get(path), hash_model(target))):
                    continue
                names_free = (f"{path}.local{number or ''}" for number in itertools.count())
                renamed[path] = next(name for name in names_free if not os.path.lexists(old / name))
                target = self.content / renamed[path]
            try:
                os.link(source, target, follow_symlinks=False)
            except OSError, NotImplementedError:  # a file system without hard links
                shutil.copy2(source, target, follow_symlinks=False)
        return renamed


@contextlib.contextmanager
def open_destination(path: Path, uid: str, *, force: bool) -> Iterator[Destination]:
    """Lock the folder `path` for a fetch of the run with this uid. A fetch that fails leaves no new folder.

    Args:
        force: replace a different run, or one that was trained on this machine.

    Raises:
        UsageError: the folder is in use, or holds something else.
        RunError: it cannot be written.
    """
    directory = RunDirectory(path)
    is_new = not os.path.lexists(directory.path)
    if not directory.acquire():
        raise UsageError(f"{directory.path} belongs to an active local run; use another {spell_option('output')}")
    try:
        directory.recover_interrupted_move()
        check_destination(directory, uid, force=force)
        for leftover in path.parent.glob(f".{path.name}.*"):  # from a fetch that was killed
            shutil.rmtree(leftover, ignore_errors=True)
        with tempfile.TemporaryDirectory(prefix=f".{path.name}.", dir=path.parent) as scratch:
            yield Destination(directory, Path(scratch), uid)
    except OSError as error:
        raise RunError(f"{directory.path} cannot be written: {error.strerror or error}") from error
    finally:
        with contextlib.suppress(OSError):
            if is_new and directory.is_empty():
                directory.remove()
        directory.release()


def _list_files(folder: Path, *, with_folders: bool = False) -> Iterator[str]:
    """Yield the relative paths below `folder`, parents first, without following links. Raises: OSError."""
    for entry in sorted(folder.iterdir()):
        is_folder = entry.is_dir() and not entry.is_symlink()
        if with_folders or not is_folder:
            yield entry.name
        if is_folder:
            yield from (f"{entry.name}/{path}" for path in _list_files(entry, with_folders=with_folders))
