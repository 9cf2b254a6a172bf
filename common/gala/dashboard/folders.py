"""The runs in this machine's folders. The learners of an active run are asked for their /status."""

from __future__ import annotations

import contextlib
import math
import shlex
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any, Final

from gala import names
from gala.dashboard.history import RECORD_SECONDS, build_history, read_return
from gala.dashboard.model import LOG_LINES, Event, History, RunDetail, RunRow, list_results
from gala.dashboard.ring import ACTIVE, Report, build_ring
from gala.errors import GalaError, NotFoundError
from gala.formats import worker_status
from gala.formats.complaints import read_complaints
from gala.formats.notices import read_event, read_notices, select_notices
from gala.local.status import fetch_status
from gala.plan import LearnerPlan, RunPlan
from gala.processes.ports import LOOPBACK
from gala.remote.files.destination import CHECKSUMS_FILE
from gala.report.clock import load_run
from gala.report.read import Run, get_number, read_latest
from gala.report.thinning import iter_lines_backwards
from gala.run_folder.logs import read_crashes
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.summaries import describe_missing_score, format_path
from gala.support.safe_json import count, number, text

MAX_DEPTH: Final = 3
"""Runs are found this many levels below a folder; those of an experiment are in subfolders."""
MAX_REQUESTS: Final = 32
MAX_LINE_BYTES: Final = 4000
MAX_COMPLAINTS: Final = 3
"""Warnings above the ring. The table has every learner's latest."""
_STATES: Final = {"finished": "Succeeded", "failed": "Failed", "stopped": "Stopped", "suspended": "Suspended"}
_MESSAGES: Final = {
    "Interrupted": "its launcher ended without stopping it; the same gala run command resumes it",
    "Fetched": "a copy that gala fetch made while the run was active",
    "Finishing": "the final model is being evaluated",
}


class FolderSource:
    """A `Source`. A run's id is the path of its folder."""

    title = "This machine"
    refresh_seconds = 0.5

    def __init__(self, folders: Sequence[Path]) -> None:
        self.place = ", ".join(map(format_path, folders))
        self._folders = [folder.absolute() for folder in folders]
        self._known: dict[str, Path] = {}
        self._ended: dict[Path, tuple[float, RunRow]] = {}
        """The rows of ended runs, with the time of their run.json."""

    def list_runs(self) -> list[RunRow]:
        rows = []
        for run_id, folder in self._discover().items():
            with contextlib.suppress(GalaError, OSError):  # it has just been removed
                written = (folder / names.RUN_FILE).stat().st_mtime
                cached, row = self._ended.get(folder, (None, None))
                if row is None or cached != written:
                    row = _build_row(run_id, read_latest(folder))
                    if row.state in ("Succeeded", "Failed", "Stopped"):
                        self._ended[folder] = (written, row)
                    elif row.state == "Running":  # only the learners know whether one hangs
                        row = self.read_run(run_id).row
                rows.append(row)
        return rows

    def read_run(self, run_id: str) -> RunDetail:
        folder = self.find_folder(run_id)
        run, plan = read_latest(folder), RunDirectory(folder).read_plan()
        row, ring = _build_row(run_id, run), None
        is_active = row.state in ("Starting", "Running", "Degraded", "Finishing")
        answers = _ask_learners(plan) if plan is not None and is_active else {}
        if plan is not None:
            ring = build_ring(plan, {rank: _report(run, rank, row.state, answers.get(rank)) for rank in plan.ranks})
        if ring is not None and (active := [each for each in answers.values() if text(each, "state") in ACTIVE]):
            # The answers are up to five seconds ahead of the files.
            is_degraded = any(learner.condition == "lost" or learner.is_bypassed for learner in ring.learners)
            row = replace(
                row,
                state="Degraded" if is_degraded else "Running",
                steps=max(count(each, worker_status.GLOBAL_STEPS) or 0 for each in active),
                steps_per_second=sum(number(each, worker_status.STEPS_PER_SECOND) or 0 for each in active),
                mean_return=worker_status.run_mean_return(map(worker_status.recent_returns, active)),
            )
        notices = [notice for each in (*answers.values(), run.card) for notice in read_notices(each)]
        notices += filter(None, (read_event(event) for learner in run.learners for event in learner.events))
        complaints = [f"learner {rank}: {it.message}" for rank, each in answers.items() for it in read_complaints(each)]
        return RunDetail(
            row=row,
            ring=ring,
            message=_MESSAGES.get(row.state, ""),
            warnings=list(filter(None, [describe_missing_score(run.card), *complaints[:MAX_COMPLAINTS]])),
            notices=[notice.message for notice in select_notices(notices)],
        )

    def read_history(self, run_id: str) -> History:
        folder = self.find_folder(run_id)
        run = load_run(folder)
        command = shlex.join(["gala", "evaluate", run_id, "--video", f"{run_id}/video.gif"])
        command = command if run.card and not run.has_trainer else ""
        history = build_history(run)
        crashes = [
            Event(crash.time.timestamp(), "bad", f"Learner {crash.rank} {crash.cause}")
            for crash in read_crashes(folder)
            if crash.time is not None
        ]
        events = sorted([*history.events, *crashes], key=lambda event: -event.time)
        return replace(history, events=events, results=list_results(folder), video_command=command)

    def read_log(self, run_id: str, rank: int) -> list[str]:
        path = self.find_folder(run_id) / names.learner_directory(rank) / names.LOG_FILE
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            lines = list(islice(filter(None, iter_lines_backwards(file)), LOG_LINES))
            return [line[-MAX_LINE_BYTES:].decode(errors="replace") for line in reversed(lines)]
        return []

    def find_folder(self, run_id: str) -> Path:
        """Look the id up among the runs that were found, so that a request cannot name any other folder."""
        folder = self._known.get(run_id) or self._discover().get(run_id)
        if folder is None or not folder.is_dir():
            raise NotFoundError(f"there is no run {run_id} in {self.place}")
        return folder

    def _discover(self) -> dict[str, Path]:
        self._known = {format_path(run): run for folder in self._folders for run in _find_runs(folder, MAX_DEPTH)}
        return self._known


def _find_runs(folder: Path, depth: int) -> Iterator[Path]:
    with contextlib.suppress(OSError):  # a file, or a folder that is missing or another user's
        if (folder / names.RUN_FILE).is_file():
            yield folder
        elif depth:
            for child in sorted(folder.iterdir()):
                yield from () if child.name.startswith(".") else _find_runs(child, depth - 1)


def _find_state(run: Run) -> str:
    recorded = text(run.state, "state")
    if recorded != "running":
        return _STATES.get(recorded, "Unknown")
    if not RunDirectory(run.directory).is_live():
        return "Fetched" if (run.directory / CHECKSUMS_FILE).exists() else "Interrupted"
    # An earlier end does not count if the total steps have been raised since.
    ends = (count(_find_end(run, rank), worker_status.GLOBAL_STEPS) or 0 for rank in run.ranks)
    if run.state.get("isEnding") or max(ends, default=0) >= run.total_steps:
        return "Finishing"
    if run.state.get("isStopping"):
        return "Stopping"
    if not any(_has_written(run, rank) for rank in run.ranks):
        return "Starting"
    return "Running" if _has_all_processes(run) else "Degraded"


def _build_row(run_id: str, run: Run) -> RunRow:
    state = _find_state(run)
    newest = max((number(learner.last, "time") or 0 for learner in run.learners), default=0)
    recent = [each.last for each in run.learners if get_number(each.last, "time") >= newest - 3 * RECORD_SECONDS]
    returns = [value for record in recent if math.isfinite(value := read_return(record))]
    speed = sum(number(record, worker_status.STEPS_PER_SECOND) or 0 for record in recent)
    is_training = state in ("Running", "Degraded") and bool(recent)
    seconds = number(run.state, "wallSeconds") or 0.0
    if is_training:  # the launcher rewrites run.json only now and then
        seconds += max(0.0, time.time() - (run.directory / names.RUN_FILE).stat().st_mtime)
    return RunRow(
        id=run_id,
        name=run.name,
        state=state,
        algorithm=run.algorithm,
        environment=run.environment or text(run.spec, "trainer", "id"),
        learners=run.num_learners,
        steps=run.global_steps,
        total_steps=max(run.total_steps, run.global_steps),
        steps_per_second=speed if is_training else None,
        mean_return=statistics.fmean(returns) if returns else None,
        score=number(run.card, "evaluation", "greedy", "meanReturn") if state in ("Succeeded", "Failed") else None,
        seconds=seconds,
        start_time=number(run.state, "startTime") or 0.0,
    )


def _ask_learners(plan: RunPlan) -> dict[int, Mapping[str, Any]]:
    """Return the /status of each learner that answers. Its port may belong to another run's learner by now."""

    def ask(learner: LearnerPlan) -> Mapping[str, Any] | None:
        # A fetched plan has the addresses of a cluster.
        return fetch_status(learner.address.http) if learner.address.http.startswith(f"{LOOPBACK}:") else None

    with ThreadPoolExecutor(MAX_REQUESTS) as pool:
        answers = zip(plan.ranks, pool.map(ask, plan.learners), strict=True)
        return {rank: each for rank, each in answers if each and text(each, worker_status.UID) == plan.run_uid}


def _report(run: Run, rank: int, run_state: str, answer: Mapping[str, Any] | None) -> Report:
    last = next((learner.last for learner in run.learners if learner.rank == rank), {})
    if answer is not None:
        return Report(state=text(answer, worker_status.STATE), status=answer)
    if run_state in ("Starting", "Running", "Degraded"):
        is_new = run_state == "Starting" or (_has_all_processes(run) and not _has_written(run, rank))
        state = "starting" if is_new else "silent"
    elif end := text(_find_end(run, rank), "event"):
        state = end
    else:
        state = "lost" if run_state in ("Finishing", "Succeeded") else "stopped"
    return Report(state=state, status=last)


def _find_end(run: Run, rank: int) -> Mapping[str, Any]:
    """Return the event `finished` or `stopped` after the learner's last train record; empty if there is none."""
    events = (event for learner in run.learners if learner.rank == rank for event in learner.events)
    return next((event for event in events if text(event, "event") in ("finished", "stopped")), {})


def _has_all_processes(run: Run) -> bool:
    pids = run.state.get("workerPids")
    return isinstance(pids, list) and len(pids) >= run.num_learners


def _has_written(run: Run, rank: int) -> bool:
    """Return whether the learner has written a record since the launcher last wrote the plan, as it does at a start."""
    with contextlib.suppress(OSError):
        metrics = run.directory / names.learner_directory(rank) / names.METRICS_FILE
        return metrics.stat().st_mtime >= (run.directory / names.PLAN_FILE).stat().st_mtime
    return False
