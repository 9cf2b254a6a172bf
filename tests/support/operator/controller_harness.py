"""A controller with an in-memory cluster and no other actors."""

import asyncio
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

from api_objects import FakeCluster
from gala_operator.actions import Actions, WorkerRequest
from gala_operator.controller import RunController
from gala_operator.kube.cache import Cache
from gala_operator.kube.event_recorder import EventRecorder
from gala_operator.kube.parse import Key
from gala_operator.metrics import Metrics
from gala_operator.observed import Observed, RunObject
from gala_operator.settings import OperatorSettings

KEY = ("lab", "pong")
NOW = datetime(2026, 11, 22, 18, 0, tzinfo=UTC)
STATUS = {"state": "Starting", "learners": 2}


class FakeWorkers:
    def __init__(self) -> None:
        self.watched: dict[Key, bool] = {}
        self.released: list[str] = []
        self.tokens: list[str] = []
        self.rejects = False

    def watch(self, key: Key, wanted: bool) -> None:
        self.watched[key] = wanted

    async def send(self, request: WorkerRequest, token: str = "", *, uses_https: bool = False) -> bool:
        self.tokens.append(token)
        if request.path == "/release":
            self.released.append(request.ip)
        return self.rejects


class ControllerHarness:
    """A controller between a scripted decide and a cluster in memory."""

    def __init__(self, decide: Callable[[RunObject, Observed], Actions], key: Key = KEY) -> None:
        self.key = key
        self.cluster = FakeCluster()
        self.cache = Cache()
        self.workers = FakeWorkers()
        self.metrics = Metrics()
        self.events = EventRecorder(self.cluster, identity="replica-0")
        self.controller = RunController(
            cache=self.cache,
            cluster=self.cluster,
            workers=self.workers,
            events=self.events,
            decide=lambda run, observed, now, settings: decide(run, observed),
            settings=OperatorSettings(),
            metrics=self.metrics,
            clock=lambda: NOW,
        )

    def see(self, raw: Mapping[str, Any]) -> None:
        """Store an object and deliver it to the cache."""
        self.cache.put(raw["kind"], self.cluster.put(raw))

    def reconcile(self) -> float | None:
        """Reconcile once, including the Events."""

        async def reconcile() -> float | None:
            try:
                return await self.controller.reconcile(self.key)
            finally:
                await self.events.flush(1.0)

        return asyncio.run(reconcile())

    def results(self) -> dict[str, float]:
        return {
            result: self.metrics.registry.get_sample_value("galarun_operator_reconcile_total", {"result": result}) or 0
            for result in ("success", "error")
        }


def labelled(raw: dict[str, Any]) -> dict[str, Any]:
    """Return the object without the fields that only a server sets."""
    meta = {name: value for name, value in raw["metadata"].items() if name not in ("uid", "resourceVersion")}
    return {**raw, "metadata": meta}
