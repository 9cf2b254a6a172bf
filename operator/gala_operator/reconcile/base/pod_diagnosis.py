"""Diagnosis of a pod that does not become ready, as a reason and a message for the run's status."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from gala_operator import times
from gala_operator.manifests.overlay import CODE_VOLUME
from gala_operator.observed import PREPARING, AwaitedContainer, ObservedPod
from gala_operator.reconcile.base.failure_policy import MISCONFIGURED, FailureHistory

_WAITING: Final[Mapping[str, str]] = {
    "ErrImagePull": "ErrImagePull",
    # The kubelet alternates between these two; a single reason keeps the status stable.
    "ImagePullBackOff": "ErrImagePull",
    "ErrImageNeverPull": "ErrImageNeverPull",
    "InvalidImageName": "InvalidImageName",
    "CreateContainerConfigError": "CreateContainerConfigError",
    "CreateContainerError": "CreateContainerError",
    "RunContainerError": "RunContainerError",
}
UNSCHEDULABLE: Final = "Unschedulable"
GATED: Final = "SchedulingGated"
DEACTIVATED: Final = "WorkloadDeactivated"
PODS_RELEASED: Final = "PodsReleased"
NAME_CONFLICT: Final = "NameConflict"
BACKOFF_LIMIT_EXCEEDED: Final = "BackoffLimitExceeded"
OOM_KILLED: Final = "OOMKilled"
CRASH_LOOP: Final = "CrashLoopBackOff"
SIDECAR_FAILED: Final = "SidecarFailed"
NODE_LOST: Final = "NodeLost"
VOLUME_LOST: Final = "VolumeLost"
NO_STORAGE_CLASS: Final = "NoStorageClass"
NO_VOLUME: Final = "NoVolume"
FINALIZER: Final = "HeldByFinalizer"
OVERDUE: Final = timedelta(seconds=60)
"""Time after its grace period at which a terminating pod's node counts as lost."""
SLOW_START: Final = timedelta(minutes=5)
"""Time after which a container that has not been created is reported without a `warning`. A pull takes minutes."""
SLOW_CONTAINER: Final = timedelta(minutes=1)
"""The same for a pod that waits for an init container which is running."""
FULL_NODES: Final = re.compile(r"\b(Insufficient|Too many pods)\b")
"""Matches the scheduler's message about nodes that are suitable but full."""
WARNING_REASONS: Final = frozenset(
    {
        *_WAITING.values(),
        UNSCHEDULABLE,
        GATED,
        DEACTIVATED,
        PODS_RELEASED,
        NAME_CONFLICT,
        NODE_LOST,
        VOLUME_LOST,
        NO_STORAGE_CLASS,
        NO_VOLUME,
        FINALIZER,
        *PREPARING,
    }
)
"""Reasons that need intervention, and are therefore posted as Warning Events."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PodProblem:
    """The reason why a pod is not ready."""

    reason: str
    """CamelCase."""
    message: str
    """Names the pod."""
    is_repetition: bool = False
    """True for "back-off pulling image", which says less than the previous message; that one is kept."""


def diagnose_startup(pod: ObservedPod, now: datetime) -> PodProblem | None:
    """Return the reason why a pod does not start; None if it only needs time."""
    if pod.phase != "Pending":
        return None
    if pod.workload is not None and not pod.workload.is_active:
        return _describe_deactivation(pod)
    if pod.workload is not None and pod.workload.cause:
        cause = f"Kueue says of the Workload {pod.queue_group}: {pod.workload.cause}"
        return PodProblem(reason=GATED, message=f"{pod.name} has not been admitted yet; {cause}")
    if pod.gates:
        return PodProblem(
            reason=GATED,
            message=f"{pod.name} has not been admitted yet: it waits at the scheduling gate {', '.join(pod.gates)}"
            ", which a queueing system such as Kueue removes when there is capacity",
        )
    if pod.scheduling_problem is not None:
        return PodProblem(reason=UNSCHEDULABLE, message=f"{pod.name}: {pod.scheduling_problem}")
    if pod.waiting_reason is not None and pod.waiting_reason in _WAITING:
        return PodProblem(
            reason=_WAITING[pod.waiting_reason],
            message=f"{pod.name}: {pod.waiting_message or pod.waiting_reason}",
            is_repetition=pod.waiting_reason == "ImagePullBackOff",
        )
    told_at = _slow_start_time(pod)
    if (awaited := pod.awaited_container) is not None:
        is_due = awaited.failure or (told_at is not None and now >= told_at)
        return _describe_awaited(pod.name, awaited) if is_due else None
    if pod.waiting_reason is not None and pod.is_preparing and pod.warning is not None:
        lacks_code = f'volume "{CODE_VOLUME}"' in pod.warning and "not found" in pod.warning
        remedy = "; submit the run again from its folder, which restores its code" if lacks_code else ""
        return PodProblem(reason=pod.waiting_reason, message=f"{pod.name}: {pod.warning}{remedy}")
    if pod.waiting_reason is not None and told_at is not None and now >= told_at:
        since = times.format_time(pod.scheduled or pod.created)
        mounted = f" (it mounts {', '.join(pod.secrets)})" if pod.secrets else ""
        return PodProblem(
            reason=pod.waiting_reason,
            message=f"{pod.name}: scheduled to {pod.node} at {since}, but its container is not created: it pulls "
            f"a large image, lacks a volume, a Secret{mounted}, a runtime class or an address, or waits for a container"
            f" that was added to the pod; see the pod's Events (kubectl describe pod {pod.name})",
        )
    return None


def _describe_awaited(pod: str, container: AwaitedContainer) -> PodProblem:
    what = f"its init container {container.name}, which is still running"
    if container.is_sidecar:
        state = f"has exited ({container.failure})" if container.failure else "has not passed its startup probe"
        what = f"its sidecar {container.name}, which {state}"
    return PodProblem(
        reason="PodInitializing", message=f"{pod} waits for {what}; see kubectl logs {pod} -c {container.name}"
    )


def _describe_deactivation(pod: ObservedPod) -> PodProblem:
    return PodProblem(
        reason=DEACTIVATED,
        message=f"{pod.name} is stopped because its Workload {pod.queue_group} is deactivated; it resumes when that"
        " Workload is activated again",
    )


def _slow_start_time(pod: ObservedPod) -> datetime | None:
    """Return the time from which a pod that its node is preparing counts as slow."""
    delay = SLOW_START if pod.awaited_container is None else SLOW_CONTAINER
    return (pod.scheduled or pod.created) + delay if pod.is_preparing else None


def diagnose_deletion(pod: ObservedPod, now: datetime) -> PodProblem | None:
    """Return the reason why a deleted pod still exists: a finalizer, or a lost node (see `lost_nodes`)."""
    if pod.is_deactivated:
        return _describe_deactivation(pod)
    if not pod.deleting or pod.deletion_deadline is None or now < pod.deletion_deadline + OVERDUE:
        return None
    if pod.finalizers and (pod.is_forced or (pod.has_exited and not pod.lingering)):
        return PodProblem(
            reason=FINALIZER,
            message=f"{pod.name} has ended, and is kept by the finalizer {', '.join(pod.finalizers)}; it is replaced"
            " once the finalizer's controller removes it",
        )
    node = f"node {pod.node}" if pod.node is not None else "its node"
    due = times.format_time(pod.deletion_deadline)
    return PodProblem(
        reason=NODE_LOST,
        message=f"{pod.name} should have terminated by {due}, but {node} has not confirmed it",
    )


def next_diagnosis_time(pods: Iterable[ObservedPod], now: datetime) -> datetime | None:
    """Return the next time at which one of these pods counts as slow to terminate or to start."""
    pods = list(pods)
    due = [pod.deletion_deadline + OVERDUE for pod in pods if pod.deleting and pod.deletion_deadline is not None]
    due += [at for pod in pods if (at := _slow_start_time(pod)) is not None]
    return min((at for at in due if at > now), default=None)


def diagnose_failures(name: str, history: FailureHistory, limit: int) -> PodProblem | None:
    """Describe a learner's failures as the reason why it is not ready; return None if it never failed."""
    if history.last is None:
        return None
    last = replace(history.last, reason=f"{history.last.reason}{history.last.place}")
    if history.is_final(limit):
        reason = MISCONFIGURED if history.last.reason == MISCONFIGURED else BACKOFF_LIMIT_EXCEEDED
        return PodProblem(
            reason=reason, message=f"{name} is left out after {_format_failures(history.failures)}; {last}"
        )
    reason = CRASH_LOOP if history.failures > 1 else "Error"
    if history.last.reason == OOM_KILLED:
        reason = OOM_KILLED
    return PodProblem(
        reason=reason, message=f"{name} restarts after {_format_failures(history.failures)} (limit {limit}); {last}"
    )


def _format_failures(failures: int) -> str:
    return "1 failure" if failures == 1 else f"{failures} failures"
