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
from gala.dashboard.history import MAX_EVENTS, build_history
from gala.dashboard.mirror import Answer, RunMirror
from gala.dashboard.model import LOG_LINES, Event, History, RunDetail, RunRow, list_results
from gala.dashboard.ring import ACTIVE, Report, build_ring
from gala.errors import ForbiddenError, GalaError, NotFoundError
from gala.formats import worker_status
from gala.formats.notices import read_notices
from gala.placement import pods
from gala.remote.client import Pod, RemoteCluster
from gala.remote.crash_logs import read_crashes
from gala.remote.logs import show_logs
from gala.remote.summary import summarise_run
from gala.remote.view import RunView
from gala.report.clock import load_run
from gala.run_folder.logs import show_crashes
from gala.support.safe_json import count, iso_time, mapping, number, text

FRESH_SECONDS: Final = 10.0
"""After this, the operator's figures replace those of a learner's own answer."""
_LOST: Final = ("backing off", "failed", "lost")


class ClusterSource:
    """A `Source`. A run's id is its name."""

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
        document, ring = run.parse_document(), None
        warnings = [] if run.ended else list(run.list_warnings(self._cluster.now()).values())
        if document is None:
            warnings.append("this version of gala cannot read the run's spec; use the operator's version")
        else:
            run_plan = plan.plan(document, uid=run.uid)
            entries = {count(entry, worker_status.RANK): entry for entry in run.learner_statuses}
            running: dict[int, Pod] = {}
            try:
                found = [] if run.ended else self._cluster.list_pods(run.name, run.uid)
            except ForbiddenError as error:
                mirror.refusal = str(error)
            else:
                by_rank = {pod.rank: pod for pod in found if pod.running}
                for rank in run_plan.ranks:
                    pod = by_rank.get(pods.first_rank(document.spec, rank))
                    if pod is not None and text(entries.get(rank), worker_status.STATE) not in _LOST:
                        running[rank] = pod
                mirror.ask_learners(run, run_plan, running)
            reports = {
                rank: _report(run, entries.get(rank, {}), running.get(rank), mirror.answers.get(rank))
                for rank in run_plan.ranks
            }
            ring = build_ring(run_plan, reports)
        if mirror.refusal and not run.ended:
            warnings.append(f"the learners cannot be asked, so the edges are those of the plan: {mirror.refusal}")
        if run.missing_score:
            warnings.append(f"the final model has no score: {run.missing_score}")
        return RunDetail(
            row=self._build_row(run),
            ring=ring,
            message=run.failure if run.state == "Failed" else run.refusal or run.message,
            warnings=warnings,
            notices=[notice.message for notice in read_notices(run.status)],
        )

    def read_history(self, run_id: str) -> History:
        run, mirror = self._open(run_id)
        mirror.update_files(run)
        folder = mirror.folder
        history = build_history(load_run(folder)) if any(folder.glob("learner-*")) else History()
        events = list(history.events)
        with contextlib.suppress(ForbiddenError):  # the learners' own events remain
            events += filter(None, map(_convert_event, self._cluster.list_events(run.name, run.uid)))
        name = shlex.quote(run.name)
        command = f"gala fetch {name}{self._cluster.cli_flags} && gala evaluate {name} --video runs/{name}/video.gif"
        return replace(
            history,
            events=sorted(events, key=lambda event: -event.time)[:MAX_EVENTS],
            results=list_results(folder),
            video_command=command if run.final_model and not run.has_trainer else "",
            problem=mirror.problem,
        )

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

    def _build_row(self, run: RunView) -> RunRow:
        now = self._cluster.now()
        summary = summarise_run(run, now)
        return RunRow(
            id=run.name,
            name=run.name,
            state=f"{run.state} (old)" if run.describe_old_figures(now) else run.state,
            algorithm=summary.algorithm,
            environment=summary.environment,
            learners=summary.learners,
            steps=summary.steps,
            total_steps=summary.total_steps,
            steps_per_second=None if run.ended else number(run.status, worker_status.STEPS_PER_SECOND),
            mean_return=summary.training_return,
            score=summary.score,
            seconds=summary.wall_seconds,
            start_time=run.created.timestamp() if run.created else 0.0,
        )


def _report(run: RunView, entry: Mapping[str, Any], pod: Pod | None, answer: Answer | None) -> Report:
    """Combine a learner's entry in the status with its last answer. `pod` is None unless it is known to be running."""
    state, status = text(entry, worker_status.STATE) or "pending", entry
    if text(entry, "stall", "reason") == "NoAnswer":
        state = "silent"
    has_trained = answer is not None or any(entry.get(key) for key in ("steps", "lastFailure", "lastDisruption"))
    if pod is not None and answer is not None and answer.pod_uid == pod.uid:
        if time.monotonic() - answer.time <= FRESH_SECONDS:
            state, status = text(answer.status, worker_status.STATE), answer.status
        else:
            status = {**entry, "outPeers": answer.status.get("outPeers")}
    if state in _LOST:
        state = "lost"
    elif run.state == "Suspended" or (run.ended and state != "finished"):
        state = "stopped"
    elif state not in (*ACTIVE, "silent", "stopping", "finished"):
        # Until its next pod runs, a learner that has trained is missing from the ring.
        state = "lost" if pod is None and has_trained and run.state == "Degraded" else "starting"
    detail = _describe_last_end(entry) if state == "lost" else ""
    return Report(state=state, status=status, node=text(entry, "node"), detail=detail)


def _describe_last_end(entry: Mapping[str, Any]) -> str:
    """Describe the later of a learner's last failure and its last disruption; empty if it has neither."""
    ends = {"last failure": mapping(entry, "lastFailure"), "last disruption": mapping(entry, "lastDisruption")}
    label, end = max(ends.items(), key=lambda each: (text(each[1], "time"), bool(each[1])))
    return ": ".join(filter(None, (label, text(end, "reason"), text(end, "message")))) if end else ""


def _convert_event(event: Mapping[str, Any]) -> Event | None:
    """Convert a Kubernetes Event about a run."""
    moment = iso_time(event, "lastTimestamp") or iso_time(event, "metadata", "creationTimestamp")
    if moment is None:
        return None
    message = f"{text(event, 'reason')}: {text(event, 'message')}"
    return Event(moment.timestamp(), "warning" if text(event, "type") == "Warning" else "info", message)
