"""The runs in this machine's folders."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Final

from gala import names
from gala.dashboard.history import build_history
from gala.dashboard.model import LOG_LINES, RunDetail, RunHistory, RunRow, list_results
from gala.dashboard.ring import build_ring
from gala.display.table import FAULTY_STATES, LOST_STATES, RunSnapshot
from gala.errors import GalaError, NotFoundError
from gala.formats.experiment_index import INDEX_FILE
from gala.formats.run_events import read_events
from gala.report.clock import load_run
from gala.report.comparison import flatten
from gala.report.facts import get_final_card, get_final_evaluation
from gala.report.metrics import RETURN, STEPS
from gala.report.read import Run, read_latest
from gala.report.stamp import is_report_old
from gala.report.thinning import iter_lines_backwards
from gala.report.verdict import read_verdict
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.snapshot import read_snapshot
from gala.run_folder.summaries import format_path
from gala.support.safe_json import number, text

MAX_DEPTH: Final = 3
"""Runs are found this many levels below a folder; those of an experiment are in subfolders."""
MAX_LINE_BYTES: Final = 4000
MAX_WARNINGS: Final = 3
"""Above the ring. The table has every learner's latest complaint."""
_ENDED: Final = ("Succeeded", "Failed", "Stopped")
_MESSAGES: Final = {
    "Interrupted": "its launcher ended without stopping it; the same gala run command resumes it",
    "Fetched": "a copy that gala fetch made while the run was active",
}


class FolderSource:
    """A `RunSource`. A run's id is the path of its folder."""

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
                    row = _read(run_id, folder)[2]
                    if row.state in _ENDED:
                        self._ended[folder] = (written, row)
                rows.append(row)
        return rows

    def read_run(self, run_id: str) -> RunDetail:
        run, snapshot, row = _read(run_id, self.find_folder(run_id))
        plan = RunDirectory(run.directory).read_plan()
        return RunDetail(
            row=row,
            ring=None if plan is None else build_ring(plan, snapshot),
            message=snapshot.evaluation or snapshot.note or _MESSAGES.get(row.state) or _name_faults(snapshot),
            warnings=snapshot.warnings[:MAX_WARNINGS],
            notices=snapshot.notices,
            settings=flatten(run.spec),
        )

    def read_history(self, run_id: str, metric: str = RETURN, x: str = STEPS) -> RunHistory:
        run = self.read_records(run_id)
        command = shlex.join(["gala", "evaluate", run_id, "--video", f"{run_id}/video.gif"])
        return replace(
            build_history(run, read_events(run.directory), metric, x),
            results=list_results(run.directory),
            is_report_old=is_report_old(run),
            video_command=command if get_final_card(run) and not run.has_trainer else "",
        )

    def read_records(self, run_id: str) -> Run:
        return load_run(self.find_folder(run_id))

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


def _name_faults(snapshot: RunSnapshot) -> str:
    """Say what is wrong with the learners of a degraded run."""
    faults = []
    for row in snapshot.learners:
        state = (
            "isolated" if row.is_isolated else "restarting" if row.state == "starting" and row.restarts else row.state
        )
        if state in LOST_STATES and row.detail:
            faults.append(f"learner {row.rank} {row.detail}")
        elif state in (*FAULTY_STATES, "isolated", "restarting"):
            faults.append(f"learner {row.rank} " + ("does not answer" if state == "silent" else f"is {state}"))
    waiting = ["the others wait"] if snapshot.blockers and snapshot.num_active else []
    return "; ".join([*faults[:MAX_WARNINGS], *waiting]) if snapshot.state == "Degraded" else ""


def _read(run_id: str, folder: Path) -> tuple[Run, RunSnapshot, RunRow]:
    run = read_latest(folder)
    snapshot = read_snapshot(run)
    card = get_final_card(run) if snapshot.state in (*_ENDED, "Interrupted") else {}
    scores = get_final_evaluation(run) if card else {}
    row = RunRow.from_snapshot(
        snapshot,
        id=run_id,
        uid=text(run.state, "uid"),
        start_time=number(run.state, "startTime") or 0.0,
        experiment=folder.parent.name if (folder.parent / INDEX_FILE).exists() else "",
        score=number(scores, "greedy", "meanReturn"),
        sampled_score=number(scores, "sampled", "meanReturn"),
        verdict=read_verdict(card),
    )
    return run, snapshot, row
