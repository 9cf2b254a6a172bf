"""Release of the pods of a run that cannot get those that it needs to train.

Two such runs may each hold what the other lacks. After a timeout a run therefore deletes its pods, and creates them
again after a random, growing delay, so that one of them gets all. A run that waits for Kueue holds nothing, since
these pods are admitted together (see `queueing`). `status.gang` has the state:

1. `incompleteTime`: the run holds pods and cannot get the rest. Each pod that it gains restarts the timeout, so it
   keeps its pods while others release theirs, or while an autoscaler adds nodes.
2. `retryTime`: it deletes its pods, with their claims if it has never trained, and creates none.
   This is recorded before the first deletion, and removed before the
   first creation, so that a lost status write cannot make it delete the new pods.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from gala.crd.status_schema import MAX_CAUSE, GangStatus
from gala.spec.run import DEFAULT_GANG_TIMEOUT_SECONDS, DEFAULT_QUOTA_TIMEOUT_SECONDS
from gala_operator import times
from gala_operator.actions import DeleteClaim, DeletePod, Manifest, plan_deletions
from gala_operator.kinds import CLAIM
from gala_operator.observed import ObservedPod
from gala_operator.reconcile.base import conditions, pod_diagnosis
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.failure_policy import MAX_COUNT, STATUS_WRITE_DELAY
from gala_operator.reconcile.base.pod_diagnosis import PodProblem
from gala_operator.reconcile.children.children import select_claims
from gala_operator.reconcile.learners import copies, queueing
from gala_operator.reconcile.learners.learners import BACKING_OFF, FAILED, LearnerAssessment

REFUSAL_RETRY: Final = timedelta(seconds=3)
"""Interval at which a run that holds pods asks a full quota for the rest. The work queue would wait up to a minute."""
MAX_DELAY: Final = timedelta(minutes=5)
"""Longest delay before a new attempt, unless twice the timeout is longer."""


@dataclass(frozen=True, kw_only=True, slots=True)
class GangDecision:
    """The decision to keep a run's pods, release them, or create them again."""

    status: GangStatus | None = None
    """The next `status.gang`."""
    delete: tuple[DeletePod, ...] = ()
    delete_claims: tuple[DeleteClaim, ...] = ()
    problem: PodProblem | None = None
    """Set while no pod may be created."""
    requeue_at: datetime | None = None

    def allows(self, child: Manifest) -> bool:
        """Return whether a child may be applied. A claim is made only with its pod."""
        return self.problem is None or child["kind"] != CLAIM

    def hold_back(self, learners: Sequence[LearnerAssessment]) -> list[LearnerAssessment]:
        """Return the assessments without creations, and with the reason, while the pods are released."""
        if self.problem is None:
            return list(learners)
        return [
            each
            if each.state in (FAILED, BACKING_OFF)
            else replace(each, problem=self.problem, create=False, state=each.state if each.pod else "pending")
            for each in learners
        ]


def assess_gang(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> GangDecision:
    """Decide whether a run that is not finishing keeps its pods, releases them, or tries again."""
    placed = {each.rank for each in learners if each.pod is not None and each.pod.is_live and _has_node(each.pod)}
    if ctx.spec.run_policy.gang_timeout_seconds == 0 or _can_train(ctx, placed):
        return GangDecision()
    before = GangStatus.read(ctx.recorded.gang)
    holding = GangDecision(status=GangStatus(releases=before.releases) if before.releases else None)
    if any(_would_lose_training(ctx, each) for each in learners):
        return holding
    if before.retry_time is not None:
        return _continue_release(ctx, learners, before, before.retry_time)
    short = [each for each in learners if _finds_no_room(ctx, each)]
    obtainable = {each.rank for each in learners if each.state != FAILED and not _finds_no_room(ctx, each)}
    is_over_quota = any(each.pod is None for each in short)
    # A pod counts against a quota even while it has no node.
    held = [pod for pod in ctx.pods.values() if pod.is_live and (is_over_quota or _has_node(pod))]
    # The replacement of a lost pod or claim depends on how long it has waited, and on the other learners being ready.
    is_losing = any(each.reason != pod_diagnosis.UNSCHEDULABLE for each in ctx.losses.problems.values())
    if not short or not held or is_losing or _can_train(ctx, obtainable):
        return holding

    since = times.not_after(before.incomplete_time, ctx.now)
    timeout = _choose_timeout(ctx, learners, is_over_quota=is_over_quota)
    due = max(since, *(pod.scheduled or pod.created for pod in held)) + timeout
    if ctx.now < due:
        return GangDecision(
            status=GangStatus(releases=before.releases or None, incomplete_time=since),
            requeue_at=min(due, ctx.now + REFUSAL_RETRY) if is_over_quota else due,
        )
    releases = min((before.releases or 0) + 1, MAX_COUNT)
    retry_at = ctx.now + _draw_delay(ctx.run.uid, releases, timeout)
    cause = next(each.problem.message for each in short if each.problem is not None)[:MAX_CAUSE]
    return GangDecision(
        status=GangStatus(releases=releases, retry_time=retry_at, cause=cause),
        problem=_describe_release(cause, retry_at),
        requeue_at=ctx.now + STATUS_WRITE_DELAY,
    )


def _continue_release(
    ctx: ReconcileContext, learners: Sequence[LearnerAssessment], before: GangStatus, retry_at: datetime
) -> GangDecision:
    """Delete the pods, and end the release once they are gone and the delay is over."""
    if ctx.recorded.observed_generation != ctx.run.generation:
        retry_at = min(retry_at, ctx.now)  # the changed run may fit
    stuck = (each.problem for each in learners if each.problem and each.pod is not None and each.pod.deleting)
    problem = next(stuck, _describe_release(before.cause or "", retry_at))
    # A failed pod uses no quota, and is kept for its log as usual. A waiting pod group keeps its place in the queue.
    waiting = queueing.find_waiting_pods(ctx)
    left = [pod for pod in ctx.pods.values() if (pod.deleting or not pod.has_exited) and pod.name not in waiting]
    if left or ctx.now < retry_at:
        status = before | GangStatus(retry_time=retry_at)
        claims = select_claims(ctx.run, ctx.observed) if _has_never_met(ctx) else ()
        given_up = tuple(DeleteClaim(name=claim.name, uid=claim.uid) for claim in claims)
        delete = plan_deletions(left)
        return GangDecision(status=status, delete=delete, delete_claims=given_up, problem=problem, requeue_at=retry_at)
    status = GangStatus(releases=before.releases)
    return GangDecision(status=status, problem=problem, requeue_at=ctx.now + STATUS_WRITE_DELAY)


def _has_never_met(ctx: ReconcileContext) -> bool:
    """Return whether the claims hold nothing. The status could have missed a training while no operator ran.

    So a learner must have started without steps, or an essential one must lack a volume.
    """
    used = {claim.name for claim in select_claims(ctx.run, ctx.observed) if not claim.is_empty}
    lacks_volume = any(ctx.pod_name(rank) not in used for rank in ctx.plan.essential_ranks)
    has_started = any(each.state != "starting" for each in ctx.observed.progress.values())
    return (lacks_volume or has_started) and copies.are_claims_blank(ctx)


def _can_train(ctx: ReconcileContext, ranks: Collection[int]) -> bool:
    """Return whether these ranks suffice: all essential ones, and for a hub at least one client."""
    essential = ctx.plan.essential_ranks
    least = min(len(essential) + 1, ctx.spec.learners)
    return not essential or (all(rank in ranks for rank in essential) and len(ranks) >= least)


def _finds_no_room(ctx: ReconcileContext, learner: LearnerAssessment) -> bool:
    """Return whether a quota refuses the learner's pod, or the pod waits for a node or in a queue."""
    if learner.problem is None:
        return False
    if learner.problem.reason == conditions.REFUSED:
        return conditions.is_over_quota(ctx.recorded)
    return learner.problem.reason in (pod_diagnosis.UNSCHEDULABLE, pod_diagnosis.GATED)


def _has_node(pod: ObservedPod) -> bool:
    return pod.node is not None or pod.phase == "Running"


def _may_hold_training(ctx: ReconcileContext, learner: LearnerAssessment) -> bool:
    pod, progress = learner.pod, learner.progress
    if pod is None or pod.deleting or pod.phase != "Running" or learner.rank not in ctx.plan.stateful_ranks:
        return False
    # A process that is starting reports no steps, but may be about to load a checkpoint from its pod.
    if progress is None or (progress.state == "starting" and ctx.is_shared):
        return ctx.has_trained or learner.ready
    return progress.global_steps > 0


def _would_lose_training(ctx: ReconcileContext, learner: LearnerAssessment) -> bool:
    """Return whether the learner may have training that it could not save if its pod were deleted."""
    return _may_hold_training(ctx, learner) and not ctx.can_save(learner.rank)


def _choose_timeout(ctx: ReconcileContext, learners: Sequence[LearnerAssessment], *, is_over_quota: bool) -> timedelta:
    """Return the timeout. By default a run that has trained outlasts a new one, and nodes get time to be added."""
    is_cheap = is_over_quota and not any(_may_hold_training(ctx, each) for each in learners)
    default = DEFAULT_QUOTA_TIMEOUT_SECONDS if is_cheap else DEFAULT_GANG_TIMEOUT_SECONDS
    return timedelta(seconds=ctx.spec.run_policy.gang_timeout_seconds or default)


def _draw_delay(uid: str, releases: int, timeout: timedelta) -> timedelta:
    """Return the delay before the next attempt. It differs between runs, and is the same in a repeated reconcile."""
    seconds = timeout.total_seconds()
    longest = min(seconds * 2 ** min(releases - 1, 32), max(MAX_DELAY.total_seconds(), 2 * seconds))
    return timedelta(seconds=longest * random.Random(f"{uid}/{releases}").uniform(0.5, 1.0))


def _describe_release(cause: str, retry_at: datetime) -> PodProblem:
    return PodProblem(
        reason=pod_diagnosis.PODS_RELEASED,
        message="the run cannot get all the pods that it needs, so it releases those that it has and tries again at "
        f"{times.format_time(retry_at)}; {cause}",
    )
