"""Finished learners as real HTTP servers, and a results folder to download into."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch

from gala.plan import Address, RunPlan, plan
from gala.spec import parse
from gala_worker.checkpointing import best_model, model_file
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import make_simulators
from gala_worker.evaluation.episodes import make_evaluation_policy
from gala_worker.model.flat import FlatState
from gala_worker.observability.downloads import Downloads
from gala_worker.observability.health import LearnerHeartbeat
from gala_worker.observability.server import StatusServer
from gala_worker.results import pipeline
from gala_worker.results.download import DownloadTimeouts, download_all
from gala_worker.system.config import ResultsConfig
from gala_worker.system.network.access import Access
from gala_worker.system.network.loop_thread import LoopThread
from pod_access import IN_POD

QUICK = DownloadTimeouts(learner_seconds=0.5, total_seconds=1.0, first_retry_seconds=0.05, longest_retry_seconds=0.1)
STEPS = 1000


class Learner:
    """A learner's folder, its address, and its HTTP server as `worker` sets it up."""

    def __init__(self, loop: LoopThread, directory: Path, rank: int, host: str, access: Access) -> None:
        self.loop = loop
        self.rank = rank
        self.directory = directory / f"disk-{rank}" / f"learner-{rank}"
        self.directory.mkdir(parents=True)
        self.released = threading.Event()
        self.state = "training"
        self.server = StatusServer(
            f"{host}:0",
            status=lambda: {"state": self.state},
            exposition=bytes,
            heartbeat=LearnerHeartbeat(),
            access=access,
        )
        loop.run(self.server.start())
        self.address = Address(gossip="unused:1", http=f"{host}:{self.server.port}")

    def hold(self) -> None:
        self.state = "finished"
        self.server.hold(Downloads(self.directory), self.released.set)

    def stop(self) -> None:
        self.loop.run(self.server.stop())


class Run:
    """Three learners that have finished, and the folder to fill."""

    def __init__(self, loop: LoopThread, directory: Path, host: str, access: Access) -> None:
        self.loop = loop
        self.directory = directory / "results"
        self.learners = [Learner(loop, directory, rank, host, access) for rank in range(3)]
        self.plan = self.make_plan("uid-1")
        self.plan_file = directory / "mounted-plan.json"
        self.plan_file.write_text(self.plan.to_json())
        simulators = make_simulators(self.plan.spec.environment, 1)
        policy = make_evaluation_policy(self.plan.spec, simulators)
        simulators.close()
        self.flat = FlatState(policy, policy.gossiped_buffers())
        self.start = self.flat.vector.clone()
        for learner in self.learners:
            self.export(learner.directory, learner.rank, 0.25 * learner.rank)
            record = {"kind": "event", "event": "finished", "time": 1.7e9 + learner.rank, "globalSteps": STEPS}
            (learner.directory / "metrics.jsonl").write_text(json.dumps(record) + "\n")

    def make_plan(self, uid: str, steps: int = STEPS) -> RunPlan:
        document = {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {"name": "tiny"},
            "spec": {
                "algorithm": "GALA-A2C",
                "environment": {"id": "CartPole-v1"},
                "learners": 3,
                "totalSteps": steps,
                "evaluation": {"episodes": 2},
            },
        }
        return plan(parse(document), uid=uid, address=lambda rank: self.learners[rank].address)

    def export(
        self, directory: Path, rank: int, offset: float, made: RunPlan | None = None, seconds: float = 60.0
    ) -> None:
        self.flat.vector.copy_(self.start + offset)
        made = made or self.plan
        steps = made.spec.total_steps
        counters = Counters(steps=steps, wall_seconds=seconds, progress={0: steps})
        model_file.export_model(directory, self.flat, made, rank, counters)

    def keep_best(self, rank: int, score: float) -> None:
        record = {"uid": "uid-1", "rank": rank, "globalSteps": 500, "evaluation": {"meanReturn": score}}
        best_model.save_if_better(self.learners[rank].directory, self.flat, self.start, self.plan, record)

    def collect(self, loop: LoopThread) -> dict[int, str]:
        return loop.run(download_all(self.plan, self.directory, timeouts=QUICK, progress=lambda line: None))

    def gather(self, address: str = "127.0.0.1:0") -> bool:
        config = ResultsConfig(plan_file=self.plan_file, output_dir=self.directory, access=IN_POD)
        return pipeline.serve_result(config, address, QUICK)

    def final_vector(self) -> torch.Tensor:
        tensors = model_file.load_model(self.directory / "final" / "model.safetensors").tensors
        return torch.cat([tensors[name].flatten() for name in self.flat.schema.names])


@contextmanager
def finished_run(directory: Path, host: str = "127.0.0.1", access: Access = IN_POD) -> Iterator[Run]:
    """Yield a `Run` whose learners are served on a separate asyncio thread."""
    loop = LoopThread()
    try:
        made = Run(loop, directory, host, access)
        yield made
        for learner in made.learners:
            learner.stop()
    finally:
        loop.stop()
