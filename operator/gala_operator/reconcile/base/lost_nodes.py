"""Pods on lost nodes: how they are recognised, and when they are deleted by force so that successors get their names.

The operator may have no right to read Nodes, so the evidence comes from the pods:

- Kubernetes marks the ready pods of an unresponsive node as not ready (`ObservedPod.marked_time`).
- It leaves a pod that was not ready yet as it is. That pod is lost if another of the run on its node is marked.
- A node that does not confirm a pod's deletion is lost too. This covers the rest, once Kubernetes has evicted them.

The process may live on. Its successor has a higher incarnation, which wins among the learners and in the storage.
A loss is written to `status.lostPods` before its pod is deleted, and stays there until a successor has a node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from gala import names
from gala.crd.status_schema import LostPod
from gala.spec.run import DEFAULT_LOST_NODE_SECONDS
from gala.support.safe_json import count
from gala_operator import times
from gala_operator.actions import DeleteClaim, DeletePod
from gala_operator.observed import Observed, ObservedPod, RunObject
from gala_operator.reconcile.base import failure_policy, pod_diagnosis
from gala_operator.reconcile.base.pod_diagnosis import NODE_LOST, PodProblem

INCARNATION_STEP: Final = timedelta(seconds=1)
"""Least difference between a lost pod's incarnation and its successor's. A supervisor counts up from its pod's."""


@dataclass(frozen=True, kw_only=True, slots=True)
class NodeLosses:
    """A run's pods and claims on lost nodes, by the pod's name, and the deletions that replace them."""

    records: Mapping[str, LostPod] = field(default_factory=dict)
    """The next `status.lostPods`."""
    problems: Mapping[str, PodProblem] = field(default_factory=dict)
    """For each pod that is on a lost node, or whose claim is."""
    kept: frozenset[str] = frozenset()
    """The pods on lost nodes that are not replaced although their time is up."""
    delete: tuple[DeletePod, ...] = ()
    delete_claims: tuple[DeleteClaim, ...] = ()
    due: tuple[datetime, ...] = ()
    """Times at which the decision may change."""

    def is_lost(self, name: str) -> bool:
        """Return whether that pod was lost with its node, and no successor has a node yet."""
        return name in self.records and bool(self.records[name].pod_uid)

    def to_status(self) -> list[LostPod] | None:
        """Return `status.lostPods`."""
        return [self.records[name] for name in sorted(self.records)[: names.MAX_LEARNERS + 1]] or None

    def add_deletions(self, others: Iterable[DeletePod]) -> tuple[DeletePod, ...]:
        """Return these deletions and the `others`, with one for each pod."""
        return tuple({deletion.uid: deletion for deletion in (*others, *self.delete)}.values())

    def start_time(self, name: str, now: datetime) -> datetime:
        """Return the time that gives a new pod its incarnation. It follows a lost pod's, whatever the clock says."""
        last = self.records[name].incarnation if name in self.records else None
        return max(now, times.from_milliseconds(last) + INCARNATION_STEP) if last else now


def read_patience(run: RunObject) -> timedelta | None:
    """Return `runPolicy.lostNodeSeconds`, even if the rest of the spec is invalid; None for never."""
    seconds = count(run.document, "spec", "runPolicy", "lostNodeSeconds")
    return timedelta(seconds=DEFAULT_LOST_NODE_SECONDS if seconds is None else seconds) or None


def assess_losses(
    run: RunObject,
    observed: Observed,
    now: datetime,
    *,
    holds_only_copy: Callable[[ObservedPod, LostPod], bool] = lambda pod, record: False,
    is_polled: bool = False,
) -> NodeLosses:
    """Find the run's pods on lost nodes, and decide which to delete by force.

    Args:
        holds_only_copy: whether a pod has training or a model that exists nowhere else. Such a pod is kept.
        is_polled: whether the run's workers are polled. One that still answers is then left running.
    """
    patience = read_patience(run)
    # A slow node may take a while to confirm a deletion, so it is reported only after this time.
    overdue = min(patience or pod_diagnosis.OVERDUE, pod_diagnosis.OVERDUE)
    live = [pod for pod in observed.pods if pod.node is not None and (pod.lingering or not pod.has_exited)]
    marked = {pod.node: pod for pod in live if pod.marked_time is not None}
    found = {pod.name: evidence for pod in live if (evidence := _find_evidence(pod, marked, now, overdue))}
    recorded = {record.name: record for record in run.recorded.lost_pods or ()}
    records = _update_records(run, observed, recorded, {name: each.since for name, each in found.items()}, now)
    is_outage = len(found) == len(live) and len({pod.node for pod in live}) > 1
    problems, kept, delete = dict[str, PodProblem](), set[str](), list[DeletePod]()
    due = [pod.deletion_deadline + overdue for pod in live if pod.deletion_deadline is not None]
    for pod in live:
        if (evidence := found.get(pod.name)) is None or pod.is_forced:
            continue
        record = records[pod.name] if pod.run_uid == run.identity else None  # none for a pod of an earlier run
        at = evidence.since + (patience or overdue)
        command = f"kubectl delete pod {pod.name} --namespace {run.namespace} --force"
        is_kept = True
        if record is not None and holds_only_copy(pod, record):
            outlook = f"it may hold the only copy of the training, so it is kept. To give that up: {command}"
        elif patience is None:
            outlook = f"runPolicy.lostNodeSeconds is 0, so it is kept. To remove it and its checkpoints: {command}"
        elif not pod.deleting and is_outage:
            outlook = "all nodes of the run look lost, which may be an outage, so it is kept until it is evicted"
        elif is_polled and now >= at and not (pod.deleting or evidence.is_silent(observed)):
            outlook = "it is kept for as long as a worker there answers the operator"
        else:
            is_kept, outlook = False, f"it is given up at {times.format_time(at)}"
        if record is not None:
            since = times.format_time(evidence.since)
            message = f"{pod.name} is on node {pod.node}, which has not responded since {since}; {outlook}"
            problems[pod.name] = PodProblem(reason=NODE_LOST, message=message)
        is_recorded = record is None or run.deleting or recorded.get(pod.name, LostPod.empty()).pod_uid == pod.uid
        if now < at:
            due.append(at)
        elif is_kept:
            kept.add(pod.name)
        elif is_recorded:
            delete.append(DeletePod(name=pod.name, uid=pod.uid, force=True))
        else:
            due.append(now + failure_policy.STATUS_WRITE_DELAY)
    return NodeLosses(records=records, problems=problems, kept=frozenset(kept), delete=tuple(delete), due=tuple(due))


@dataclass(frozen=True, slots=True)
class _Evidence:
    since: datetime
    """Time from which the node counts as lost."""
    witness: ObservedPod
    """The pod that shows it."""

    def is_silent(self, observed: Observed) -> bool:
        """Return whether the witness has stopped answering polls, or gets none."""
        return self.witness.deleting or self.witness.uid in observed.silent_pods


def _find_evidence(
    pod: ObservedPod, marked: Mapping[str | None, ObservedPod], now: datetime, overdue: timedelta
) -> _Evidence | None:
    """Return the earliest evidence that a pod's node is lost. `marked` has a marked pod by node."""
    found, was_ready = [], pod.ready and all(each.is_ready for each in pod.troubled_sidecars)
    if pod.marked_time is not None:
        found.append(_Evidence(pod.marked_time, pod))
    elif not was_ready and (other := marked.get(pod.node)) is not None and other.marked_time is not None:
        is_back = (pod.scheduled or pod.created) > other.marked_time  # the scheduler avoids a lost node
        found += [] if is_back else [_Evidence(other.marked_time, other)]
    if pod.deletion_deadline is not None and pod.deletion_deadline + overdue <= now:
        found.append(_Evidence(pod.deletion_deadline, pod))
    return min(found, key=lambda each: each.since, default=None)


def _update_records(
    run: RunObject, observed: Observed, recorded: Mapping[str, LostPod], lost: Mapping[str, datetime], now: datetime
) -> dict[str, LostPod]:
    """Add the pods that are `lost` or that Kubernetes has ended with their node; drop those that have a node again."""
    records = dict(recorded)
    placed = {pod.name: pod for pod in observed.pods if pod.run_uid == run.identity and pod.node is not None}
    for name, pod in {**observed.disrupted_pods, **placed}.items():
        if (name in lost and name in placed) or pod.has_ended_with_node:
            if records.get(name, LostPod.empty()).pod_uid != pod.uid:
                records[name] = LostPod(
                    name=name,
                    pod_uid=pod.uid,
                    node=pod.node,
                    time=times.not_after(lost.get(name), now),
                    steps=run.recorded.steps,
                    incarnation=pod.incarnation or None,
                )
        elif name in placed:
            records.pop(name, None)
    return records
