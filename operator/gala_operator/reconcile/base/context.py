"""The inputs that the parts of `decide` share."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Final

from gala import names
from gala.crd.status_schema import LearnerStatus, RunStatus
from gala.early_end import EarlyEnd
from gala.formats import pod_status
from gala.formats.complaints import UNSAVED
from gala.placement import pods
from gala.plan import RunPlan
from gala.spec import GalaRun, RunSpec
from gala_operator.observed import Observed, ObservedPod, RunObject, SupervisorReport
from gala_operator.reconcile.base import conditions, failure_policy
from gala_operator.reconcile.base.failure_policy import FailureHistory
from gala_operator.reconcile.base.lost_nodes import NodeLosses
from gala_operator.settings import OperatorSettings

ADMISSION_DELAY: Final = timedelta(seconds=10)
"""Time after which a drain stops waiting for a queued pod. A queue with room admits it sooner."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ReconcileContext:
    """A run with a valid spec, and everything observed about it."""

    run: RunObject
    document: GalaRun
    plan: RunPlan
    """The desired plan, with its epoch."""
    observed: Observed
    now: datetime
    settings: OperatorSettings
    pods: Mapping[str, ObservedPod]
    """The run's pods by name, without those of an earlier run of the same name."""
    entries: Mapping[int, LearnerStatus]
    """`status.learnerStatuses` by rank."""
    has_trained: bool = False
    """Whether a learner has made steps, which shows that the run's configuration can work."""
    losses: NodeLosses = field(default_factory=NodeLosses)
    early_end: EarlyEnd | None = None
    """The cause of `plan.ends_at`."""
    refused_suspension: str = ""
    """The reason why the run goes on although its spec suspends it."""
    postponed_learners: int = 0
    """The spec's own number, while `document` keeps more for the only copy of the training."""

    @property
    def spec(self) -> RunSpec:
        """The validated spec."""
        return self.document.spec

    @property
    def recorded(self) -> RunStatus:
        """The run's last status."""
        return self.run.recorded

    def entry(self, rank: int) -> LearnerStatus:
        """Return a rank's entry in the last status; an empty one if it has none."""
        return LearnerStatus.read(self.entries.get(rank))

    @property
    def has_durable_checkpoints(self) -> bool:
        """Whether checkpoints outlive a pod that is created now: they are on a volume or in the storage."""
        return self.spec.checkpoint.volume is not None or self.spec.storage is not None

    def keeps_checkpoints(self, pod: ObservedPod | None) -> bool:
        """Return whether a pod's checkpoints outlive it. They do not if it predates the run's volume."""
        is_temporary = pod is not None and pod.temporary_output and self.spec.storage is None
        return self.has_durable_checkpoints and not is_temporary

    def can_save(self, rank: int) -> bool:
        """Return whether a learner that is stopped now leaves its training on a volume or in the storage."""
        if any(each.kind in UNSAVED and rank in each.ranks for each in self.recorded.complaints or ()):
            return False
        pod = self.pod_of(rank)
        has_storage = self.spec.storage is not None and not self.recorded.condition("StorageAvailable").is_false
        return has_storage or (pod is not None and not pod.temporary_output)

    @property
    def is_shared(self) -> bool:
        """Whether learners share pods, in which a supervisor runs them."""
        return pods.pod_capacity(self.spec) > 1

    @property
    def num_failed(self) -> int:
        """Number of pods that a drain must not wait for: all their learners have failed permanently, they were lost
        with their nodes and have no successor in sight, or a queue or a quota holds them back.
        """
        limit = self.spec.run_policy.backoff_limit
        return sum(
            self._stays_lost(self.pod_name(first))
            or self._is_held_back(self.pod_of(first))
            or all(self.history(rank).is_final(limit) for rank in pods.ranks_in_pod(self.spec, first))
            for first in pods.first_ranks(self.spec)
        )

    def _is_held_back(self, pod: ObservedPod | None) -> bool:
        if pod is None:
            return conditions.is_over_quota(self.recorded)
        return pod.is_deactivated or (bool(pod.gates) and self.now >= pod.created + ADMISSION_DELAY)

    def _stays_lost(self, name: str) -> bool:
        pod = self.pods.get(name)
        finds_no_node = self.recorded.refusal is not None if pod is None else pod.scheduling_problem is not None
        return name in self.losses.kept or (self.losses.is_lost(name) and finds_no_node)

    def pod_name(self, rank: int) -> str:
        """Return the name of the pod that holds a rank."""
        return names.learner_name(self.run.name, pods.first_rank(self.spec, rank))

    def pod_of(self, rank: int) -> ObservedPod | None:
        """Return the pod that holds a rank, if it exists."""
        return self.pods.get(self.pod_name(rank))

    def learner_name(self, rank: int) -> str:
        """Return a learner's name in messages: `pong-5`, or in a shared pod `learner 5 in pong-4`."""
        return f"learner {rank} in {self.pod_name(rank)}" if self.is_shared else self.pod_name(rank)

    def supervisor(self, pod: ObservedPod) -> SupervisorReport | None:
        """Return the last response of this pod's supervisor, if there is one."""
        report = self.observed.supervisors.get(pod.name)
        return report if report is not None and report.pod_uid == pod.uid else None

    def supervised(self, rank: int) -> pod_status.LearnerState | None:
        """Return the last report on a rank by the supervisor of its pod; None if the pod is being deleted."""
        pod = self.pod_of(rank)
        if pod is None or pod.deleting:
            return None
        if pod.last_learners:
            return next((each for each in pod.last_learners if each.rank == rank), None)
        report = self.supervisor(pod)
        return None if report is None else report.learners.get(rank)

    def history(self, rank: int) -> FailureHistory:
        """Return a learner's failures, including those in and of its current pod."""
        history = FailureHistory.from_status(self.entry(rank))
        pod = self.pod_of(rank)
        if pod is None or history.has_counted(pod):
            return history
        if not self.is_shared:
            return (
                history.with_failure(pod, self.now, has_trained=self.has_trained)
                if failure_policy.has_failed(pod)
                else history
            )
        if (report := self.supervised(rank)) is not None:
            is_used_up = self.has_trained and report.failures > self.spec.run_policy.backoff_limit
            history = history.with_report(pod, report, self.now, is_used_up=is_used_up)
        if failure_policy.has_failed(pod) and self._was_running_in(pod, rank, history):
            # The attempt is not this rank's.
            return history.with_failure(replace(pod, attempt=0), self.now, has_trained=self.has_trained)
        return history

    def _was_running_in(self, pod: ObservedPod, rank: int, history: FailureHistory) -> bool:
        """Return whether a shared pod's failure hit this rank: it had not failed for good, and was not added later."""
        if (report := self.supervised(rank)) is not None:
            return report.state != pod_status.FAILED
        is_added = pod.plan_epoch < self.plan.epoch and self.entry(rank).state in ("", "pending")
        return not (pod.last_learners or is_added or history.is_final(self.spec.run_policy.backoff_limit))

    def is_name_taken(self, name: str) -> bool:
        """Return whether a pod of an earlier run still has that name. The garbage collector will delete it."""
        return any(pod.name == name and pod.run_uid != self.run.identity for pod in self.observed.pods)


def has_trained(run: RunObject, observed: Observed) -> bool:
    """Return whether a learner of the run has made steps."""
    return bool(run.recorded.steps) or any(progress.global_steps for progress in observed.progress.values())


def select_run_pods(run: RunObject, observed: Observed) -> tuple[ObservedPod, ...]:
    """Return the pods that belong to this run's uid."""
    return tuple(pod for pod in observed.pods if pod.run_uid == run.identity)


def select_learner_pods(run: RunObject, observed: Observed) -> tuple[ObservedPod, ...]:
    """Return the run's pods that have a rank, whatever their role."""
    return tuple(pod for pod in select_run_pods(run, observed) if pod.rank is not None)
