"""A run in a queue of Kueue: the pod groups of its learners, their finalizers, and the time that it has waited.

The pods without which the run cannot train form one group, and every other pod a group of its own. Kueue makes the
Workloads, and they end with their pods. A replacement takes the vacant place in a group that still has live members;
otherwise it begins a new group at the end of the queue.

An eviction takes all members at once, and their replacements need their names. The run then becomes a further owner of
the Workload, which so outlives them with its place and its back-off. `status.queue.heldWorkloads` lists these.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from gala.crd.status_schema import HeldWorkload, QueueStatus, RunStatus
from gala.placement import pods
from gala.support.safe_json import mapping
from gala_operator import times
from gala_operator.actions import Actions, AnnotatePod, Manifest
from gala_operator.manifests import kueue
from gala_operator.manifests.kueue import QueueGroup
from gala_operator.manifests.metadata import hash_json
from gala_operator.observed import ObservedPod, RunObject
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.failure_policy import MAX_COUNT
from gala_operator.reconcile.learners.learners import FAILED, LearnerAssessment


@dataclass(slots=True)
class GroupPlan:
    """The groups that new pods join, and the waiting pods whose group no longer fits the run."""

    places: dict[str, tuple[QueueGroup, str]] = field(default_factory=dict)
    """Group and role, by the pod's name."""
    outdated: list[ObservedPod] = field(default_factory=list)
    """They have not started, so nothing is lost when they are replaced."""

    def add_to(self, pod: Manifest) -> Manifest:
        """Return a new pod as a member of its group."""
        group, role = self.places[pod["metadata"]["name"]]
        return group.add_to(pod, role)


def plan_groups(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> GroupPlan:
    """Give each missing pod its group. Outdate a waiting group if the run's queue, resources or size have changed."""
    plan = GroupPlan()
    unsettled = {ctx.pod_name(each.rank) for each in learners if each.create or (each.pod and each.pod.is_queued)}
    for firsts in _partition(ctx, learners) if unsettled else ():
        if not unsettled.isdisjoint(map(ctx.pod_name, firsts)):
            _place(ctx, firsts, plan)
    return plan


def _partition(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> list[list[int]]:
    """Return the first ranks of the pods that are admitted together: the essential ones, and a hub's first client."""
    essential = set(ctx.plan.essential_ranks)
    others = [each.rank for each in learners if each.state != FAILED and each.rank not in essential]
    needed = {pods.first_rank(ctx.spec, rank) for rank in (*essential, *others[:1])} if essential else set()
    return [sorted(needed), *([first] for first in pods.first_ranks(ctx.spec) if first not in needed)]


def _place(ctx: ReconcileContext, firsts: Sequence[int], plan: GroupPlan) -> None:
    """Add the pods with these first ranks, which are admitted together, to the plan."""
    roles = {ctx.pod_name(first): kueue.hash_role(ctx.spec, ctx.run, first, ctx.settings) for first in firsts}
    prefix = kueue.build_group_prefix(ctx.run, list(roles.values()))
    live = {name: pod for name in roles if (pod := ctx.pods.get(name)) is not None and pod.is_live}
    missing = [name for name in roles if name not in live]
    held = (each for each in read_held(ctx.recorded) if each.pod in roles)
    groups: dict[QueueGroup, list[ObservedPod]] = {QueueGroup(each.name, each.size or 0): [] for each in held}
    groups |= _group_members(live.values())
    for group in sorted(groups, key=lambda each: all(pod.is_queued for pod in groups[each])):
        members, is_current = groups[group], group.name.startswith(prefix)
        vacancies = max(0, group.size - len(members))
        if all(pod.is_queued for pod in members) and not (is_current and vacancies == len(missing)):
            plan.outdated += members
            missing += [pod.name for pod in members]
        elif is_current:
            plan.places |= {name: (group, roles[name]) for name in missing[:vacancies]}
            del missing[:vacancies]
    # A new name each time: the garbage collector may be about to delete the Workload of an earlier group.
    new = QueueGroup(prefix + hash_json([missing, ctx.now.isoformat()])[:10], len(missing))
    plan.places |= {name: (new, roles[name]) for name in missing}


def _group_members(members: Iterable[ObservedPod]) -> Mapping[QueueGroup, list[ObservedPod]]:
    groups: dict[QueueGroup, list[ObservedPod]] = {}
    for pod in members:
        if pod.queue_group:
            groups.setdefault(QueueGroup(pod.queue_group, pod.queue_group_size), []).append(pod)
    return groups


def find_waiting_pods(ctx: ReconcileContext) -> set[str]:
    """Return the names of the pods whose group is complete and has a place in the queue."""
    groups = _group_members(pod for pod in ctx.pods.values() if pod.is_queued)
    return {pod.name for group, members in groups.items() if len(members) >= group.size for pod in members}


def plan_closings(finished: Iterable[ObservedPod | None]) -> Iterator[AnnotatePod]:
    """Yield the annotations that free the quota of pods that are never replaced, but kept for their logs."""
    for pod in {pod.uid: pod for pod in finished if pod is not None}.values():
        if pod.has_queue_finalizer and not (pod.deleting or pod.is_queue_group_closed):
            yield AnnotatePod(name=pod.name, uid=pod.uid, annotations=kueue.CLOSED)


def close_failed_groups(learners: Sequence[LearnerAssessment]) -> Iterator[AnnotatePod]:
    """Return `plan_closings` for the pods that are a group by themselves and whose learners have all failed."""
    needed = {each.pod.uid for each in learners if each.pod is not None and each.state != FAILED}
    alone = (each.pod for each in learners if each.pod is not None and each.pod.queue_group_size == 1)
    return plan_closings(pod for pod in alone if pod.has_exited and pod.uid not in needed)


def select_released_pods(run: RunObject | None, candidates: Iterable[ObservedPod]) -> list[ObservedPod]:
    """Return the deleted pods from which to remove Kueue's finalizer. `run` is None if it no longer exists.

    Kueue keeps a member until its replacement exists, which needs the member's name. Only the pods of a deactivated
    Workload stay: they preserve it, so that the learners stop until it is activated again. Those of an evicted one
    stay until the status holds it.
    """
    deleted = [pod for pod in candidates if pod.deleting and pod.has_queue_finalizer]
    if run is None or not deleted or not _is_active(run):
        return deleted
    held = {each.name for each in read_held(run.recorded)}
    kept = (pod for pod in deleted if pod.is_deactivated or (pod.was_evicted and pod.queue_group not in held))
    kept_uids = {pod.uid for pod in kept if pod.run_uid == run.identity}
    return [pod for pod in deleted if pod.uid not in kept_uids]


def _is_active(run: RunObject) -> bool:
    suspend = mapping(run.document, "spec", "runPolicy").get("suspend") is True
    return not (suspend or run.deleting or run.recorded.has_ended)


def read_held(status: RunStatus) -> list[HeldWorkload]:
    """Return `status.queue.heldWorkloads`."""
    return QueueStatus.read(status.queue).held_workloads or []


def with_held_workloads(run: RunObject, known: Iterable[ObservedPod], actions: Actions) -> Actions:
    """Return the actions with the Workloads that the run holds in their status.

    It holds one from its eviction for as long as it has a pod, or one is being created for it. The controller makes the
    run an owner only while the status says so, so that no Workload is forgotten.
    """
    own = [pod for pod in known if pod.run_uid == run.identity and pod.queue_group] if _is_active(run) else []
    evicted = (pod for pod in own if pod.was_evicted)
    held = {
        pod.queue_group: HeldWorkload(name=pod.queue_group, pod=pod.name, size=pod.queue_group_size) for pod in evicted
    }
    held |= {each.name: each for each in read_held(run.recorded)}
    if not held:
        return actions
    used = {pod.queue_group for pod in own} | {
        pod["metadata"]["labels"].get(kueue.GROUP_NAME) for pod in actions.create
    }
    status = RunStatus.read(actions.status)
    kept = [held[name] for name in sorted(held) if name in used]
    queue = QueueStatus.read(status.queue) | QueueStatus(held_workloads=kept or None)
    status |= RunStatus(queue=queue if queue.to_json() else None)
    return replace(actions, status=status.to_json())


def assess_waiting_time(ctx: ReconcileContext) -> QueueStatus | None:
    """Return the next `status.queue`. A run waits while a queue holds back some of its pods and has admitted none."""
    before = QueueStatus.read(ctx.recorded.queue)
    live = [pod for pod in ctx.pods.values() if pod.is_live or pod.is_deactivated]
    is_waiting = all(pod.gates or pod.is_deactivated for pod in live) if live else before.waiting_time is not None
    since = times.not_after(before.waiting_time, ctx.now)
    if is_waiting:
        return before | QueueStatus(waiting_time=since, held_workloads=None)
    seconds = min((before.waited_seconds or 0) + int((ctx.now - since).total_seconds()), MAX_COUNT)
    return QueueStatus(waited_seconds=seconds) if seconds else None


def compute_deadline(ctx: ReconcileContext) -> datetime | None:
    """Return the time at which `activeDeadlineSeconds` expires; None without it, or while the run waits."""
    seconds, queue = ctx.spec.run_policy.active_deadline_seconds, QueueStatus.read(assess_waiting_time(ctx))
    if seconds is None or queue.waiting_time is not None:
        return None
    return times.not_after(ctx.recorded.start_time, ctx.now) + timedelta(seconds=seconds + (queue.waited_seconds or 0))
