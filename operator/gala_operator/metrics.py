"""Prometheus metrics of the operator and of every run that it knows.

Per-run gauges are collected from the cache at scrape time, so they disappear with a deleted run.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.gc_collector import GCCollector
from prometheus_client.platform_collector import PlatformCollector
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from gala.crd.status_schema import STATES, RunStatus
from gala.spec.defaults import choose_algorithm
from gala.support.safe_json import mapping, text
from gala_operator.kube.cache import Cache

DURATION_BUCKETS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
_RUN: Final = ("namespace", "name")
TRAINING_STATES: Final = frozenset({"Running", "Degraded"})
RUN_GAUGES: Final = {
    "steps": ("galarun_run_steps", "Environment steps of the run, over all learners."),
    "stepsPerSecond": ("galarun_run_steps_per_second", "Environment steps per second of the run."),
    "meanReturn": ("galarun_run_mean_return", "Mean return over the learners' last episodes."),
    "disagreement": (
        "galarun_run_disagreement",
        "Largest relative distance of a learner's parameters from those it mixed.",
    ),
}
"""Status fields that are exported as gauges, with each metric's name and help text."""


class Metrics:
    """The operator's metrics and their registry."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        PlatformCollector(registry=self.registry)
        GCCollector(registry=self.registry)
        self.reconciles = Counter(
            "galarun_operator_reconcile", "Reconciles, by result.", ["result"], registry=self.registry
        )
        self.reconcile_seconds = Histogram(
            "galarun_operator_reconcile_duration_seconds",
            "Duration of a reconcile, including its API requests.",
            buckets=DURATION_BUCKETS,
            registry=self.registry,
        )
        self.queue_wait_seconds = Histogram(
            "galarun_operator_queue_wait_seconds",
            "Time that a run waited in the work queue.",
            buckets=DURATION_BUCKETS,
            registry=self.registry,
        )
        self.api_requests = Counter(
            "galarun_operator_api_requests",
            "Requests to the API server, excluding watches. Code 0: no response.",
            ["verb", "resource", "code"],
            registry=self.registry,
        )
        self.api_request_seconds = Histogram(
            "galarun_operator_api_request_duration_seconds",
            "Duration of a request to the API server.",
            ["verb"],
            buckets=DURATION_BUCKETS,
            registry=self.registry,
        )
        self.watch_last_event = Gauge(
            "galarun_operator_watch_last_event_timestamp_seconds",
            "Time of the last watch event for a resource.",
            ["resource"],
            registry=self.registry,
        )
        self.polls = Counter(
            "galarun_operator_polls", "Polls of workers' /status, by result.", ["result"], registry=self.registry
        )
        self.resyncs = Counter("galarun_operator_resync", "Resyncs, by result.", ["result"], registry=self.registry)
        self.is_leader = Gauge("galarun_operator_is_leader", "1 if this replica is the leader.", registry=self.registry)
        for result in ("success", "error"):
            self.reconciles.labels(result)
            self.resyncs.labels(result)

    def observe_request(self, verb: str, resource: str, code: int, seconds: float) -> None:
        """Record a request to the API server. Code 0 means no response."""
        self.api_requests.labels(verb, resource, str(code)).inc()
        self.api_request_seconds.labels(verb).observe(seconds)

    def watch(self, cache: Cache, *, depth: Callable[[], int]) -> None:
        """Register the gauges of the cached runs and of the queue depth."""
        self.registry.register(_RunCollector(cache, depth))

    def exposition(self) -> bytes:
        """Return all metrics in Prometheus's text format."""
        return generate_latest(self.registry)


class _RunCollector(Collector):
    """Collects the gauges of the cached runs at scrape time."""

    def __init__(self, cache: Cache, depth: Callable[[], int]) -> None:
        self._cache = cache
        self._depth = depth

    def collect(self) -> Iterable[Metric]:
        depth = GaugeMetricFamily("galarun_operator_queue_depth", "Runs waiting in the work queue.")
        depth.add_metric([], self._depth())
        yield depth
        by_state = GaugeMetricFamily("galarun_runs", "Runs by state.", labels=["state"])
        info = GaugeMetricFamily(
            "galarun_run_info",
            "Labels that describe a run; always 1.",
            labels=["namespace", "name", "uid", "environment", "algorithm", "state"],
        )
        learners = GaugeMetricFamily(
            "galarun_run_learners", "Learners of a run by state.", labels=["namespace", "name", "state"]
        )
        isolated = GaugeMetricFamily(
            "galarun_run_isolated_learners", "Learners that receive from nobody.", labels=["namespace", "name"]
        )
        complaints = GaugeMetricFamily(
            "galarun_run_complaints", "Present complaints of a run's learners; always 1.", labels=[*_RUN, "reason"]
        )
        notices = GaugeMetricFamily("galarun_run_notices", "Notices in a run's status.", labels=[*_RUN, "uid"])
        rollbacks = GaugeMetricFamily(
            "galarun_run_last_rollback_timestamp_seconds", "Time at which a run's training last went back.", labels=_RUN
        )
        numbers = {
            name: GaugeMetricFamily(metric, documentation, labels=["namespace", "name"])
            for name, (metric, documentation) in RUN_GAUGES.items()
        }
        states = collections.Counter[str](dict.fromkeys(STATES, 0))
        for key, run in self._cache.runs():
            state = run.recorded.state or "Pending"
            states[state] += 1
            spec = mapping(run.document, "spec")
            environment = text(spec, "environment", "id") or text(spec, "trainer", "id")
            info.add_metric(
                [*key, run.identity, environment, run.recorded.algorithm or choose_algorithm(spec), state], 1
            )
            learner_states = collections.Counter(entry.state or "unknown" for entry in run.recorded.learner_statuses)
            for learner_state, count in learner_states.items():
                learners.add_metric([*key, learner_state], count)
            if state in TRAINING_STATES:
                isolated.add_metric(list(key), sum(bool(entry.isolated) for entry in run.recorded.learner_statuses))
                for reason in _list_complaints(run.recorded):
                    complaints.add_metric([*key, reason], 1)
            notices.add_metric([*key, run.identity], len(run.recorded.notices or ()))
            if (rollback := run.recorded.last_rollback) is not None and rollback.time is not None:
                rollbacks.add_metric(list(key), rollback.time.timestamp())
            # Export 0 steps for learners that never answer, so that the alert on stalled runs fires.
            unknown = {"steps": 0} if state in TRAINING_STATES else {}
            for name, value in (unknown | run.recorded.pick(RUN_GAUGES)).items():
                numbers[name].add_metric(list(key), float(value))
        for state, count in states.items():
            by_state.add_metric([state], count)
        yield from (by_state, info, learners, isolated, complaints, notices, rollbacks, *numbers.values())


def _list_complaints(status: RunStatus) -> set[str]:
    """Return the kinds of the complaints, and the reasons of those that have conditions of their own."""
    conditions = (status.condition("StorageAvailable"), status.condition("GPUsInUse"))
    return {each.kind for each in status.complaints or ()} | {each.reason for each in conditions if each.is_false}
