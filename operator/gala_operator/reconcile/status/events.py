"""Kubernetes Events, derived from the difference between two statuses so that each is posted once."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal

from gala.crd.status_schema import (
    GPU_STARVED,
    GPU_UNUSED,
    ONLY_COPY,
    STORAGE_UNAVAILABLE,
    ConditionType,
    LearnerStatus,
    RunStatus,
)
from gala_operator.actions import KubernetesEvent
from gala_operator.reconcile.base import pod_diagnosis
from gala_operator.reconcile.base.failure_policy import FailureHistory
from gala_operator.reconcile.learners import ring
from gala_operator.reconcile.learners.learners import FAILED, WORKING, LearnerAssessment
from gala_operator.reconcile.status.complaints import derive_complaint_events

_ALIVE = frozenset({"starting", "stopping", *WORKING})


def derive_events(
    before: RunStatus, after: RunStatus, learners: Sequence[LearnerAssessment] = ()
) -> tuple[KubernetesEvent, ...]:
    """Return the Events for the transition from one status to the next."""
    # Learners that share a pod give the same Event about it.
    return (*dict.fromkeys(_derive_learner_events(before, learners)), *_derive_run_events(before, after))


def _derive_learner_events(before: RunStatus, learners: Sequence[LearnerAssessment]) -> Iterator[KubernetesEvent]:
    old = before.learners_by_rank()
    for learner in learners:
        entry = LearnerStatus.read(old.get(learner.rank))
        pod_name = entry.pod or learner.name
        disruption = learner.last_disruption
        told = entry.last_disruption and entry.last_disruption.pod_uid
        if learner.rank in old and disruption is not None and disruption.pod_uid != told:
            outlook = "; it is replaced" if learner.disrupted else ""
            message = f"The cluster ended {pod_name}{disruption.place} ({disruption}){outlook}."
            yield KubernetesEvent(type="Normal", reason="LearnerDisrupted", message=message)
        is_same = entry.state == learner.state and entry.failures == learner.history.failures
        if is_same and learner.failure is None:
            continue
        failure = learner.failure or learner.problem
        if learner.history.last != FailureHistory.from_status(entry).last and failure is not None:
            reason = "LearnerFailed" if learner.state == FAILED else "LearnerRestarted"
            yield KubernetesEvent(type="Warning", reason=reason, message=failure.message)
        elif learner.pod is None and learner.create and not learner.disrupted and entry.state in _ALIVE:
            yield KubernetesEvent(
                type="Normal", reason="LearnerReplaced", message=f"{pod_name} is gone; it is replaced."
            )


def _derive_run_events(before: RunStatus, after: RunStatus) -> Iterator[KubernetesEvent]:
    def became(type_: ConditionType, value: str) -> bool:
        return after.condition(type_).status == value != before.condition(type_).status

    def message_of(type_: ConditionType) -> str:
        return after.condition(type_).message

    if became("Accepted", "True"):
        yield KubernetesEvent(type="Normal", reason="Accepted", message=message_of("Accepted"))
    ready = after.condition("PodsReady")
    if ready.reason in pod_diagnosis.WARNING_REASONS and ready.reason != before.condition("PodsReady").reason:
        yield KubernetesEvent(type="Warning", reason=ready.reason, message=ready.message)
    if became("RingFormed", "True"):
        yield KubernetesEvent(type="Normal", reason="RingFormed", message=message_of("RingFormed"))
    if (reason := after.condition("RingFormed").reason) in ring.APART and reason != before.condition(
        "RingFormed"
    ).reason:
        yield KubernetesEvent(type="Warning", reason=reason, message=message_of("RingFormed"))
    was_stalled, is_stalled = (any(entry.stall for entry in each.learner_statuses) for each in (before, after))
    if is_stalled and not was_stalled:
        yield KubernetesEvent(type="Warning", reason="LearnerStalled", message=after.message)
    if became("GPUsInUse", "False"):
        yield KubernetesEvent(type="Warning", reason=GPU_UNUSED, message=message_of("GPUsInUse"))
    if became("CPUSufficient", "False"):
        yield KubernetesEvent(type="Warning", reason=GPU_STARVED, message=message_of("CPUSufficient"))
    if became("StorageAvailable", "False"):
        yield KubernetesEvent(type="Warning", reason=STORAGE_UNAVAILABLE, message=message_of("StorageAvailable"))
    if before.condition("StorageAvailable").type and became("StorageAvailable", "True"):
        yield KubernetesEvent(type="Normal", reason="StorageRecovered", message=message_of("StorageAvailable"))
    yield from derive_complaint_events(before, after)
    if after.last_rollback is not None and after.rollbacks != before.rollbacks:
        yield KubernetesEvent(type="Warning", reason="TrainingRolledBack", message=after.last_rollback.message)
    if after.state == "Degraded" != before.state:
        yield KubernetesEvent(type="Warning", reason="RingDegraded", message=after.message)
    if before.learners not in (None, after.learners):
        message = f"From {before.learners} to {after.learners} learners."
        yield KubernetesEvent(type="Normal", reason="Scaled", message=message)
    if became("Suspended", "True"):
        kind: Literal["Normal", "Warning"] = "Warning" if after.suspension_loss else "Normal"
        yield KubernetesEvent(type=kind, reason="Suspended", message=message_of("Suspended"))
    if after.condition("Suspended").reason == ONLY_COPY != before.condition("Suspended").reason:
        yield KubernetesEvent(type="Warning", reason=ONLY_COPY, message=message_of("Suspended"))
    if before.condition("Suspended").is_true and became("Suspended", "False"):
        yield KubernetesEvent(type="Normal", reason="Resumed", message=message_of("Suspended"))
    if after.finishing_time is not None and before.finishing_time is None:
        yield KubernetesEvent(type="Normal", reason="Finishing", message=after.message)
    if became("Succeeded", "True"):
        yield KubernetesEvent(type="Normal", reason="Succeeded", message=message_of("Succeeded"))
    if became("Failed", "True"):
        yield KubernetesEvent(type="Warning", reason=after.condition("Failed").reason, message=message_of("Failed"))
