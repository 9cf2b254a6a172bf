"""A training run behind the fake API server: real learner HTTP servers over folders that the test fills."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

from gala import names, spec
from gala.placement import pods
from gala.plan import plan
from gala.run_folder.rundir import RunDirectory, RunRecord, State
from gala_worker.observability.health import LearnerHeartbeat
from gala_worker.observability.server import StatusServer
from gala_worker.observability.tensorboard import EventFile
from gala_worker.system.network.loop_thread import LoopThread
from pod_access import IN_POD
from remote_cluster import SPEC, FakeCluster


class ServingLearners:
    """The run `pole`, with three learners in two pods. Use it as a context manager."""

    def __init__(self, cluster: FakeCluster, folder: Path) -> None:
        self.cluster = cluster
        self.folder = folder / "pole"
        """The run folder that the learners write to."""
        fields = {**SPEC, "learners": 3, "worker": {"learnersPerPod": 2}}
        self.uid = cluster.add_run("pole", fields, cluster.status("Running", conventions=2))
        self.document = spec.parse(cluster.runs["default", "pole"] | {"metadata": {"name": "pole"}})
        self._loop = LoopThread("learners")
        self._servers: list[StatusServer] = []
        self._events: list[EventFile] = []

    def __enter__(self) -> ServingLearners:
        for rank in range(3):
            first, folder = pods.first_rank(self.document.spec, rank), self.folder / names.learner_directory(rank)
            if first == rank:
                self.cluster.add_pod(f"pole-{rank}", "pole", self.uid, rank=rank)
            status = {"state": "training", "run": "pole", "uid": self.uid, "rank": rank}
            server = StatusServer(
                "127.0.0.1:0",
                status=status.copy,
                exposition=bytes,
                heartbeat=LearnerHeartbeat(),
                learner_dir=folder,
                access=IN_POD,
            )
            self._loop.run(server.start())
            self._servers.append(server)
            self._events.append(EventFile(folder / names.TENSORBOARD_DIRECTORY))
            self.cluster.servers[f"pole-{first}", pods.http_port(self.document.spec, rank)] = server.port
        self.train(100)
        return self

    def __exit__(self, *_: object) -> None:
        for server, events in zip(self._servers, self._events, strict=True):
            self._loop.run(server.stop())
            events.close()
        self._loop.stop()

    def train(self, steps: int) -> None:
        """Add a record to every learner's metrics and events. Its return is `steps` + the rank."""
        for rank, events in enumerate(self._events):
            record = {"kind": "train", "time": time.time(), "globalSteps": steps, "wallSeconds": steps / 10}
            record["meanReturn"] = steps + rank
            events.write(record)
            with (self.folder / names.learner_directory(rank) / names.METRICS_FILE).open("a") as file:
                file.write(json.dumps(record) + "\n")

    def save_best(self, rank: int, score: float, uid: str | None = None) -> None:
        """Give a learner a best model, whose content is its score as text."""
        best = self.folder / names.learner_directory(rank) / names.BEST_DIRECTORY
        best.mkdir(exist_ok=True)
        (best / names.MODEL_FILE).write_text(f"{score:g}")
        record = {"uid": uid or self.uid, "globalSteps": 100, "evaluation": {"meanReturn": score}}
        (best / names.MODEL_RECORD_FILE).write_text(json.dumps(record))

    def write_top_files(self, state: State = "running", uid: str | None = None) -> None:
        """Write the files that rank 0 adds to a run's storage."""
        directory = RunDirectory(self.folder)
        directory.write_run(self.document)
        directory.write_plan(plan(self.document, uid=uid or self.uid))
        directory.write_record(RunRecord(uid=uid or self.uid, state=state, start_time=0.0, worker_pids=[4242]))

    def set_status(self, state: str, **fields: Any) -> None:
        self.cluster.scripts["pole"] = [self.cluster.status(state, conventions=2, **fields)]
