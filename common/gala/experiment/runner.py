"""The main loop of `gala experiment`: starts runs, polls them and records their status until all have ended.

The loop is single-threaded and leaves processes and clusters to the backend. It reads finished work from the folder, so
the same command resumes after a stop, a crash or a reboot.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Final

from rich.console import Console

from gala.display import remarks
from gala.display.console import Display, print_line
from gala.display.table import format_columns
from gala.errors import (
    GalaError,
    LoginError,
    RunError,
    UnreachableError,
    UsageError,
    describe_io_error,
    summarise_error,
)
from gala.experiment.backend import ExperimentBackend, RunProgress
from gala.experiment.folder import ExperimentFolder
from gala.experiment.matrix import Expansion, PlannedRun
from gala.experiment.table import build_live_view, format_progress_line
from gala.formats.experiment_index import RunEntry
from gala.processes.signals import Interrupts
from gala.report.comparison import tabulate
from gala.report.experiment import read_experiment
from gala.report.read import read_latest
from gala.run_folder import summaries
from gala.spec.checks.advice import list_training_advice
from gala.support.plural import format_plural
from gala.support.safe_json import count, json_file, text

MAX_NAMED: Final = 5
"""The largest number of runs that one message lists."""
POLL_SECONDS: Final = 0.5
LINE_SECONDS: Final = 30.0
RECORD_SECONDS: Final = 10.0
"""Between writes of experiment.json while no run changes state."""
KILL_SECONDS: Final = 20.0
"""From the second stop request until the runs are killed."""
UNREACHABLE_SECONDS: Final = 600.0


def run_experiment(
    expansion: Expansion,
    folder: ExperimentFolder,
    backend: ExperimentBackend,
    *,
    console: Console,
    force: bool = False,
    definition: str = "",
) -> int:
    """Run the experiment's remaining runs. Return the exit code: 0 if all finished, 128 + signal if interrupted.

    Args:
        force: restart the runs whose stored document differs from the planned one.
        definition: the text for experiment.yaml.

    Raises:
        UsageError: the folder is in use or holds runs of another definition, or the cluster requires a new login.
        RunError: some runs failed.
    """
    folder.acquire()
    try:
        return _Runner(expansion, folder, backend, console, force).run_to_end(definition)
    except OSError as error:
        raise RunError(describe_io_error("the experiment", error)) from error
    finally:
        folder.release()


def load_statuses(expansion: Expansion, folder: ExperimentFolder) -> None:
    """Fill the expansion's index with each run's status on disk, without writing anything.

    A run that is stored with another definition counts as waiting, with the differences as its reason.
    """
    stored = folder.read_entries()
    for run in expansion.runs:
        entry, status = run.entry, folder.read_status(run)
        if status.changes:
            status = RunProgress(state="waiting", reason=status.changes)
        _update_entry(entry, status)
        if entry.state == "interrupted" and folder.run_directory(run.name).is_live():
            entry.state = "running"
        if entry.state == "failed":
            entry.reason = entry.reason or text(stored, entry.name, "reason")


class _Runner:
    def __init__(
        self, expansion: Expansion, folder: ExperimentFolder, backend: ExperimentBackend, console: Console, force: bool
    ) -> None:
        self._index = expansion.index
        self._folder = folder
        self._backend = backend
        self._console = console
        self._force = force
        self._runs = expansion.runs
        self._queue: deque[PlannedRun] = deque()
        self._active: list[PlannedRun] = []
        self._to_restart: set[str] = set()
        self._blocked: set[str] = set()
        """Runs that have had to wait, so that the reason is printed only once."""
        self._remarks: set[str] = set()
        """The lines about networks and notices that have been shown. Runs that share one show it once."""
        self._interrupts = Interrupts()
        self._display = Display(console, line_seconds=LINE_SECONDS)
        self._note = ""
        self._last_write = float("-inf")
        self._last_contact = time.monotonic()

    def run_to_end(self, definition: str) -> int:
        self._load_state()
        self._folder.write_definition(definition)
        try:
            with self._interrupts, self._display:
                self._announce_start()
                for advice in sorted({line for each in self._queue for line in list_training_advice(each.run.spec)}):
                    self._remarks.add(notice := remarks.format_notice(advice))
                    self._display.log(notice)
                self._loop()
        except BaseException:
            self._backend.kill()
            raise
        finally:
            self._write_index()
        return self._conclude()

    def _load_state(self) -> None:
        """Sort the runs into finished, active and queued. Raises: UsageError if stored runs have another definition."""
        changed: list[str] = []
        stored = self._folder.read_entries()
        for run in self._runs:
            run.entry.side_by_side = count(stored, run.name, "sideBySide") or 0
            status = self._backend.sight(run)
            if status.changes:
                changed.append(f"{run.name}: {status.changes}")
                self._to_restart.add(run.name)
                run.entry.side_by_side = 0
                status = RunProgress(state="waiting")
            _update_entry(run.entry, status)
            if status.state == "running":
                self._active.append(run)
            elif status.state != "finished":
                self._queue.append(run)
            elif text(stored, run.name, "state") != "finished":  # the poll may have just fetched it, which is slow
                self._report_end(run)
            if status.state == "failed":  # it will be retried, and counts as waiting until then
                _update_entry(run.entry, replace(status, state="waiting", reason=""))
        if changed and not self._force:
            head = (
                f"{len(changed)} of {len(self._runs)} runs exist with another definition; --force starts those over"
                " (deletes their results), another metadata.name keeps both"
            )
            raise UsageError("\n".join([head, *_truncate(changed)]))

    def _loop(self) -> None:
        num_signals = 0
        repeated_at = float("inf")
        while True:
            now = time.monotonic()
            if len(self._interrupts.received) > num_signals:
                num_signals = len(self._interrupts.received)
                if self._backend.goes_on or not self._active:
                    return
                if self._interrupts.is_repeated:
                    repeated_at = min(repeated_at, now)
                self._note = "stopping: the runs are writing checkpoints; a second Ctrl-C kills them"
                self._display.log(self._note)
                self._backend.stop()
            if num_signals and (now - repeated_at >= KILL_SECONDS or num_signals >= 3):
                self._backend.kill()
            self._poll(now)
            if not num_signals:
                self._start_queued()
            self._show(now)
            if not self._active and (num_signals or not self._queue):
                return
            self._interrupts.wait(POLL_SECONDS)

    def _poll(self, now: float) -> None:
        for run in list(self._active):
            if self._interrupts.received and self._backend.goes_on:
                return  # a poll may fetch a run, which is slow
            entry = run.entry
            try:
                status = self._backend.sight(run)
                self._last_contact = now
            except UnreachableError as error:
                self._tolerate_outage(error)
                return
            except LoginError:
                raise
            except GalaError as error:
                status = RunProgress(state="failed", reason=summarise_error(error), steps=entry.steps)
            if self._backend.goes_on:  # its only note is that of an outage
                self._note = ""
            before = entry.state
            _update_entry(entry, status)
            self._show_remarks(run, status.remarks)
            if entry.state == "running":
                continue
            self._active.remove(run)
            if entry.state != before and not self._interrupts.received:
                self._report_end(run)
            self._write_index()

    def _show_remarks(self, run: PlannedRun, lines: Iterable[str]) -> None:
        for line in remarks.take_new(lines, self._remarks):
            self._display.log(f"{run.name}: {line}")

    def _report_end(self, run: PlannedRun) -> None:
        card = (
            json_file(self._folder.run_directory(run.name).card_file)
            if run.entry.state in ("finished", "failed")
            else {}
        )
        self._show_remarks(run, remarks.list_remarks(card))
        self._display.log(f"{run.name} {_describe_end(run.entry)}")
        for label, words in summaries.describe_judgement(card):
            self._display.log(f"{run.name}: {label}: {words}")

    def _start_queued(self) -> None:
        for _ in range(len(self._queue)):
            if self._interrupts.received or not self._backend.has_room(len(self._active)):
                return
            run = self._queue.popleft()
            name, entry = run.name, run.entry
            resumed = entry.state == "interrupted"
            try:
                obstacle = self._backend.start(run, afresh=name in self._to_restart)
            except UnreachableError as error:
                self._queue.appendleft(run)
                self._tolerate_outage(error)
                return
            except LoginError:
                raise
            except GalaError as error:
                _update_entry(entry, RunProgress(state="failed", reason=summarise_error(error), steps=entry.steps))
                self._display.log(f"{name} {_describe_end(entry)}")
                continue
            self._last_contact = time.monotonic()
            if obstacle:
                self._queue.append(run)
                if name not in self._blocked:
                    self._blocked.add(name)
                    self._display.log(f"{name}: {obstacle}; waiting")
                continue
            entry.state, entry.reason = "running", ""
            entry.side_by_side = max(entry.side_by_side, self._backend.side_by_side)
            self._active.append(run)
            self._display.log(f"{name} {'resumes' if resumed else 'starts'}")
            self._write_index()

    def _tolerate_outage(self, error: UnreachableError) -> None:
        """Show `error` as a note, or raise it if the cluster has been unreachable for too long."""
        if time.monotonic() - self._last_contact >= UNREACHABLE_SECONDS:
            raise error
        self._note = f"{error}; waiting for it"

    def _show(self, now: float) -> None:
        if now - self._last_write >= RECORD_SECONDS:
            self._write_index()
        at_once = max(1, len(self._active))
        self._display.draw(
            lambda rows: build_live_view(self._index, at_once=at_once, note=self._note, max_rows=rows),
            partial(format_progress_line, self._index, at_once=at_once) if self._active or self._queue else None,
            now=now,
        )

    def _announce_start(self) -> None:
        done = sum(entry.state == "finished" for entry in self._index.runs)
        already_done = f", {done} of them done already" if done else ""
        where = summaries.format_path(self._folder.path)
        runs = format_plural(len(self._runs), "run")
        self._display.log(f"{self._index.name}: {runs}{already_done}; output goes to {where}")
        if self._backend.side_by_side > 1:
            self._display.log(
                f"up to {self._backend.side_by_side} runs share this machine: "
                "their wall-clock time, energy and throughput are not comparable with those of a single run"
            )

    def _conclude(self) -> int:
        entries = self._index.runs
        failed = [entry for entry in entries if entry.state == "failed"]
        done = sum(entry.state == "finished" for entry in entries)
        if self._interrupts.received:
            how = "the runs in the cluster continue" if self._backend.goes_on else "stopped"
            self._display.log(f"{how}; {done} of {len(entries)} runs are done; the same command resumes")
            return self._interrupts.exit_code
        # Write the report even if runs failed: its figures show the others and name the missing ones.
        page, reason = summaries.write_report(self._folder.path)
        report = f"  {'report':<15} {summaries.format_path(page) if page else reason}"
        if any(entry.state != "finished" for entry in entries):
            self._print_rankings()
            print_line(self._console, report)
        if failed:
            head = f"{len(failed)} of {len(entries)} runs have failed, {done} are done; the same command tries again"
            raise RunError("\n".join([head, *_truncate([f"{entry.name}: {entry.reason}" for entry in failed])]))
        interrupted = [entry.name for entry in entries if entry.state != "finished"]
        if interrupted:
            raise RunError(
                f"{len(interrupted)} of {len(entries)} runs were stopped externally, such as {interrupted[0]}; "
                "the same command resumes"
            )
        subject = "its run is" if len(entries) == 1 else f"all {len(entries)} runs are"
        print_line(self._console, f"{self._index.name}: {subject} done.")
        self._print_rankings()
        print_line(self._console, report)
        print_line(self._console, f"  {'figures':<15} {', '.join(self._index.figures)}")
        return 0

    def _print_rankings(self) -> None:
        with contextlib.suppress(UsageError):  # the disk was too full for the index
            for environment, ranks in read_experiment(self._folder.path, read_latest).rank_settings().items():
                table = (f"  {line}" for line in format_columns(tabulate(ranks)))
                for line in (
                    "",
                    f"  {environment}: final scores, as mean ± standard deviation of the seeds",
                    *table,
                    "",
                ):
                    print_line(self._console, line)

    def _write_index(self) -> None:
        self._last_write = time.monotonic()
        try:
            self._folder.write_index(self._index)
        except OSError as error:
            # A full disk must not end healthy runs.
            self._display.log(f"the index cannot be written: {error.strerror}")


def _update_entry(entry: RunEntry, status: RunProgress) -> None:
    entry.state, entry.reason = status.state, status.reason
    entry.steps, entry.wall_seconds = status.steps, status.wall_seconds


def _describe_end(entry: RunEntry) -> str:
    match entry.state:
        case "finished":
            return "is done"
        case "failed":
            return f"has failed: {entry.reason}"
        case _:
            return "was stopped" + (f": {entry.reason}" if entry.reason else "")


def _truncate(lines: list[str]) -> list[str]:
    """Return the first `MAX_NAMED` lines, followed by a count of the rest."""
    more = len(lines) - MAX_NAMED
    return [*lines[:MAX_NAMED], f"... and {more} more"] if more > 0 else lines
