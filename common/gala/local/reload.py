"""Live reloading of galarun.yaml. Users edit the file, and a second `gala run` passes its changes through it."""

from __future__ import annotations

from collections.abc import Callable

from gala import names
from gala.errors import SpecError
from gala.run_folder.changes import changed_fields, describe_changes, non_live_changes
from gala.run_folder.rundir import RunDirectory
from gala.spec import GalaRun


class LiveDocument:
    """The document of an active run. It is parsed again only if its inode, modification time or size changes."""

    def __init__(self, directory: RunDirectory, report: Callable[[str], None]) -> None:
        self._directory = directory
        self._report = report
        self._seen = (0, 0, 0)

    def write(self, run: GalaRun) -> None:
        """Write the document without treating it as a change. Raises: OSError."""
        self._directory.write_run(run)
        self._seen = self._signature()

    def read_changed(self, known: GalaRun) -> GalaRun | None:
        """Return the run in the file if it differs from `known` and the changes can be applied live, else None.

        Reports the changes, or the reason why they are ignored. Raises: OSError.
        """
        signature = self._signature()
        if signature == self._seen:
            return None
        self._seen = signature
        try:
            run = self._directory.read_run()
        except SpecError as error:
            self._report(f"{names.SPEC_FILE} is ignored: {error}")
            return None
        changes = changed_fields(known, run)
        if non_live := non_live_changes(changes):
            self._report(f"{names.SPEC_FILE} is ignored: an active run cannot change {describe_changes(non_live)}")
            return None
        if not changes:
            return None
        self._report(describe_changes(changes))
        return run

    def _signature(self) -> tuple[int, int, int]:
        try:
            status = self._directory.spec_file.stat()
        except FileNotFoundError:
            return (0, 0, 0)
        except OSError:  # an unresponsive file server does not mean that the file changed
            return self._seen
        return (status.st_ino, status.st_mtime_ns, status.st_size)
