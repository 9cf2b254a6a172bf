"""Ranks of synchronous A2C or PPO as threads of one process, with a real rendezvous and real process groups."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gala.plan import Address, RunPlan, plan
from gala.spec import parse
from gala_worker.system.network.loop_thread import LoopThread
from ranks import Rank

SIMULATORS = 4
PEER_TIMEOUT_SECONDS = 10.0
UID = "a-run"


def make_plan(
    ports: list[int],
    *,
    algorithm: str = "A2C",
    environment: str = "CartPole-v1",
    epoch: int = 0,
    normalise: bool = True,
    total: int = 10**9,
    snapshots: int | None = None,
    peer_timeout: float = PEER_TIMEOUT_SECONDS,
    ends_at: int | None = None,
    **hyper: Any,
) -> RunPlan:
    document: dict[str, Any] = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "together"},
        "spec": {
            "algorithm": algorithm,
            "environment": {"id": environment, "simulators": SIMULATORS},
            "learners": len(ports),
            "totalSteps": total,
            "policy": {"hiddenSizes": [16], "normalizeObservations": normalise},
            "gossip": {"peerTimeoutSeconds": peer_timeout},
            "hyperparameters": {"learningRate": 3e-3, **hyper},
            "diagnostics": {"everyUpdates": snapshots},
        },
    }
    return plan(
        parse(document),
        epoch=epoch,
        uid=UID,
        address=lambda rank: Address(gossip=f"127.0.0.1:{ports[rank]}", http="127.0.0.1:1"),
        ends_at=ends_at,
    )


class Synchronous(Rank):
    """A rank that has begun."""

    def __init__(self, run: RunPlan, rank: int, loop: LoopThread, folder: Path, **options: Any) -> None:
        super().__init__(run, rank, loop, folder=folder, **options)
        self.algorithm.open()
        self.begin(seed=SIMULATORS * rank)

    def train(self, updates: int) -> None:
        """Step until the update counter reaches `updates`."""
        deadline = time.monotonic() + 150
        while self.counters.updates < updates:
            assert time.monotonic() < deadline, f"rank {self.rank} is at {self.counters.updates} of {updates}"
            self.step(measure=self.counters.updates % 20 == 0)

    @property
    def events(self) -> list[str]:
        return [event["event"] for event in self.algorithm.events()]


def run_concurrently(*jobs: Callable[[], object]) -> None:
    """Run the jobs in threads, and re-raise their errors."""
    failures: list[BaseException] = []

    def guarded(job: Callable[[], object]) -> None:
        try:
            job()
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=guarded, args=(job,)) for job in jobs]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]


def state(rank: Synchronous) -> list[Tensor]:
    return [rank.flat.vector, *rank.algorithm.optimizer_state.values()]


def assert_identical(*of: Synchronous) -> None:
    first, *others = of
    for other in others:
        assert all(torch.equal(a, b) for a, b in zip(state(first), state(other), strict=True))
        assert other.counters.progress == first.counters.progress
        assert other.counters.updates == first.counters.updates
