"""`gala submit --output`, `--summary-json` and `--summary-markdown`: what a CI job gets when its run ends."""

from __future__ import annotations

import dataclasses
import os
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

from rich.console import Console

from gala.display.console import print_line
from gala.errors import GalaError, RunError, UsageError, summarise_error
from gala.remote import fetch, watch
from gala.remote.client import RemoteCluster
from gala.remote.files.destination import check_destination
from gala.remote.summary import RunSummary, summarise_run
from gala.remote.view import RunView
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.summaries import format_path

STDOUT: Final = "-"


@dataclass(frozen=True, kw_only=True, slots=True)
class Deliveries:
    """The requested download and summaries."""

    output: Path | None = None
    """The parent of the folder for the results."""
    json: str | None = None
    """A file to replace, or `STDOUT`."""
    markdown: str | None = None
    """A file to append to, as $GITHUB_STEP_SUMMARY expects, or `STDOUT`."""
    force: bool = False
    """Whether the results may replace another run in `output`."""

    @property
    def is_requested(self) -> bool:
        """Whether there is anything to deliver."""
        return any(each is not None for each in (self.output, self.json, self.markdown))

    @property
    def uses_stdout(self) -> bool:
        """Whether a summary goes to standard output. All other output then goes to standard error."""
        return STDOUT in (self.json, self.markdown)

    def check(self, cluster: RemoteCluster, name: str | None) -> None:
        """Refuse now what would otherwise fail after hours of training. `name` is None if it is yet to be generated.

        Raises: UsageError.
        """
        for flag, file in (("--summary-json", self.json), ("--summary-markdown", self.markdown)):
            if file == "":
                raise UsageError(f"{flag}: the file's name is empty; give a file, or - for standard output")
            if file is not None and file != STDOUT:
                _check_writable(flag, Path(file), is_folder=False)
        if self.json and self.markdown and os.path.realpath(self.json) == os.path.realpath(self.markdown):
            raise UsageError(f"--summary-json and --summary-markdown are both {self.json}; give each its own file")
        if self.output is not None:
            _check_writable("--output", self.output, is_folder=True)
            if name and os.path.lexists(self.output / name):
                directory = RunDirectory(self.output / name)
                if directory.is_live():
                    raise UsageError(f"{directory.path} belongs to an active local run; use another --output")
                check_destination(directory, RunView.from_document(cluster.find(name) or {}).identity, force=self.force)

    def write_summaries(self, summary: RunSummary) -> None:
        """Write the requested summaries, even if one of them fails. Raises: RunError."""
        failures = []
        for file, mode, content in ((self.json, "w", summary.to_json()), (self.markdown, "a", summary.to_markdown())):
            if file == STDOUT:
                sys.stdout.write(content)
            elif file is not None:
                try:
                    Path(file).parent.mkdir(parents=True, exist_ok=True)
                    with Path(file).open(mode, encoding="utf-8") as stream:  # in place: it may be a device or a pipe
                        stream.write(content)
                except OSError as error:
                    failures.append(f"the summary cannot be written to {file}: {error.strerror or error}")
        if failures:
            raise RunError("\n".join(failures))


def wait_and_deliver(
    cluster: RemoteCluster, run: RunView, deliveries: Deliveries, *, table: bool, timeout_seconds: float | None
) -> int:
    """Watch a run, download its results and write its summaries, whatever its outcome.

    Returns and raises as `watch.watch_run`. If the run succeeded, a failure to deliver is raised too.
    """
    console = Console(stderr=deliveries.uses_stdout)
    echo = partial(print_line, console)
    errors: list[GalaError] = []
    code, folder = 0, None

    def remember(latest: RunView) -> None:
        nonlocal run
        run = latest

    try:
        code = watch.watch_run(
            cluster,
            run.name,
            uid=run.uid,
            console=console,
            table=table,
            timeout_seconds=timeout_seconds,
            on_poll=remember,
            next_steps=deliveries.output is None,
        )
    except GalaError as error:
        errors.append(error)
    if deliveries.output is not None and run.ended and (run.final_model or run.storage_uri):
        try:
            folder = fetch.fetch_known_run(cluster, run, output=deliveries.output, force=deliveries.force, echo=echo)
        except GalaError as error:
            errors.append(RunError(f"the results of {run.name} were not downloaded: {summarise_error(error)}"))
    summary = dataclasses.replace(
        summarise_run(run, datetime.now(UTC)),
        output=None if folder is None else format_path(folder),
        error="; ".join(map(summarise_error, errors)) or ("interrupted; the run continues" if code else None),
    )
    try:
        deliveries.write_summaries(summary)
    except RunError as error:
        errors.append(error)
    if errors:
        for later in errors[1:]:
            print_line(Console(stderr=True), f"warning: {later}")
        raise errors[0]
    return code


def _check_writable(flag: str, path: Path, *, is_folder: bool) -> None:
    existing = next(each for each in (path, *path.absolute().parents) if each.exists())
    if existing.is_dir() != (is_folder or existing != path):
        what = "is a folder; give a file" if existing.is_dir() else "is not a folder"
        raise UsageError(f"{flag}: {existing} {what}")
    if not os.access(existing, os.W_OK):
        raise UsageError(f"{flag}: {existing} is not writable")
