"""The controller with the real `decide` and echoes of its writes: the requests that a run costs."""

import asyncio
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from api_objects import FakeCluster, run_raw
from controller_harness import KEY, NOW, FakeWorkers
from gala_operator.controller import RunController
from gala_operator.kinds import WATCHED_KINDS
from gala_operator.kube.cache import Cache
from gala_operator.kube.event_recorder import EventRecorder
from gala_operator.kube.parse import Key
from gala_operator.metrics import Metrics
from gala_operator.poller import parse_learner_progress
from gala_operator.reconcile.decide import decide
from gala_operator.settings import OperatorSettings


class LiveController:
    """The real `decide` between the cache and an in-memory cluster, whose pods the test starts."""

    def __init__(self) -> None:
        self.now = NOW
        self.cluster = FakeCluster()
        self.cache = Cache()
        self.events = EventRecorder(self.cluster, identity="replica-0")
        self.controller = RunController(
            cache=self.cache,
            cluster=self.cluster,
            workers=FakeWorkers(),
            events=self.events,
            decide=decide,
            settings=OperatorSettings(),
            metrics=Metrics(),
            clock=lambda: self.now,
        )

    def deliver(self) -> list[Key]:
        """Deliver the current state as the watches would, and return the runs to reconcile."""
        watched = [raw for (kind, _, _), raw in self.cluster.objects.items() if kind in WATCHED_KINDS]
        return [key for raw in watched if (key := self.cache.put(raw["kind"], raw)) is not None]

    def reconcile_once(self) -> list[tuple[str, str, str]]:
        """Reconcile once, and return the requests that were awaited."""
        before = len(self.cluster.calls)
        asyncio.run(self.controller.reconcile(KEY))
        return self.cluster.calls[before:]

    def runs(self, rank: int) -> None:
        """Start the learner's pod and store a response from it."""
        raw = self.cluster.objects["Pod", "lab", f"pong-{rank}"]
        ready = [{"type": "Ready", "status": "True"}]
        raw = self.cluster.put({**raw, "status": {"phase": "Running", "podIP": "10.0.0.1", "conditions": ready}})
        progress = {"rank": rank, "state": "training", "epoch": 0, "steps": 1, "globalSteps": 2, "inPeers": [1 - rank]}
        answer = parse_learner_progress(progress, rank=rank, pod_uid=raw["metadata"]["uid"])
        assert answer is not None
        self.cache.put_progress(KEY, answer)

    def start(self) -> None:
        self.cluster.put(run_raw())
        self.deliver()
        self.reconcile_once()
        for rank in range(2):
            self.runs(rank)
        self.deliver()
        self.reconcile_once()
        asyncio.run(self.events.flush(1.0))
        self.now += timedelta(seconds=60)
        self.deliver()
        assert self.reconcile_once() == []

    @property
    def status(self) -> Mapping[str, Any]:
        status: Mapping[str, Any] = self.cluster.objects["GalaRun", "lab", "pong"]["status"]
        return status


def test_a_new_run_takes_one_request_for_each_child_and_pod_and_one_for_its_status() -> None:
    live = LiveController()
    live.cluster.put(run_raw())
    live.deliver()
    assert live.reconcile_once() == [
        ("create", "Secret", "pong-credentials-1111111100"),
        ("create", "Service", "pong"),
        ("create", "ConfigMap", "pong-plan"),
        ("create", "NetworkPolicy", "pong"),
        ("create", "PodDisruptionBudget", "pong"),
        ("create", "PersistentVolumeClaim", "pong-0"),
        ("create", "PersistentVolumeClaim", "pong-1"),
        ("create", "Pod", "pong-0"),
        ("create", "Pod", "pong-1"),
        ("patch", "GalaRun/status", "pong"),
    ]


def test_a_lost_pod_is_replaced_before_the_status_is_written() -> None:
    live = LiveController()
    live.start()
    live.cache.remove("Pod", live.cluster.objects.pop(("Pod", "lab", "pong-1")))
    before = len(live.cluster.calls)
    asyncio.run(live.controller.reconcile(KEY))
    assert live.cluster.calls[before:] == [("create", "Pod", "pong-1"), ("patch", "GalaRun/status", "pong")]
    asyncio.run(live.events.flush(1.0))
    event_reasons = [raw["reason"] for (kind, _, _), raw in live.cluster.objects.items() if kind == "Event"]
    assert event_reasons.count("LearnerReplaced") == 1


def test_a_deleted_pod_is_replaced_with_one_request_and_one_for_the_status_and_no_event_is_waited_for() -> None:
    live = LiveController()
    live.start()
    gone = live.cluster.objects.pop(("Pod", "lab", "pong-1"))
    assert live.cache.remove("Pod", gone) == KEY
    assert live.reconcile_once() == [("create", "Pod", "pong-1"), ("patch", "GalaRun/status", "pong")]
    assert (live.status["state"], live.status["learnerStatuses"][1]["state"]) == ("Degraded", "starting")
    live.deliver()
    assert live.reconcile_once() == [], "that the new pod is there is no news"
    live.runs(1)
    live.deliver()
    assert live.reconcile_once() == [("patch", "GalaRun/status", "pong")]
    assert live.status["state"] == "Running"
    asyncio.run(live.events.flush(1.0))
    event_reasons = {raw["reason"] for raw in live.cluster.objects.values() if raw["kind"] == "Event"}
    assert event_reasons == {"Accepted", "RingFormed", "LearnerReplaced", "RingDegraded"}


def test_the_echo_of_a_status_write_causes_no_reconcile() -> None:
    live = LiveController()
    live.cluster.put(run_raw())
    assert live.deliver() == [KEY]
    live.reconcile_once()
    run = live.cluster.objects["GalaRun", "lab", "pong"]
    assert live.cache.put("GalaRun", run) is None
    assert live.cache.put("GalaRun", live.cluster.put(run)) == KEY, "another client wrote it"
