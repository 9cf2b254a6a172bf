"""The runs in a cluster's namespace, read with the user's own credentials."""

from __future__ import annotations

import contextlib
import shlex
import threading
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from gala import plan
from gala.crd.status_schema import FinalModel
from gala.dashboard.history import MAX_EVENTS, build_history
from gala.dashboard.mirror import RunMirror, StatusAnswer
from gala.dashboard.model import LOG_LINES, RunDetail, RunHistory, RunRow, list_results
from gala.dashboard.ring import build_ring
from gala.display.table import LOST_STATES, LearnerRow, RunSnapshot
from gala.errors import ForbiddenError, GalaError, NotFoundError
from gala.formats.run_events import RunEvent
from gala.placement import pods
from gala.remote.client import Pod, RemoteCluster
from gala.remote.crash_logs import read_crashes
from gala.remote.logs import show_logs
from gala.remote.view import RunView, build_snapshot
from gala.report.clock import load_run
from gala.report.comparison import flatten
from gala.report.events import Event
from gala.report.metrics import RETURN, STEPS
from gala.report.read import Run
from gala.report.verdict import read_verdict
from gala.run_folder.logs import show_crashes
from gala.support.safe_json import iso_time, text

FRESH_SECONDS: Final = 10.0
"""After this, the operator's figures replace those of a learner's own answer."""


class ClusterSource:
    """A `RunSource`. A run's id is its name."""

    title = "Cluster"
    refresh_seconds = 2.0

    def __init__(self, cluster: RemoteCluster, scratch: Path) -> None:
        """`scratch` is an empty folder for the copies of the runs that the user opens."""
        self.place = f"namespace {cluster.namespace} at {cluster.server}"
        self._cluster = cluster
        self._scratch = scratch
        self._mirrors: dict[str, RunMirror] = {}
        self._lock = threading.Lock()

    def list_runs(self) -> list[RunRow]:
        return [self._build_row(RunView.from_document(each)) for each in self._cluster.list_runs()]

    def read_run(self, run_id: str) -> RunDetail:
        run, mirror = self._open(run_id)
        snapshot, document, ring = build_snapshot(run, self._cluster.now()), run.parse_document(), None
        row, warnings = self._build_row(run), list(snapshot.warnings)
        if document is None:
            warnings.append("this version of gala cannot read the run's spec; use the operator's version")
        else:
            run_plan = plan.plan(document, uid=run.identity)
            running = self._list_running(run, run_plan, snapshot, mirror)
            mirror.ask_learners(run, run_plan, running)
            rows = [_refine(run, it, running.get(it.rank), mirror.answers.get(it.rank)) for it in snapshot.learners]
            ring = build_ring(run_plan, replace(snapshot, learners=rows))
        if mirror.refusal and not run.ended:
            warnings.append(f"the learners cannot be asked, so the edges are those of the plan: {mirror.refusal}")
        if run.missing_score:
            warnings.append(f"the final model has no score: {run.missing_score}")
        return RunDetail(
            row=row,
            ring=ring,
            message=run.failure if run.state == "Failed" else run.refusal or run.message,
            warnings=warnings,
            notices=snapshot.notices,
            settings=flatten(run.spec if document is None else document.document()["spec"]),
        )

    def read_history(self, run_id: str, metric: str = RETURN, x: str = STEPS) -> RunHistory:
        run, mirror = self._open(run_id)
        records = _load_records(run, mirror)
        history = RunHistory() if records is None else build_history(records, _list_losses(run), metric, x)
        events = list(history.events)
        with contextlib.suppress(ForbiddenError):  # the learners' own events remain
            notices = run.recorded.notices or ()  # the page lists them already
            posted = (it for it in self._cluster.list_events(run.name, run.uid) if text(it, "message") not in notices)
            events += filter(None, map(_convert_event, posted))
        name = shlex.quote(run.name)
        command = f"gala fetch {name}{self._cluster.cli_flags} && gala evaluate {name} --video runs/{name}/video.gif"
        return replace(
            history,
            events=sorted(events, key=lambda event: -event.time)[:MAX_EVENTS],
            results=list_results(mirror.folder),
            is_report_old=not run.final_model,
            video_command=command if run.final_model and not run.has_trainer else "",
            problem=mirror.problem,
        )

    def read_records(self, run_id: str) -> Run | None:
        return _load_records(*self._open(run_id))

    def read_log(self, run_id: str, rank: int) -> list[str]:
        """Begin with the end of the learner's last failed process, whose pod may be gone."""
        run, mirror = self._open(run_id)
        if rank in mirror.final_logs:
            return mirror.final_logs[rank]
        lines: list[str] = []
        if crashes := [crash for crash in read_crashes(run) if crash.rank == rank]:
            show_crashes(crashes, run_id, rank=str(rank), tail=None, write=lines.append, note=lines.append)
            lines += ["", "its present log:"]
        try:
            show_logs(self._cluster, run_id, rank=str(rank), tail=LOG_LINES, write=lines.append, note=lines.append)
        except GalaError as error:
            if not crashes:
                raise
            return [*lines, str(error)]
        if run.ended:
            mirror.final_logs[rank] = lines
        return lines

    def find_folder(self, run_id: str) -> Path:
        return self._open(run_id)[1].folder

    def _open(self, name: str) -> tuple[RunView, RunMirror]:
        if not name.replace("-", "").isalnum():  # the client would put it into a URL
            raise NotFoundError(f"there is no run {name} in {self.place}")
        run = RunView.from_document(self._cluster.get(name))
        with self._lock:
            if run.uid not in self._mirrors:
                self._mirrors[run.uid] = RunMirror(self._cluster, self._scratch / str(len(self._mirrors)))
            return run, self._mirrors[run.uid]

    def _list_running(
        self, run: RunView, run_plan: plan.RunPlan, shown: RunSnapshot, mirror: RunMirror
    ) -> dict[int, Pod]:
        """Return the pod of each learner that may answer, by rank."""
        try:
            found = [] if run.ended else self._cluster.list_pods(run.name, run.identity)
        except ForbiddenError as error:
            mirror.refusal, found = str(error), []
        by_rank = {pod.rank: pod for pod in found if pod.running}
        lost = {row.rank for row in shown.learners if row.state in LOST_STATES}
        hosts = {rank: by_rank.get(pods.first_rank(run_plan.spec, rank)) for rank in run_plan.ranks if rank not in lost}
        return {rank: pod for rank, pod in hosts.items() if pod is not None}

    def _build_row(self, run: RunView) -> RunRow:
        now, model = self._cluster.now(), FinalModel.read(run.recorded.final_model)
        snapshot = build_snapshot(run, now)
        row = RunRow.from_snapshot(
            snapshot,
            id=run.name,
            uid=run.identity,
            start_time=run.created.timestamp() if run.created else 0.0,
            experiment=run.experiment,
            score=model.mean_return,
            sampled_score=model.sampled_mean_return,
            verdict=read_verdict(run.final_model),
        )
        state = f"{run.state} (old)" if run.describe_old_figures(now) else run.state
        return replace(row, state=state, steps=max(row.steps, model.global_steps or 0))


def _load_records(run: RunView, mirror: RunMirror) -> Run | None:
    mirror.update_files(run)
    return load_run(mirror.folder) if any(mirror.folder.glob("learner-*")) else None


def _refine(run: RunView, row: LearnerRow, pod: Pod | None, answer: StatusAnswer | None) -> LearnerRow:
    """Add a learner's last answer to the operator's row. `pod` is None unless it is known to be running."""
    has_trained = answer is not None or bool(row.steps or row.detail)
    if pod is not None and answer is not None and answer.pod_uid == pod.uid:
        row = replace(row, out_peers=answer.status.out_peers)
        if time.monotonic() - answer.time <= FRESH_SECONDS:
            row = LearnerRow.from_status(answer.status, node=row.node, restarts=row.restarts)
    if row.state in LOST_STATES:
        return row
    if run.state == "Suspended" or (run.ended and row.state != "finished"):
        return replace(row, state="stopped", detail="")
    # Until its next pod runs, a learner that has trained is missing from the ring.
    is_missing = row.state in ("pending", "starting") and pod is None and has_trained and run.state == "Degraded"
    return replace(row, state="lost") if is_missing else row


def _list_losses(run: RunView) -> list[RunEvent]:
    """Return each learner's last failure and disruption, without words: the operator's Events have those."""
    return [
        RunEvent(end.time.timestamp(), "crashed", entry.rank, "")
        for entry in run.recorded.learner_statuses
        for end in (entry.last_failure, entry.last_disruption)
        if end is not None and end.time is not None
    ]


def _convert_event(event: Mapping[str, Any]) -> Event | None:
    """Convert a Kubernetes Event about a run."""
    moment = iso_time(event, "lastTimestamp") or iso_time(event, "metadata", "creationTimestamp")
    if moment is None:
        return None
    message = f"{text(event, 'reason')}: {text(event, 'message')}"
    return Event(moment.timestamp(), "warning" if text(event, "type") == "Warning" else "info", message)
