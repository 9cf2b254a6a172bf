"""A temporary copy of what a cluster run's status lacks: the learners' edges, their metrics, and the report."""

from __future__ import annotations

import io
import math
import re
import shutil
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from gala import names
from gala.errors import GalaError, NotFoundError, UsageError
from gala.formats import live_files
from gala.formats.worker_status import WorkerStatus
from gala.placement import pods
from gala.plan import RunPlan
from gala.remote import fetch
from gala.remote.client import Pod, RemoteCluster
from gala.remote.files import live, stored
from gala.remote.files.pod_http import PodConnection, connect_to_pod
from gala.remote.view import RunView
from gala.run_folder.summaries import write_report
from gala.support.http_client import MAX_STATUS_BYTES
from gala.support.safe_json import count, json_object, text

MAX_REQUESTS: Final = 16
"""Learners that one refresh asks. Each request is a port-forward through the API server."""
WAIT_SECONDS: Final = 0.7
RETRY_SECONDS: Final = 30.0
"""Interval between downloads from the storage or the results pod, and between requests that the cluster refuses."""
_STORED_PATH: Final = re.compile(
    rf"learner-\d{{1,4}}/{re.escape(names.METRICS_FILE)}|{re.escape(names.REPORT_FILE)}|\w[-.\w]*\.(gif|mp4)", re.ASCII
)
_report_lock: Final = threading.Lock()
"""matplotlib's settings are global."""


class StatusAnswer(NamedTuple):
    """A learner's /status."""

    status: WorkerStatus
    pod_uid: str
    time: float
    """A `time.monotonic` value."""


class RunMirror:
    """The copy for one GalaRun. `ask_learners` and `update_files` may run at the same time, each in one thread."""

    def __init__(self, cluster: RemoteCluster, folder: Path) -> None:
        self.answers: dict[int, StatusAnswer] = {}
        self.final_logs: dict[int, list[str]] = {}
        """The logs of an ended run by rank. They may come from the storage, as whole files."""
        self.refusal = ""
        """The reason why the user may not ask the learners."""
        self.problem = ""
        """The reason why the last `update_files` failed."""
        self._cluster = cluster
        self._live, self._stored = folder / "live", folder / "stored"
        self._live.mkdir(parents=True)
        self._asked: dict[int, float] = {}
        self._threads: dict[tuple[int, str], threading.Thread] = {}
        self._copied: dict[int, tuple[str, int, int]] = {}
        """By rank: the id of the learner's metrics file, its start in the copy, and the bytes that were copied."""
        self._file_lock = threading.Lock()
        self._next_request = self._next_download = -math.inf
        self._has_download = False

    @property
    def folder(self) -> Path:
        """The most complete copy, laid out as a run folder."""
        return self._stored if self._has_download else self._live

    def ask_learners(self, run: RunView, plan: RunPlan, running: Mapping[int, Pod]) -> None:
        """Ask some of the learners, which `running` maps to their pods. Those next to a gap in the ring come first."""

        def priority(rank: int) -> tuple[bool, float]:
            planned, answer = plan.learners[rank].out_peers, self.answers.get(rank)
            is_regular = answer is None or answer.status.out_peers == tuple(planned)
            return is_regular and all(peer in running for peer in planned), self._asked.get(rank, -math.inf)

        if time.monotonic() < self._next_request:
            return
        self._threads = {key: thread for key, thread in self._threads.items() if thread.is_alive()}
        idle = [rank for rank, pod in running.items() if (rank, pod.uid) not in self._threads]
        # Half of the requests go by age alone, so that many gaps starve nobody.
        urgent = sorted(idle, key=priority)[: MAX_REQUESTS // 2]
        oldest = sorted(idle, key=lambda rank: priority(rank)[1])
        started = []
        for rank in list(dict.fromkeys([*urgent, *oldest]))[:MAX_REQUESTS]:
            self._asked[rank] = time.monotonic()
            thread = threading.Thread(target=self._ask, args=(run, plan, rank, running[rank]), daemon=True)
            self._threads[rank, running[rank].uid] = thread
            thread.start()
            started.append(thread)
        _join(started, WAIT_SECONDS)

    def update_files(self, run: RunView) -> None:
        """Download the results of an ended run, or the stored metrics of one whose learners cannot be asked."""
        needs_storage = bool(run.storage_uri) and (bool(self.refusal) or run.state == "Suspended")
        if not run.ended and not needs_storage:
            self._has_download, self.problem = False, ""
            return
        if time.monotonic() < self._next_download:
            return
        self._next_download = time.monotonic() + RETRY_SECONDS
        try:
            self._download(run)
        except (GalaError, OSError) as error:
            self.problem = str(error)
            return
        self._has_download, self.problem = True, ""
        if run.ended:
            self._next_download = math.inf
            if run.final_model and not (self._stored / names.REPORT_FILE).exists():
                with _report_lock:
                    report, reason = write_report(self._stored)
                self.problem = "" if report else f"the report {reason.partition('; then')[0]}"

    def _download(self, run: RunView) -> None:
        if not run.storage_uri:
            fetch.download_served(self._cluster, run, self._stored, echo=lambda line: None)
            self._stored.with_name("archive.tar").unlink(missing_ok=True)
        else:
            stored.download_files(run, self._stored, _STORED_PATH)

    def _ask(self, run: RunView, plan: RunPlan, rank: int, pod: Pod) -> None:
        try:
            with connect_to_pod(self._cluster, pod.name, pods.http_port(plan.spec, rank)) as connection:
                body = io.BytesIO()
                connection.download("/status", body, max_bytes=MAX_STATUS_BYTES)
                status = WorkerStatus.read(json_object(body.getvalue()) or {})
                if (status.uid, status.rank) == (plan.run_uid, rank):
                    self.answers[rank], self.refusal = StatusAnswer(status, pod.uid, time.monotonic()), ""
                    self._copy_metrics(connection, run, rank)
        except (GalaError, OSError) as error:
            # Any other error means that the learner is starting or has just ended, which the operator reports.
            if isinstance(error, UsageError) and not isinstance(error, NotFoundError):
                self.refusal, self._next_request = str(error), time.monotonic() + RETRY_SECONDS

    def _copy_metrics(self, connection: PodConnection, run: RunView, rank: int) -> None:
        """Append the learner's new records. Those of an earlier pod are kept, though its successor may lack them."""
        entry = live.list_files(connection, run, rank).get(names.METRICS_FILE)
        if entry is None:
            return
        path = self._live / names.learner_directory(rank) / names.METRICS_FILE
        file_id, (known_id, start, offset) = text(entry, live_files.ID), self._copied.get(rank, ("", 0, 0))
        if file_id != known_id:
            start, offset = start + offset, 0
        elif offset > (count(entry, live_files.BYTES) or 0):  # a new pod has restored an older version of the file
            offset = 0
        path.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryFile(dir=path.parent) as new:
            live.download_file(connection, entry, offset, new)
            with self._file_lock, path.open("ab") as file:
                file.truncate(start + offset)
                self._copied[rank] = (file_id, start, offset + new.tell())
                new.seek(0)
                shutil.copyfileobj(new, file)


def _join(threads: Sequence[threading.Thread], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
