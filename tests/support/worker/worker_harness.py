"""An in-process worker with an algorithm that the test scripts."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from gala import names
from gala.plan import Address, RunPlan, plan
from gala.spec import parse
from gala_worker.algorithms.base import Algorithm, PolicySetup, Setup, make_collector
from gala_worker.algorithms.updates.result import Update
from gala_worker.checkpointing.state import Counters
from gala_worker.learner.worker import Worker
from gala_worker.rollout import Stepper
from gala_worker.system.config import WorkerConfig
from gala_worker.training import agent
from gala_worker.transport.stats import GossipStats
from pod_access import IN_POD
from ports import free_ports

STEPS_PER_UPDATE = 10
WEIGHT = 0.75


class ScriptedAlgorithm(Algorithm):
    """Counts, and calls the test after every step."""

    after_step: Callable[[ScriptedAlgorithm, Counters], None]
    stepper: Stepper | None = None
    over = False
    closed = False
    is_saved = False
    is_behind = False

    def is_run_complete(self, counters: Counters) -> bool:
        return self.over

    def open(self, *, resumes: bool = False) -> None:
        pass

    def fetch_state(self, seconds: float, *, is_behind: bool = False) -> bytes | None:
        self.is_behind = is_behind
        return None

    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        self.stepper = stepper
        if stepper is not None:
            make_collector(self, stepper, self.plan.spec, counters)

    def step(self, counters: Counters, *, measure: bool) -> Update | None:
        counters.updates += 1
        counters.steps += STEPS_PER_UPDATE
        counters.progress = {self.setup.me.rank: counters.steps}
        self.after_step(self, counters)
        return None

    def stats(self) -> GossipStats:
        return GossipStats(weight=WEIGHT)

    def on_saved(self) -> None:
        self.is_saved = True

    def close(self) -> None:
        self.closed = True


class WorkerHarness:
    """Runs one worker of a two-learner run and reads its output."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.ports = free_ports(4)
        self.algorithm: ScriptedAlgorithm | None = None
        self.worker: Worker | None = None
        self.threads: list[int] = []
        self._monkeypatch = monkeypatch
        monkeypatch.setattr(torch, "set_num_threads", self.threads.append)

    def write_plan(self, *, epoch: int = 0, learners: int = 2, given_up: Any = (), **spec: Any) -> RunPlan:
        document = {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {"name": "led"},
            "spec": {
                "algorithm": "GALA-A2C",
                "environment": {"id": "CartPole-v1", "simulators": 2},
                "learners": learners,
                "totalSteps": 10**9,
                "evaluation": {"everySteps": None},
                "worker": {"gpus": 0},
                **spec,
            },
        }
        made = plan(parse(document), epoch=epoch, uid="uid-1", address=self._address, given_up=given_up)
        new = self.folder / "plan.new"
        new.write_text(made.to_json())
        new.replace(self.folder / "plan.json")
        return made

    def _address(self, rank: int) -> Address:
        gossip, http = self.ports[2 * rank : 2 * rank + 2]
        return Address(gossip=f"127.0.0.1:{gossip}", http=f"127.0.0.1:{http}")

    def run(
        self,
        after_step: Callable[[ScriptedAlgorithm, Counters], None],
        *,
        rank: int = 0,
        threads: int = 1,
        hold: int = 0,
    ) -> bool:
        def make(setup: Setup, acting: PolicySetup) -> ScriptedAlgorithm:
            self.algorithm = ScriptedAlgorithm(setup)
            self.algorithm.after_step = after_step
            return self.algorithm

        self._monkeypatch.setattr(agent, "make_algorithm", make)
        config = WorkerConfig(
            rank=rank,
            plan_file=self.folder / "plan.json",
            output_dir=self.folder / "led",
            threads=threads,
            incarnation=1,
            hold_seconds=hold,
            access=IN_POD,
        )
        self.worker = Worker(config)
        done = self.worker.run()
        assert self.algorithm is not None
        assert self.algorithm.closed
        return done

    def learner(self, rank: int = 0) -> Path:
        return self.folder / "led" / names.learner_directory(rank)

    def events(self, rank: int = 0) -> list[dict[str, Any]]:
        return self.records("event", rank)

    def records(self, kind: str, rank: int = 0) -> list[dict[str, Any]]:
        lines = (self.learner(rank) / "metrics.jsonl").read_text().splitlines()
        return [record for record in map(json.loads, lines) if record["kind"] == kind]


def over_after(updates: int) -> Callable[[ScriptedAlgorithm, Counters], None]:
    def after_step(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        assert counters.updates <= updates, "the worker did not stop"
        algorithm.over = counters.updates == updates

    return after_step
