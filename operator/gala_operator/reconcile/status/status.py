"""Construction of a run's status: state, message, conditions and the per-learner entries."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from gala import names
from gala.crd.status_schema import (
    GPU_STARVED,
    GPU_UNUSED,
    ONLY_COPY,
    Complaint,
    FinalModel,
    LearnerStatus,
    PinnedStorage,
    RefusedRequest,
    ResultsStatus,
    RunStatus,
    SuspensionLoss,
)
from gala.formats import conventions
from gala.formats.complaints import UNSAVED
from gala.placement import pods
from gala.placement.resources import describe_gpu_starvation
from gala_operator import times
from gala_operator.manifests.children import count_kept_simulators
from gala_operator.observed import RunObject
from gala_operator.reconcile import storage
from gala_operator.reconcile.base import pod_diagnosis
from gala_operator.reconcile.base.conditions import Conditions
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.failure_policy import MAX_COUNT
from gala_operator.reconcile.learners import ring, rollbacks, stalls
from gala_operator.reconcile.learners.learners import FAILED, LearnerAssessment, is_isolated, is_just_restarted
from gala_operator.reconcile.learners.ring import RingCondition
from gala_operator.reconcile.results import FINISHING, FinishState, RunOutcome
from gala_operator.reconcile.status.complaints import collect_complaints, collect_stop_complaints, with_complaints
from gala_operator.reconcile.status.crash_logs import collect_crash_logs
from gala_operator.reconcile.status.progress import RUN_FIELDS, STARTING, collect_progress, collect_remarks

MAX_MESSAGE: Final = 1024
EARLY_END: Final = ("endsAtSteps", "endsAtReturn", "endsAtPatience", "endsAtCallback")
"""Status fields of a run that ends before `totalSteps`."""
DISRUPTED: Final = "Disrupted"
"""Reason of PodsReady while a disrupted learner is being replaced."""
FIRST_POLL_TIMEOUT: Final = timedelta(seconds=60)
"""Time after all learners are ready within which each should have answered a poll."""
STARTS_OVER: Final = "its training will start over."
_LOSSES: Final[Mapping[SuspensionLoss, str]] = {
    "CheckpointsDeleted": f"its checkpoints went with its pods, and {STARTS_OVER}",
    "CheckpointsNotStored": "the storage was unavailable, so it may resume from older checkpoints.",
    "CheckpointsFailed": "a learner has not saved its training, so it may resume from older checkpoints or start over.",
}


def build_active_status(
    ctx: ReconcileContext,
    learners: Sequence[LearnerAssessment],
    ring_condition: RingCondition,
    finish: FinishState | None,
    outcome: RunOutcome | None,
    conflict: str | None,
) -> tuple[RunStatus, datetime | None]:
    """Return the status of an accepted, unsuspended run, and the time at which withheld progress is due."""
    before, now = ctx.recorded, ctx.now
    state = _derive_state(ctx, learners, ring_condition, finish, outcome)
    continuity = rollbacks.assess_continuity(ctx, learners)
    at_once = state != before.state or continuity.rollback is not None
    figures = collect_progress(ctx, learners, at_once=at_once, steps=continuity.steps)
    table = Conditions(before, generation=ctx.run.generation, now=now)
    table.set("Accepted", True, "Valid", "The spec is valid.")
    ready = sum(learner.ready for learner in learners)
    pods_ready = _derive_pods_ready(ctx, learners, ready, conflict)
    table.set("PodsReady", *pods_ready)
    away = ring.find_absent_essential(ctx, learners) if state == "Degraded" and finish is None else None
    waiting = None if away is None else ring.describe_wait(ctx, away)
    if finish is None or not ring_condition.was_formed or ring_condition.formed:
        table.set("RingFormed", ring_condition.formed, ring_condition.reason, ring_condition.message)
    end = outcome or finish
    isolation = ring_condition.message if ring_condition.reason in ring.APART else None
    standstill = stalls.assess_standstill(ctx, learners) if waiting is None else None
    remark = ". ".join(filter(None, (standstill.description if standstill else None, isolation))).removesuffix(".")
    remark = remark and f"{remark}."
    message = (
        end.message
        if end is not None
        else _compose_message(
            state, learners, ready, conflict, waiting, pods_ready, remark or _describe_unreachable(ctx, learners)
        )
    )
    if remark and end is None and state != "Running":
        message = f"{message.removesuffix('.')}. {remark}"
    _set_progressing(table, state, learners, finish, outcome, waiting, standstill)
    _set_suspended(table, before, ctx.refused_suspension)
    if ctx.refused_suspension and outcome is None:
        message = f"{ctx.refused_suspension}; {message}"
    if ctx.postponed_learners and outcome is None:
        message = (
            f"The run is scaled to {ctx.postponed_learners} once a remaining learner has its newest training, of which"
            f" {ctx.learner_name(ctx.spec.learners - 1)} has a copy; {message}"
        )
    devices = {learner.rank: _find_device(ctx, learner) for learner in learners}
    _set_gpus_in_use(table, ctx, learners, devices)
    if starvation := describe_gpu_starvation(ctx.spec, ctx.settings.resource_defaults):
        table.set("CPUSufficient", False, GPU_STARVED, starvation)
    else:
        table.remove("CPUSufficient")
    is_stored = outcome is not None and outcome.final_model is not None
    storage.set_storage_available(table, ctx, learners, is_stored=is_stored)
    if outcome is None and (outage := storage.describe_outage(RunStatus(conditions=table.to_list()))):
        message = f"{message.removesuffix('.')}. {outage}"
    status = RunStatus(
        conditions=table.to_list(),
        start_time=times.not_after(before.start_time, now),
        **figures.run,
        progress_seconds=min(math.ceil(ctx.settings.poll_seconds + ctx.settings.status_seconds), MAX_COUNT),
        learner_statuses=[
            LearnerStatus(
                rank=learner.rank,
                pod=ctx.pod_name(learner.rank) if ctx.is_shared else None,
                node=None if learner.pod is None else learner.pod.node,
                failed_nodes=list(learner.failed_nodes) or None,
                ready=learner.ready,
                device=devices[learner.rank].name,
                gpu_problem=devices[learner.rank].problem,
                isolated=(outcome is None and is_isolated(ctx, learner)) or None,
                stall=stalls.find_stall(ctx, learner) if end is None else None,
                last_disruption=None if learner.last_disruption is None else learner.last_disruption.to_status(),
                incarnation=continuity.incarnations.get(learner.rank),
                **figures.learners[learner.rank],
                **learner.history.to_status(),
            )
            for learner in learners
        ],
        epoch=ctx.plan.epoch,
        ends_at_steps=ctx.plan.ends_at,
        ends_at_return=ctx.early_end.stop_at_return if ctx.early_end else None,
        ends_at_patience=ctx.early_end.patience if ctx.early_end else None,
        ends_at_callback=ctx.early_end.callback if ctx.early_end else None,
        finishing_time=None if finish is None else finish.since,
        results=ResultsStatus() if finish is None else finish.to_status(),
        completion_time=None if outcome is None else now,
        final_model=FinalModel.read(outcome.final_model) if outcome is not None and is_stored else None,
    )
    status = _build_common_fields(ctx, state, message, learners) | status | continuity.to_status(before)
    status |= collect_crash_logs(ctx, status)
    return with_complaints(ctx, status, collect_complaints(ctx, learners)), figures.due


def _build_common_fields(
    ctx: ReconcileContext, state: str, message: str, learners: Sequence[LearnerAssessment] = ()
) -> RunStatus:
    """Return the fields that the statuses of an active and a suspended run share."""
    asked, version = ctx.spec.learners, ctx.plan.spec.environment.conventions
    ready = sum(learner.ready for learner in learners)
    planned = RunStatus(
        algorithm=ctx.spec.algorithm,
        learners=asked,
        simulators=count_kept_simulators(ctx.plan),
        conventions=None if version == conventions.ORIGINAL else version,
        original_uid=ctx.recorded.original_uid,
        claims_by_default=ctx.recorded.claims_by_default,
        protections=ctx.recorded.protections,
        lost_pods=ctx.losses.to_status(),
        crash_logs=ctx.recorded.crash_logs,
    )
    return build_header(ctx, state, message) | build_readiness(ready, asked) | planned | collect_remarks(ctx, learners)


class _Device(NamedTuple):
    name: str | None = None
    problem: str | None = None
    """Reason why the requested GPU is unused."""


def _find_device(ctx: ReconcileContext, learner: LearnerAssessment) -> _Device:
    """Return a learner's device. Only some learners are polled at a time: the status remembers."""
    if learner.progress is None and (learner.pod is None or learner.pod.phase == "Pending"):
        return _Device()  # the next pod may run on another node
    known = learner.progress or ctx.entry(learner.rank)
    is_cpu_role = ctx.spec.worker.gpus and not pods.uses_gpu(ctx.spec, learner.rank)
    return _Device(known.device or None, None if is_cpu_role else known.gpu_problem or None)


def _set_gpus_in_use(
    table: Conditions,
    ctx: ReconcileContext,
    learners: Sequence[LearnerAssessment],
    devices: Mapping[int, _Device],
) -> None:
    """Set GPUsInUse from the learners that have reported a device; leave it unchanged while none has."""
    unused = [learner for learner in learners if devices[learner.rank].problem]
    if unused:
        first = unused[0]
        count = f" ({len(unused)} of {len(learners)} learners are affected)" if len(unused) > 1 else ""
        message = f"{first.name} does not use the GPU that it requested{count}: {devices[first.rank].problem}"
        table.set("GPUsInUse", False, GPU_UNUSED, message)
    elif not ctx.spec.worker.gpus or {device.name for device in devices.values()} - {None} == {"cpu"}:  # none is needed
        table.remove("GPUsInUse")
    elif any(device.name for device in devices.values()):
        table.set("GPUsInUse", True, "InUse", "No learner reports an unused GPU.")


def set_outcome(table: Conditions, outcome: RunOutcome) -> None:
    """Set the conditions of a run that has ended."""
    table.set("Progressing", False, outcome.reason, outcome.message)
    table.set("Succeeded", outcome.succeeded, outcome.reason, outcome.message)
    table.set("Failed", not outcome.succeeded, outcome.reason, outcome.message)


def _set_progressing(
    table: Conditions,
    state: str,
    learners: Sequence[LearnerAssessment],
    finish: FinishState | None,
    outcome: RunOutcome | None,
    waiting: str | None,
    standstill: stalls.Standstill | None,
) -> None:
    """Set Progressing, and at the end Succeeded and Failed."""
    ready = sum(learner.ready for learner in learners)
    if outcome is not None:
        set_outcome(table, outcome)
    elif finish is not None:
        table.set("Progressing", True, FINISHING, finish.message)
    elif waiting is not None:
        table.set("Progressing", False, ring.ESSENTIAL_AWAY, f"{waiting[0].upper()}{waiting[1:]}.")
    elif standstill is not None and standstill.is_total:
        table.set("Progressing", False, stalls.NO_PROGRESS, f"{standstill.description}.")
    elif state == "Degraded" and not ready:
        table.set("Progressing", False, "NoLearners", "No learner is ready.")
    else:
        reason = "Training" if state in ("Running", "Degraded") else "Starting"
        table.set("Progressing", True, reason, f"{ready} of {len(learners)} learners are ready.")


def _set_suspended(table: Conditions, before: RunStatus, refusal: str) -> None:
    """Set Suspended to False, but only if a suspension is refused or the run has that condition already."""
    if refusal:
        table.set("Suspended", False, ONLY_COPY, refusal)
    elif before.condition("Suspended").is_true:
        table.set("Suspended", False, "Resumed", "The run has been resumed.")
    elif before.condition("Suspended").type:
        table.set("Suspended", False, "NotSuspended", "The run is not suspended.")


def build_suspended_status(ctx: ReconcileContext) -> RunStatus:
    """Return the status of a suspending or suspended run. Failure counts are reset."""
    before, asked = ctx.recorded, ctx.spec.learners
    gone = not ctx.pods
    problems = (
        ctx.losses.problems.get(name) or pod_diagnosis.diagnose_deletion(pod, ctx.now) for name, pod in ctx.pods.items()
    )
    lost = next(filter(None, problems), None)
    table = Conditions(before, generation=ctx.run.generation, now=ctx.now)
    table.set("Accepted", True, "Valid", "The spec is valid.")
    complaints, continuity = collect_stop_complaints(ctx), rollbacks.recall_continuity(ctx)
    loss = _find_suspension_loss(ctx) or _find_failed_checkpoints(complaints)
    if gone:
        message = f"The run is suspended; {_LOSSES[loss]}" if loss else "The run is suspended."
        state, reason = "Suspended", "Suspended"
    else:
        state, reason = before.state or "Pending", "Stopping"
        message = f"The learners stop; {_LOSSES[loss]}" if loss else "The learners write a checkpoint and stop."
    table.set("Suspended", gone, reason, message)
    if lost is not None:
        message = f"{lost.reason}: {lost.message}"
    table.set("PodsReady", False, reason if lost is None else lost.reason, message)
    table.set("RingFormed", False, "Suspended", message)
    table.set("Progressing", False, "Suspended", message)
    status = RunStatus(
        conditions=table.to_list(),
        **before.pick(("epoch", *RUN_FIELDS, "progressTime", *EARLY_END)),
        suspension_loss=loss,
        learner_statuses=[
            LearnerStatus(
                rank=rank,
                pod=ctx.pod_name(rank) if ctx.is_shared else None,
                ready=False,
                state="pending" if ctx.pod_of(rank) is None else "stopping",
                incarnation=continuity.incarnations.get(rank),
                failures=0,
            )
            for rank in range(asked)
        ],
    )
    stopped = RunStatus(steps_per_second=None if before.steps_per_second is None else 0.0)
    status = _build_common_fields(ctx, state, message) | status | stopped | continuity.to_status(before)
    return with_complaints(ctx, status, complaints)


def _find_failed_checkpoints(complaints: Sequence[Complaint]) -> SuspensionLoss | None:
    return "CheckpointsFailed" if any(each.kind in UNSAVED for each in complaints) else None


def _find_suspension_loss(ctx: ReconcileContext) -> SuspensionLoss | None:
    """Return the reason why suspension loses training; None if it loses none."""
    before, has_volume = ctx.recorded, ctx.spec.checkpoint.volume is not None
    if before.epoch is None and before.steps is None:
        return None
    if ctx.spec.storage is not None:
        return "CheckpointsNotStored" if storage.describe_outage(before) and not has_volume else None
    suspended = before.condition("Suspended")
    if suspended.reason in ("Stopping", "Suspended"):
        # It is kept, since a volume added later does not restore the checkpoints. An operator from before
        # `suspensionLoss` left only this phrase, which is therefore spelt out here.
        is_gone = before.suspension_loss == "CheckpointsDeleted" or "went with its pods" in suspended.message
    else:  # all pods still exist
        holders = [ctx.pod_of(rank) for rank in ctx.plan.stateful_ranks]
        is_gone = any(holders) and all(pod is None or pod.temporary_output for pod in holders)
    return "CheckpointsDeleted" if is_gone else None


def with_problem(
    status: Mapping[str, Any], reason: str, message: str, *, generation: int, now: datetime
) -> dict[str, Any]:
    """Return the JSON of a status with a refusal by the API server, or a taken name, added.

    PodsReady gets the same reason, unless all pods are ready, the run has ended, or it shows a pod's problem whose
    Event would be posted again if it were overwritten. The result is the same in every reconcile while the problem
    lasts, so it is written once.
    """
    before = RunStatus.read(status)
    table, ready = Conditions(before, generation=generation, now=now), before.condition("PodsReady")
    if not (ready.is_true or before.has_ended or ready.reason in pod_diagnosis.WARNING_REASONS):
        table.set("PodsReady", False, reason, message)
    summary = f"{reason}: {message}"
    if before.condition("ModelAvailable").is_true:  # the refusal is secondary
        summary = f"{before.message[: MAX_MESSAGE // 2]} {summary}"
    refusal = RefusedRequest(reason=reason, message=message[:MAX_MESSAGE])
    return (before | RunStatus(message=summary[:MAX_MESSAGE], conditions=table.to_list(), refusal=refusal)).to_json()


def build_pinning_status(ctx: ReconcileContext) -> RunStatus:
    """Return the status that records the default storage before any child exists."""
    message = "The run gets the operator's default storage."
    table = Conditions(ctx.recorded, generation=ctx.run.generation, now=ctx.now)
    table.set("PodsReady", False, "Waiting", message)  # without it, kstatus would take the run for ready
    return ctx.recorded | build_header(ctx, "Pending", message) | RunStatus(conditions=table.to_list())


def build_header(ctx: ReconcileContext, state: str, message: str) -> RunStatus:
    """Return the fields that every status has."""
    used = ctx.spec.storage
    return restate(ctx.run, state, message) | RunStatus(
        selector=f"{names.LABEL_RUN}={ctx.run.name},{names.LABEL_RANK}",
        storage=None if used is None else PinnedStorage(uri=used.uri, secret_name=used.secret_name),
    )


def restate(run: RunObject, state: str, message: str) -> RunStatus:
    """Return the fields that every reconcile sets. A refusal is cleared; the controller adds it while it lasts."""
    return RunStatus(state=state, message=message[:MAX_MESSAGE], observed_generation=run.generation, refusal=None)


def build_readiness(ready: int, asked: int) -> RunStatus:
    """Return the readiness fields: a number for programs, and text for the printer column."""
    return RunStatus(ready_learners=ready, ready=f"{ready}/{asked}")


def _derive_state(
    ctx: ReconcileContext,
    learners: Sequence[LearnerAssessment],
    ring_condition: RingCondition,
    finish: FinishState | None,
    outcome: RunOutcome | None,
) -> str:
    if outcome is not None:
        return "Succeeded" if outcome.succeeded else "Failed"
    previous = ctx.recorded.state
    if finish is not None:
        return previous if previous in ("Running", "Degraded") else "Running"
    ready = sum(learner.ready for learner in learners)
    if ready == len(learners):
        return "Running"
    if ready == 0:
        is_resumed = ctx.recorded.condition("RingFormed").reason == "Suspended"
        if ring_condition.was_formed or (ctx.has_trained and previous in ("Running", "Degraded") and not is_resumed):
            return "Degraded"
        nothing_yet = previous in ("", "Pending", "Suspended") and all(learner.pod is None for learner in learners)
        return "Pending" if nothing_yet else "Starting"
    if not ring_condition.was_formed and not select_problem(learners):
        return "Starting"
    return "Degraded"


def select_problem(learners: Sequence[LearnerAssessment]) -> pod_diagnosis.PodProblem | None:
    """Return the problem to report: that of a permanently failed learner, else that of the lowest rank."""
    in_turn = sorted(learners, key=lambda learner: learner.state != FAILED)
    return next((learner.problem for learner in in_turn if learner.problem is not None), None)


def _describe_unreachable(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> str | None:
    """Describe a learner that has never answered a poll although all pods have been ready for a while."""
    before = ctx.recorded.condition("PodsReady")
    since = before.last_transition_time if before.is_true else None
    if since is None or ctx.now - since < FIRST_POLL_TIMEOUT:
        return None
    return next((ring.describe_silence(ctx, learner) for learner in learners if learner.state == STARTING), None)


def _derive_pods_ready(
    ctx: ReconcileContext, learners: Sequence[LearnerAssessment], ready: int, conflict: str | None
) -> tuple[bool, str, str]:
    if ready == len(learners):
        return True, "AllReady", f"{ready} of {ready} learners are ready."
    trouble = select_problem(learners)
    if trouble is not None:
        return False, trouble.reason, _choose_problem_message(ctx.recorded, trouble)
    if conflict is not None:
        return False, pod_diagnosis.NAME_CONFLICT, conflict
    disruption = _describe_disruption(ctx, learners)
    if disruption is not None:
        return False, DISRUPTED, disruption
    return False, "Waiting", f"{ready} of {len(learners)} learners are ready."


def _describe_disruption(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> str | None:
    """Describe a disrupted learner that is not ready again yet."""
    away = [learner for learner in learners if learner.disrupted and not learner.ready]
    old = ctx.recorded.condition("PodsReady")
    if not away and old.reason == DISRUPTED and old.last_transition_time is not None:
        # The successors exist. A disruption from before all were last ready is over, but the latest one may only have
        # been noticed late.
        ends = {learner.rank: learner.last_disruption.time for learner in learners if learner.last_disruption}
        since = min(old.last_transition_time, max(ends.values(), default=old.last_transition_time))
        away = [each for each in learners if not each.ready and each.rank in ends and ends[each.rank] >= since]
        away = [each for each in away if is_just_restarted(ctx, each.pod)]
        away.sort(key=lambda each: ends[each.rank], reverse=True)
    return f"{away[0].name}: the cluster ended it ({away[0].last_disruption}); it is replaced." if away else None


def _choose_problem_message(before: RunStatus, why: pod_diagnosis.PodProblem) -> str:
    old = before.condition("PodsReady")
    return old.message if why.is_repetition and old.reason == why.reason else why.message


def _compose_message(
    state: str,
    learners: Sequence[LearnerAssessment],
    ready: int,
    conflict: str | None,
    waiting: str | None,
    pods_ready: tuple[bool, str, str],
    remark: str | None,
) -> str:
    """Return `status.message` for a run that is not finishing."""
    if state == "Running":
        if remark is not None:
            return f"All learners are ready; {remark}"
        return "All learners are training." if len(learners) > 1 else "The learner is training."
    message_text = f"{ready} of {len(learners)} learners are ready"
    if waiting is not None:
        message_text = f"{message_text}; {waiting}"
    _, reason, why = pods_ready
    if select_problem(learners) is not None or reason == DISRUPTED:
        return f"{message_text}; {reason}: {why}"
    return f"{message_text}; {conflict}." if conflict is not None else f"{message_text}."
