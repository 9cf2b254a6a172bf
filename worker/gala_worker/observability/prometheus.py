"""A learner's Prometheus metrics, built from its latest records. docs/reference/metrics.md describes them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

# Each row is (record key, metric name, help). Counters never decrease within one process, as Prometheus expects.
TRAIN_COUNTERS: Final = (
    ("updates", "gala_updates", "Parameter updates by this learner."),
    ("skippedUpdates", "gala_skipped_updates", "Updates skipped because of a non-finite gradient."),
    ("steps", "gala_steps", "Environment steps of this learner."),
    ("episodes", "gala_episodes", "Episodes that ended in this learner's simulators."),
)
TRAIN_GAUGES: Final = (
    ("globalSteps", "gala_global_steps", "Environment steps of all learners, as known to this one."),
    ("stepsPerSecond", "gala_steps_per_second", "Environment steps per second of this learner."),
    ("meanReturn", "gala_return_mean", "Mean raw return of the last 100 episodes."),
    ("meanEpisodeSteps", "gala_episode_steps_mean", "Mean length of the last 100 episodes, in steps."),
    ("successRate", "gala_success_rate", "Share of the last 100 episodes that ended with a true is_success."),
    ("policyLoss", "gala_policy_loss", "Policy gradient loss of the last update."),
    ("valueLoss", "gala_value_loss", "Value loss of the last update."),
    ("entropy", "gala_entropy", "Mean entropy of the policy, in nats."),
    ("gradientNorm", "gala_gradient_norm", "Norm of the gradient before clipping."),
    ("learningRate", "gala_learning_rate", "Learning rate of the last update."),
    ("updateNorm", "gala_update_norm", "Norm of the last local update of the parameters."),
    ("parameterNorm", "gala_parameter_norm", "Norm of the parameters."),
    ("gpuUtilization", "gala_gpu_utilization", "Share of recent time in which this learner's GPU ran a kernel."),
    ("epoch", "gala_plan_epoch", "Epoch of the plan that this learner follows."),
    ("wallSeconds", "gala_wall_seconds", "Training time since the run's first start, in seconds."),
)
GOSSIP_COUNTERS: Final = (
    ("mixes", "gala_gossip_mixes", "Mixings of this learner's parameters with its in-peers'."),
    ("skips", "gala_gossip_skips", "Mixings skipped because an in-peer had sent no new message."),
    ("seconds", "gala_gossip_seconds", "Seconds that the learner thread spent in gossip."),
)
GOSSIP_GAUGES: Final = (
    (
        "stalenessUpdates",
        "gala_gossip_staleness_updates",
        "Local updates between the last mixed message's arrival and its mixing. A3C, IMPALA: mean staleness.",
    ),
    (
        "stalenessMaxUpdates",
        "gala_gossip_staleness_max_updates",
        "A3C, IMPALA: maximum staleness of recent contributions, in updates.",
    ),
    (
        "stalenessSeconds",
        "gala_gossip_staleness_seconds",
        "Seconds between the last mixed message's publication and its mixing. A3C, IMPALA: mean time since arrival.",
    ),
    ("disagreement", "gala_gossip_disagreement", "Distance to the in-peers' parameters when last mixed."),
    ("relativeDisagreement", "gala_gossip_relative_disagreement", "Disagreement divided by the parameter norm."),
    ("weight", "gala_gossip_weight", "Push-sum weight of this learner; 1 with other mixing rules."),
)
EDGE_COUNTERS: Final = (
    ("messages", "gala_gossip_edge_messages", "Messages over this edge."),
    ("bytes", "gala_gossip_edge_bytes", "Payload bytes over this edge."),
    ("replaced", "gala_gossip_edge_replaced", "Messages that a newer one replaced before they were used."),
    ("refused", "gala_gossip_edge_refused", "Messages or streams refused on this edge."),
)


class LatestValues:
    """The newest record of each kind, as a Prometheus collector. Written by any thread, read by the HTTP thread.

    Records are replaced and never modified, so a reader always sees a consistent one.
    """

    def __init__(self, *, run: str, rank: int) -> None:
        self._labels = {"run": run, "rank": str(rank)}
        self._train: Mapping[str, Any] = {}
        self._evaluations: dict[str, Mapping[str, Any]] = {}
        self._events: Mapping[str, int] = {}
        self.num_dropped = 0
        """Records lost because the disk could not keep up."""
        self.isolated_seconds: float | None = None
        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(registry=self._registry)

    def update(self, record: Mapping[str, Any]) -> None:
        """Store a `train` or `evaluation` record, or count an event."""
        if record["kind"] == "train":
            self._train = record
        elif record["kind"] == "evaluation":
            self._evaluations = self._evaluations | {str(record["mode"]): record}
        else:
            self._count(str(record["event"]), 1)

    def expect(self, event: str) -> None:
        """Create the event's counter at 0: Prometheus cannot see the first increase of a series that was absent."""
        self._count(event, 0)

    def _count(self, event: str, times: int) -> None:
        self._events = {**self._events, event: self._events.get(event, 0) + times}

    def exposition(self) -> bytes:
        """Return all metrics in the text format."""
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics. prometheus_client calls this for every scrape."""
        train, evaluations, events = self._train, self._evaluations, self._events
        gossip = train.get("gossip") or {}
        for source, counters, gauges in (
            (train, TRAIN_COUNTERS, TRAIN_GAUGES),
            (gossip, GOSSIP_COUNTERS, GOSSIP_GAUGES),
        ):
            for key, name, text in counters:
                yield from self._samples(CounterMetricFamily, name, text, [({}, source.get(key))])
            for key, name, text in gauges:
                yield from self._samples(GaugeMetricFamily, name, text, [({}, source.get(key))])
        text = "Seconds for which this learner has received from nobody; 0 until that exceeds the peer timeout."
        yield from self._samples(GaugeMetricFamily, "gala_gossip_isolated_seconds", text, [({}, self.isolated_seconds)])
        shares = [({"activity": name}, value) for name, value in (train.get("timeShares") or {}).items()]
        text = "Share of this learner's recent wall time in an activity."
        yield from self._samples(GaugeMetricFamily, "gala_time_share", text, shares)
        measures = [({"measure": name}, value) for name, value in (train.get("measures") or {}).items()]
        text = "Value that a custom trainer reported for its last update."
        yield from self._samples(GaugeMetricFamily, "gala_measure", text, measures)
        info = [({"key": key}, value) for key, value in (train.get("info") or {}).items()]
        text = "Mean of an entry of info at the end of the last 100 episodes."
        yield from self._samples(GaugeMetricFamily, "gala_info_mean", text, info)
        edges = gossip.get("edges") or []
        for key, name, text in EDGE_COUNTERS:
            values = [({"peer": str(e["peer"]), "direction": str(e["direction"])}, e.get(key)) for e in edges]
            yield from self._samples(CounterMetricFamily, name, text, values)
        returns = [({"mode": mode}, record["meanReturn"]) for mode, record in evaluations.items()]
        text = "Mean raw return of the last evaluation."
        yield from self._samples(GaugeMetricFamily, "gala_evaluation_return_mean", text, returns)
        rates = [({"mode": mode}, record.get("successRate")) for mode, record in evaluations.items()]
        text = "Share of the last evaluation's episodes that ended with a true is_success."
        yield from self._samples(GaugeMetricFamily, "gala_evaluation_success_rate", text, rates)
        info = [
            ({"mode": mode, "key": key}, value)
            for mode, record in evaluations.items()
            for key, value in (record.get("info") or {}).items()
        ]
        text = "Mean of an entry of info at the end of the last evaluation's episodes."
        yield from self._samples(GaugeMetricFamily, "gala_evaluation_info_mean", text, info)
        text = "Events logged by this learner, by name."
        yield from self._samples(
            CounterMetricFamily, "gala_events", text, [({"event": e}, n) for e, n in events.items()]
        )
        text = "Metrics records lost because the disk did not keep up."
        yield from self._samples(CounterMetricFamily, "gala_metrics_dropped", text, [({}, self.num_dropped)])

    def _samples(
        self,
        family: type[CounterMetricFamily] | type[GaugeMetricFamily],
        name: str,
        text: str,
        values: list[tuple[dict[str, str], Any]],
    ) -> Iterator[Metric]:
        known = [(labels, float(value)) for labels, value in values if value is not None]
        if known:
            metric = family(name, text, labels=[*self._labels, *known[0][0]])
            for labels, value in known:
                metric.add_metric([*self._labels.values(), *labels.values()], value)
            yield metric
