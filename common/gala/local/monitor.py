"""The launcher's account of its run: it polls the workers, and tells the terminal, events.log and the dashboard."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

from gala import names
from gala.display import remarks
from gala.display.bottleneck import find_bottleneck
from gala.display.console import Display
from gala.display.table import ACTIVE_STATES, LOST_STATES, LearnerRow, RunSnapshot
from gala.formats import host_records, notices
from gala.formats.run_events import Kind, record_event
from gala.local import status
from gala.local.rollbacks import RollbackWatch
from gala.local.supervisor import Supervisor
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.snapshot import SnapshotFile
from gala.spec import GalaRun
from gala.support.safe_json import count, json_object, mapping

MEASURED_SECONDS: Final = 30.0
"""The time from the start of training to the line that names the bottleneck."""


class RunMonitor:
    """Builds the run's snapshots, and reports each warning, remark and event once."""

    def __init__(self, directory: RunDirectory, display: Display) -> None:
        self.poller = status.StatusPoller()
        self.rollbacks = RollbackWatch()
        self.global_steps = directory.saved_steps()
        self._directory, self._display, self._file = directory, display, SnapshotFile(directory)
        self._warnings: set[str] = set()
        self._remarks: set[str] = set()
        """The lines about the network and the notices that have been shown."""
        self._notices: dict[str, str] = {}
        self._faults: set[tuple[Kind, int]] = set()
        """The lasting faults of learners that have been recorded."""
        self._bottleneck_due: float | None = None

    def close(self) -> None:
        """End the polling, and withdraw the published snapshot."""
        self.poller.close()
        self._file.close()

    def show_remarks(self, lines: Iterable[str]) -> None:
        """Show those of the lines that have not been shown yet."""
        for line in remarks.take_new(lines, self._remarks):
            self._display.log(line)

    def show_remarks_of(self, document: Mapping[str, Any]) -> None:
        """Show the network and the new notices in a worker's status or a model card."""
        self.show_remarks(remarks.list_remarks(document, self._notices))

    def show_last_notices(self, rank: int, since: int) -> None:
        """Show the new notices of a failed learner's incarnations from `since` on. Its last status may lack some."""
        with contextlib.suppress(OSError), (self._directory.learner(rank) / names.METRICS_FILE).open("rb") as file:
            for record in (json_object(line) or {} for line in file if b'"notice"' in line):
                if (notice := notices.read_event(record)) and (count(record, "incarnation") or 0) >= since:
                    self.show_remarks_of(notices.write_notices([notice]))

    def observe(
        self, run: GalaRun, supervisor: Supervisor, ends_at: int | None, wall_seconds: float, note: str, now: float
    ) -> RunSnapshot:
        """Poll the workers, report what is new, and return the run's state."""
        learners, statuses = list(supervisor.learners.values()), self.poller.statuses
        self.poller.poll(learner.plan for learner in learners if learner.process and learner.process.pid)
        saved_steps = self._directory.saved_steps
        snapshot = status.build_snapshot(
            run, learners, statuses, self.global_steps, ends_at, wall_seconds, note, now, saved_steps
        )
        self.global_steps = snapshot.global_steps
        for polled in statuses.values():
            self.show_remarks_of(polled.status)
        hosts = {rank: mapping(polled.status, host_records.KEY) for rank, polled in statuses.items()}
        self.show_remarks_of(notices.write_notices(host_records.compare_packages(hosts)))
        before, self._warnings = self._warnings, {*snapshot.warnings, *status.collect_warnings(statuses)}
        for warning in self._warnings - before:
            self._display.log(warning)
        if rollback := self.rollbacks.check(supervisor, statuses, saved_steps, now):
            self._display.log(str(rollback))
            record_event(self._directory.path, "rollback", str(rollback))
        self._show_bottleneck(snapshot, run, now)
        self._record_faults(snapshot, supervisor, run.spec.gossip.peer_timeout_seconds)
        rows = [
            replace(row, detail=supervisor.unsaved_exits.get(row.rank, "")) if row.state in LOST_STATES else row
            for row in snapshot.learners
        ]
        # A learner's complaint stays in its last status after it has ended.
        working = {
            row.rank: statuses[row.rank]
            for row in rows
            if row.steps_per_second is not None or (row.state == "starting" and row.rank in statuses)
        }
        return replace(
            snapshot,
            learners=rows or [LearnerRow(rank=rank, state="starting") for rank in range(run.spec.learners)],
            warnings=[*snapshot.warnings, *sorted(status.collect_warnings(working))],
            notices=list(self._notices.values()),
        )

    def publish(self, snapshot: RunSnapshot) -> None:
        """Let other processes read the snapshot."""
        self._file.write(snapshot)

    def _show_bottleneck(self, snapshot: RunSnapshot, run: GalaRun, now: float) -> None:
        """Name the bottleneck once, when the learners have trained for long enough and have measured their time."""
        measuring = [row for row in snapshot.learners if row.state in ACTIVE_STATES]
        if measuring and self._bottleneck_due is None:
            self._bottleneck_due = now + MEASURED_SECONDS
        is_due = self._bottleneck_due is not None and now >= self._bottleneck_due
        if is_due and (bottleneck := find_bottleneck(measuring, run.document()["spec"])):
            self._bottleneck_due = math.inf
            self._display.log(f"bottleneck: {bottleneck}")

    def _record_faults(self, snapshot: RunSnapshot, supervisor: Supervisor, timeout_seconds: float) -> None:
        faults: set[tuple[Kind, int]] = set()
        for row in snapshot.learners:
            if row.state == "given up" and not supervisor.learners[row.rank].is_done:
                faults.add(("given-up", row.rank))
            elif row.state == "silent" and self.poller.unanswered_seconds.get(row.rank, 0.0) >= timeout_seconds:
                faults.add(("silent", row.rank))
        for kind, rank in sorted(faults - self._faults):
            record_event(self._directory.path, kind, f"learner {rank} is given up" if kind == "given-up" else "", rank)
        self._faults = faults
