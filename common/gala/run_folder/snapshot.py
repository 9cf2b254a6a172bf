"""The present state of a run in a folder: the launcher's own account while it runs, and else that of the files."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import time
import zlib
from pathlib import Path
from typing import Any, BinaryIO, Final

from pydantic import TypeAdapter

from gala.display import remarks, table
from gala.display.table import LearnerRow, RunSnapshot, describe_topology, format_duration
from gala.errors import UsageError
from gala.formats.run_events import RunEvent, read_events
from gala.formats.worker_status import LATEST_RETURN, MEAN_RETURN, SUCCESS_RATE, WorkerStatus
from gala.report import facts
from gala.report.read import LearnerRecords, Run, get_number, read_thinned_run
from gala.run_folder.rundir import CHECKSUMS_FILE, RunDirectory
from gala.run_folder.summaries import describe_judgement, describe_missing_score, format_evaluation
from gala.support.safe_json import number, text

OLD_SECONDS: Final = 60.0
"""A launcher that has published nothing for this long is reported."""
_STATES: Final = {"finished": "Succeeded", "failed": "Failed", "stopped": "Stopped", "suspended": "Suspended"}


class SnapshotFile:
    """Publishes a launcher's snapshots to other processes. The file is private to one version, and never stored.

    It is overwritten in place, so that a folder which is being removed gets no new entry. A checksum shows a torn read.
    """

    def __init__(self, directory: RunDirectory) -> None:
        self._path = directory.snapshot_file
        self._file: BinaryIO | None = None

    def write(self, snapshot: RunSnapshot) -> None:
        """Replace the snapshot, unless the disk is full."""
        content = json.dumps(dataclasses.asdict(snapshot)).encode()
        with contextlib.suppress(OSError):
            self._file = self._file or self._path.open("wb", buffering=0)
            self._file.seek(0)
            self._file.write(b"%08x %s\n" % (zlib.crc32(content), content))

    def close(self) -> None:
        """Remove the file."""
        if self._file is not None:
            with contextlib.suppress(OSError), self._file:
                self._path.unlink()


def read_live_snapshot(directory: RunDirectory) -> RunSnapshot | None:
    """Return the snapshot that the launcher shows in its terminal; None if no launcher of this version is active."""
    with contextlib.suppress(OSError, ValueError):
        for _attempt in range(3 if directory.is_live() else 0):
            checksum, _, content = directory.snapshot_file.read_bytes().partition(b"\n")[0].partition(b" ")
            if checksum == b"%08x" % zlib.crc32(content):
                snapshot = _make_parser().validate_python(json.loads(content))
                age = time.time() - directory.snapshot_file.stat().st_mtime
                if age < OLD_SECONDS or snapshot.state not in ("Running", "Degraded"):
                    return snapshot
                old = f"the figures are {format_duration(age)} old: gala run is paused, as by Ctrl-Z or a debugger"
                return dataclasses.replace(snapshot, warnings=[old, *snapshot.warnings])
    return None


def read_snapshot(run: Run) -> RunSnapshot:
    """Return the state of a run that `read_latest` has read, or of any fuller reading."""
    directory, recorded = RunDirectory(run.directory), text(run.state, "state")
    if recorded == "running" and (live := read_live_snapshot(directory)) is not None:
        return live
    card = facts.get_final_card(run)
    state = _STATES.get(recorded, "Succeeded" if card else "Unknown")
    if recorded == "running":
        is_copy = (run.directory / CHECKSUMS_FILE).exists() and not run.state.get("workerPids")
        state = "Running" if directory.is_live() else "Fetched" if is_copy else "Interrupted"
    events, by_rank = read_events(run.directory), {learner.rank: learner for learner in run.learners}
    failure = next((event.text for event in reversed(events) if event.kind == "failed"), "")
    topology = text(run.spec, "topology", "type") or "Ring"
    return RunSnapshot(
        name=run.name,
        state=state,
        algorithm=run.algorithm,
        environment=run.environment or text(run.spec, "trainer", "id"),
        topology=describe_topology(run.algorithm, topology, run.num_learners),
        learners=[_build_row(run, by_rank.get(it, LearnerRecords(rank=it)), state, events) for it in sorted(run.ranks)],
        global_steps=run.global_steps,
        total_steps=max(run.ends_at, run.global_steps) if run.ends_at else run.total_steps,
        wall_seconds=facts.get_duration(run),
        note=failure if state == "Failed" else "",
        run_return=number(facts.get_training_return(run)),
        success_rate=number(facts.get_training_mean(run, SUCCESS_RATE)),
        warnings=list(filter(None, [describe_missing_score(card) if state != "Running" else ""])),
        notices=facts.get_notices(run),
    )


def format_status(folder: Path) -> str:
    """Return the output of `gala status` for a run folder. Raises: UsageError if it is none."""
    if not (run := read_thinned_run(folder)).state and not run.learners:
        raise UsageError(f"{folder} holds no run; name a run's own folder, such as runs/NAME")
    snapshot = read_snapshot(run)
    rows = [("LEARNER", "HOST", "STATE", "STEPS", "RETURN", "RESTARTS", "")]
    for row in snapshot.learners:
        figures = table.format_count(row.steps), table.format_score(row.mean_return), str(row.restarts)
        rows.append((str(row.rank), row.node or "-", row.state, *figures, row.detail))
    lines = [f"{snapshot.name}: {snapshot.state}", table.format_progress_line(snapshot), snapshot.note]
    lines += table.format_columns(rows)
    if compared := describe_judgement(facts.get_final_card(run)):
        lines += (f"{mode} policy: {format_evaluation(each)}" for mode, each in facts.get_final_evaluation(run).items())
        lines += (f"{label}: {words}" for label, words in compared)
    lines += (f"warning: {each}" for each in snapshot.warnings)
    return "\n".join(filter(None, [*lines, *map(remarks.format_notice, snapshot.notices)]))


def _build_row(run: Run, learner: LearnerRecords, run_state: str, events: list[RunEvent]) -> LearnerRow:
    """Return a learner's row from whatever was recorded last about it: its end, a crash, or its training."""
    ends = [(get_number(it, "time"), text(it, "event"), "") for it in learner.events]
    ends = [end for end in ends if end[1] in ("finished", "stopped")]
    ends += ((it.time, "lost", it.text) for it in events if (it.kind, it.rank) == ("crashed", learner.rank))
    unended = {"Running": "training", "Succeeded": "lost" if learner.train else "stopped"}.get(run_state, "stopped")
    # The last train record is written just before the end, and a crash may be recorded in whole seconds.
    current = [end for end in ends if not end[0] < get_number(learner.last, "time") - 1]
    _, state, detail = max(current, default=(0.0, unended, ""))
    known: dict[str, Any] = {"state": state, "detail": detail, "restarts": facts.count_restarts(run, learner)}
    if not learner.train:
        return LearnerRow(rank=learner.rank, **known)
    shown = {**learner.last, MEAN_RETURN: learner.last.get(LATEST_RETURN)}
    return LearnerRow.from_status(WorkerStatus.read(shown), rank=learner.rank, **known)


@functools.cache
def _make_parser() -> TypeAdapter[RunSnapshot]:
    return TypeAdapter(RunSnapshot)
