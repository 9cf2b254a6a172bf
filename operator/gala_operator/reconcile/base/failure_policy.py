"""The failure policy: which pod terminations count against `backoffLimit`, and when a failed pod is restarted.

The count is kept in the run's status, because the operator may restart. A failure is written there with its pod's uid
before the pod is deleted, so every failed pod counts exactly once. In a shared pod the supervisor counts the failures
of each learner's process, and a failure of the whole pod counts once for each of its learners.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final

from gala import names
from gala.crd.status_schema import LastFailure, LearnerStatus, ResultsStatus, Termination
from gala.formats import pod_status
from gala.plan import explain_refusal
from gala.processes import restarts
from gala_operator.observed import ObservedPod
from gala_operator.settings import OperatorSettings

MISCONFIGURED: Final = "Misconfigured"
"""Reason of a configuration error, which a restart cannot fix."""
FIRST_RESTART: Final = timedelta(seconds=1)
"""Delay after the first failure. Later ones wait `restart_seconds`, doubling each time."""
MIN_POD_LIFETIME: Final = timedelta(seconds=10)
"""Minimum age of a disrupted pod before it is replaced, so that a node that rejects pods is not sent hundreds."""
STATUS_WRITE_DELAY: Final = timedelta(seconds=1)
"""Delay of the reconcile that follows up on something just written to the status."""
MAX_MESSAGE: Final = 1024
MAX_REASON: Final = 256
MAX_LINE: Final = 300
MAX_USAGE_LINE: Final = 900
"""A configuration error has the field, the values and the remedy in its last line."""
DETAILED_RANKS: Final = 64
"""Only ranks below this get `MAX_USAGE_LINE`: a status with 1,024 learners must fit into one object."""
MAX_COUNT: Final = 2**31 - 1
"""The API server refuses a status with a larger count."""
_SIGNALS: Final = {134: "SIGABRT", 137: "SIGKILL", 139: "SIGSEGV", 143: "SIGTERM"}


@dataclass(frozen=True, kw_only=True, slots=True)
class PodFailure:
    """A pod's failure or disruption, as recorded in the status."""

    pod_uid: str
    reason: str
    message: str
    time: datetime
    process: int | None = None
    """In a shared pod: which of the learner's processes failed, from 1. None if the whole pod ended."""
    node: str | None = None

    @classmethod
    def from_status(cls, record: Termination | None) -> PodFailure | None:
        """Convert a `lastFailure` or `lastDisruption` of the status; return None if it is absent or has no time."""
        if record is None or record.time is None:
            return None
        process = record.process if isinstance(record, LastFailure) else None
        return cls(
            pod_uid=record.pod_uid, reason=record.reason, message=record.message, time=record.time, process=process,
            node=record.node,
        )  # fmt: skip

    def to_status(self) -> LastFailure:
        """Convert for the status."""
        return LastFailure(**asdict(self))

    @property
    def place(self) -> str:
        """The words " on node <name>" for a message; empty if the node is unknown."""
        return f" on node {self.node}" if self.node else ""

    def __str__(self) -> str:
        return f"{self.reason}: {self.message}" if self.message else self.reason


@dataclass(frozen=True, kw_only=True, slots=True)
class FailureHistory:
    """The failures of one learner, or of the results pod, as recorded in the status."""

    failures: int = 0
    last: PodFailure | None = None

    @classmethod
    def from_status(cls, record: LearnerStatus | ResultsStatus) -> FailureHistory:
        """Read `failures` and `lastFailure`. Missing or malformed fields mean no failure."""
        return cls(failures=record.failures, last=PodFailure.from_status(record.last_failure))

    def to_status(self) -> dict[str, Any]:
        """Serialise for the status."""
        if self.last is None:
            return {"failures": self.failures}
        return {"failures": self.failures, "lastFailure": self.last.to_status().to_json()}

    def has_counted(self, pod: ObservedPod) -> bool:
        """Return whether this pod's failure is already counted."""
        return self.last is not None and self.last.pod_uid == pod.uid and self.last.process is None

    def with_failure(self, pod: ObservedPod, now: datetime, *, has_trained: bool = False) -> FailureHistory:
        """Return the history including this pod's failure. The pod's attempt is a lower bound if the status
        was lost. For `has_trained` see `restarts.count_failure`.
        """
        if self.has_counted(pod):
            return self
        # A node's clock may be ahead of ours.
        time = min(pod.finished_at or now, now)
        message = _failure_message(pod.termination_message, pod.exit_code, pod.rank or 0)
        # Only learners are forgiven after a healthy period; every failure of the results pod counts.
        was_healthy = pod.rank is not None and pod.ready_duration.total_seconds() >= names.HEALTHY_SECONDS
        failures, is_misconfigured = restarts.count_failure(
            max(self.failures, pod.attempt),
            pod.exit_code,
            was_healthy=was_healthy,
            has_trained=has_trained,
            message=pod.termination_message or "",
        )
        reason = MISCONFIGURED if is_misconfigured else (pod.termination_reason or "Error")[:MAX_REASON]
        last = PodFailure(pod_uid=pod.uid, reason=reason, message=message, time=time, node=pod.node)
        return FailureHistory(failures=failures, last=last)

    def with_report(
        self, pod: ObservedPod, report: pod_status.LearnerState, now: datetime, *, is_used_up: bool = False
    ) -> FailureHistory:
        """Return the history according to the supervisor of the learner's pod.

        `is_used_up` says that it gave up for the number of failures, whatever the last exit code.
        """
        failures, process = min(report.failures, MAX_COUNT), min(report.restarts, MAX_COUNT)
        if not process and report.state != pod_status.FAILED:
            return FailureHistory(failures=failures, last=self.last if failures else None)
        if not process:
            # The pod inherited a final failure, which the status has forgotten if the rank left the plan for a moment.
            reason = "Error" if failures else MISCONFIGURED
            last = self.last or PodFailure(pod_uid="", reason=reason, message="in an earlier pod", time=now)
            return FailureHistory(failures=max(failures, self.failures), last=last)
        if self.last is not None and (self.last.pod_uid, self.last.process) == (pod.uid, process):
            return replace(self, failures=failures)
        is_final = report.state == pod_status.FAILED and not is_used_up
        is_refused = is_final and restarts.may_be_misconfigured(report.exit_code, report.message)
        reason = MISCONFIGURED if is_refused else "Error"
        message = _failure_message(report.message, report.exit_code, report.rank)
        last = PodFailure(pod_uid=pod.uid, reason=reason, message=message, time=now, process=process, node=pod.node)
        return FailureHistory(failures=failures, last=last)

    @property
    def is_misconfigured(self) -> bool:
        """Whether the last failure is one that a restart cannot fix."""
        return self.last is not None and self.last.reason == MISCONFIGURED

    def is_final(self, limit: int) -> bool:
        """Return whether the pod must not be restarted again."""
        return restarts.Failures(self.failures, self.is_misconfigured).is_final(limit)

    def delay(self, settings: OperatorSettings) -> timedelta:
        """Return the back-off between the last failure and the next attempt."""
        if self.failures <= 1:
            return FIRST_RESTART
        doublings = min(self.failures - 2, 32)
        return timedelta(seconds=min(settings.restart_seconds * 2**doublings, settings.restart_seconds_max))

    def retry_at(self, settings: OperatorSettings, now: datetime) -> datetime | None:
        """Return the time of the next attempt; None for at once, also if a wrong clock dated the failure ahead."""
        return None if self.last is None or self.last.time > now else self.last.time + self.delay(settings)


@dataclass(frozen=True, kw_only=True, slots=True)
class RestartDecision:
    """The response to a pod's failure."""

    history: FailureHistory
    """Includes this failure."""
    is_final: bool = False
    """There is no restart, and the pod is kept for its log."""
    delete: bool = False
    """Whether to delete the pod now, for the next attempt."""
    requeue_at: datetime | None = None
    """None if the failure is final."""


def decide_restart(
    pod: ObservedPod,
    before: FailureHistory,
    *,
    limit: int,
    now: datetime,
    settings: OperatorSettings,
    has_trained: bool = False,
) -> RestartDecision:
    """Decide how to handle a failed pod, given the history `before` it. More than `limit` failures are final."""
    history = before.with_failure(pod, now, has_trained=has_trained)
    if history.is_final(limit):
        return RestartDecision(history=history, is_final=True)
    if not before.has_counted(pod):
        # Record the failure first; the next reconcile finds it in the status.
        return RestartDecision(history=history, requeue_at=now + STATUS_WRITE_DELAY)
    # The pod is kept for its log until the back-off is over.
    retry_at = history.retry_at(settings, now) or now
    return RestartDecision(history=history, delete=retry_at <= now, requeue_at=retry_at)


def has_failed(pod: ObservedPod) -> bool:
    """Return whether the pod failed by itself, rather than being disrupted or deleted."""
    return pod.phase == "Failed" and not pod.disrupted and not pod.deleting


def replaceable_at(pod: ObservedPod) -> datetime:
    """Return the earliest time at which a pod that terminated without failing may be replaced."""
    return pod.created + MIN_POD_LIFETIME


def extract_last_line(text: str | None, limit: int = MAX_LINE) -> str:
    """Return a log's last non-empty line, shortened in the middle because runtimes name the cause last."""
    lines = [line.strip() for line in (text or "").splitlines() if line.strip()]
    line, half = lines[-1] if lines else "", limit // 2
    return line if len(line) <= limit else f"{line[: half - 3]}...{line[-half:]}"


def describe_disruption(pod: ObservedPod) -> str:
    """Return the cluster's reason and message for a pod's disruption."""
    return str(record_disruption(pod, pod.created))


def record_disruption(pod: ObservedPod, now: datetime) -> PodFailure:
    """Return the status record of a pod that the cluster has disrupted."""
    return PodFailure(
        pod_uid=pod.uid,
        reason=(pod.termination_reason or "disruption")[:MAX_REASON],
        message=extract_last_line(pod.termination_message).rstrip(". "),
        time=min(pod.finished_at or now, now),
        node=pod.node,
    )


def _failure_message(log: str | None, exit_code: int | None, rank: int) -> str:
    is_detailed = restarts.may_be_misconfigured(exit_code, log or "") and rank < DETAILED_RANKS
    parts = [explain_refusal(extract_last_line(log, MAX_USAGE_LINE if is_detailed else MAX_LINE))]
    if exit_code is not None:
        signal = f" ({_SIGNALS[exit_code]})" if exit_code in _SIGNALS else ""
        parts.append(f"exit code {exit_code}{signal}")
    return "; ".join(part for part in parts if part)[:MAX_MESSAGE]
