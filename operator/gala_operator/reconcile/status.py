"""Construction of a run's status: state, message, conditions and the per-learner entries."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final

from gala import names
from gala.crd.status_schema import ENDED, GPU_STARVED, GPU_UNUSED
from gala.formats import conventions
from gala.placement import pods
from gala.placement.resources import describe_gpu_starvation
from gala.support.safe_json import iso_time, text
from gala_operator import times
from gala_operator.reconcile import conditions, pod_diagnosis, ring, storage
from gala_operator.reconcile.conditions import Conditions
from gala_operator.reconcile.context import ReconcileContext
from gala_operator.reconcile.learners import FAILED, LearnerAssessment
from gala_operator.reconcile.progress import RUN_FIELDS, STARTING, collect_progress, collect_remarks
from gala_operator.reconcile.results import FINISHING, FinishState, RunOutcome
from gala_operator.reconcile.ring import RingCondition

MAX_MESSAGE: Final = 1024
EARLY_END: Final = ("endsAtSteps", "endsAtReturn")
"""Status fields of a run that ends because it reached `stopAtReturn`."""
DISRUPTED: Final = "Disrupted"
"""Reason of PodsReady while a disrupted learner is being replaced."""
FIRST_POLL_TIMEOUT: Final = timedelta(seconds=60)
"""Time after all learners are ready within which each should have answered a poll."""
STARTS_OVER: Final = "its training will start over."
NOT_STORED: Final = "the storage was unavailable, so it may resume from older checkpoints."
_WITHOUT_VOLUME: Final = f"without spec.checkpoint.volume {STARTS_OVER}"
_GONE_WITH_PODS: Final = f"its checkpoints went with its pods, and {STARTS_OVER}"
"""Kept while the run is suspended, since a volume added later does not restore the checkpoints."""


def has_ended(status: Mapping[str, Any]) -> bool:
    """Return whether the run is in a terminal state."""
    return status.get("state") in ENDED


def build_active_status(
    ctx: ReconcileContext,
    learners: Sequence[LearnerAssessment],
    ring_condition: RingCondition,
    finish: FinishState | None,
    outcome: RunOutcome | None,
    conflict: str | None,
) -> tuple[dict[str, Any], Any]:
    """Return the status of an accepted, unsuspended run, and the time at which withheld progress is due."""
    before, now = ctx.run.status, ctx.now
    state = _derive_state(before, learners, ring_condition, finish, outcome)
    figures = collect_progress(ctx, learners, at_once=state != before.get("state"))
    table = Conditions(before, generation=ctx.run.generation, now=now)
    table.set("Accepted", True, "Valid", "The spec is valid.")
    ready = sum(learner.ready for learner in learners)
    pods_ready = _derive_pods_ready(before, learners, ready, conflict)
    table.set("PodsReady", *pods_ready)
    away = ring.find_absent_essential(ctx, learners) if state == "Degraded" and finish is None else None
    waiting = None if away is None else ring.describe_wait(ctx, away)
    if finish is None or not ring_condition.was_formed or ring_condition.formed:
        table.set("RingFormed", ring_condition.formed, ring_condition.reason, ring_condition.message)
    end = outcome or finish
    silent = _describe_unreachable(ctx, learners)
    message = (
        end.message
        if end is not None
        else _compose_message(state, learners, ready, conflict, waiting, pods_ready, silent)
    )
    _set_progressing(table, state, f"{ready} of {len(learners)} learners are ready.", finish, outcome, waiting)
    _set_suspended(table, before)
    devices = {learner.rank: _device_fields(ctx, learner) for learner in learners}
    _set_gpus_in_use(table, ctx, learners, devices)
    if starvation := describe_gpu_starvation(ctx.spec, ctx.settings.resource_defaults):
        table.set("CPUSufficient", False, GPU_STARVED, starvation)
    else:
        table.remove("CPUSufficient")
    is_stored = outcome is not None and outcome.final_model is not None
    storage.set_storage_available(table, ctx, learners, is_stored=is_stored)
    if outcome is None and (outage := storage.describe_outage({"conditions": table.to_status()})):
        message = f"{message.removesuffix('.')}. {outage}"
    status = {
        **build_header(ctx, state, message),
        "conditions": table.to_status(),
        "learners": len(learners),
        **build_readiness(ready, len(learners)),
        "epoch": ctx.plan.epoch,
        **_conventions_field(ctx),
        **collect_remarks(ctx),
        "startTime": times.format_time(times.read_past_time(before, "startTime", now)),
        **figures.run,
        "learnerStatuses": [
            {
                "rank": learner.rank,
                **_pod_field(ctx, learner.rank),
                "ready": learner.ready,
                **devices[learner.rank],
                **figures.learners[learner.rank],
                **learner.history.to_status(),
                **({} if learner.last_disruption is None else {"lastDisruption": learner.last_disruption.to_status()}),
            }
            for learner in learners
        ],
    }
    if ctx.plan.ends_at is not None:
        status |= {"endsAtSteps": ctx.plan.ends_at, "endsAtReturn": ctx.spec.evaluation.stop_at_return}
    if finish is not None:
        status["finishingTime"] = times.format_time(finish.since)
        if results := finish.to_status():
            status["results"] = results
    if outcome is not None:
        status["completionTime"] = times.format_time(now)
        if outcome.final_model is not None:
            status["finalModel"] = dict(outcome.final_model)
    return status, figures.due


def _pod_field(ctx: ReconcileContext, rank: int) -> dict[str, str]:
    return {"pod": ctx.pod_name(rank)} if ctx.is_shared else {}


def _conventions_field(ctx: ReconcileContext) -> dict[str, int]:
    version = ctx.plan.spec.environment.conventions
    return {} if version == conventions.ORIGINAL else {"conventions": version}


def _device_fields(ctx: ReconcileContext, learner: LearnerAssessment) -> dict[str, str]:
    """Return `device` and `gpuProblem` of a learner. Only some learners are polled at a time: the status remembers."""
    if learner.progress is not None:
        fields = {"device": learner.progress.device, "gpuProblem": learner.progress.gpu_problem}
    elif learner.pod is None or learner.pod.phase == "Pending":
        return {}  # the next pod may run on another node
    else:
        fields = {key: text(ctx.entries.get(learner.rank, {}), key) for key in ("device", "gpuProblem")}
    if ctx.spec.worker.gpus and not pods.uses_gpu(ctx.spec, learner.rank):
        del fields["gpuProblem"]  # its role is meant to run on the CPU
    return {key: value for key, value in fields.items() if value}


def _set_gpus_in_use(
    table: Conditions,
    ctx: ReconcileContext,
    learners: Sequence[LearnerAssessment],
    devices: Mapping[int, Mapping[str, str]],
) -> None:
    """Set GPUsInUse from the learners that have reported a device; leave it unchanged while none has."""
    unused = [learner for learner in learners if "gpuProblem" in devices[learner.rank]]
    if unused:
        first = unused[0]
        count = f" ({len(unused)} of {len(learners)} learners are affected)" if len(unused) > 1 else ""
        message = f"{first.name} does not use the GPU that it requested{count}: {devices[first.rank]['gpuProblem']}"
        table.set("GPUsInUse", False, GPU_UNUSED, message)
    elif not ctx.spec.worker.gpus:
        table.remove("GPUsInUse")
    elif any(devices.values()):
        table.set("GPUsInUse", True, "InUse", "No learner reports an unused GPU.")


def _set_progressing(
    table: Conditions,
    state: str,
    otherwise: str,
    finish: FinishState | None,
    outcome: RunOutcome | None,
    waiting: str | None,
) -> None:
    """Set Progressing, and at the end Succeeded and Failed. `otherwise` is the default message."""
    if outcome is not None:
        table.set("Progressing", False, outcome.reason, outcome.message)
        table.set("Succeeded", outcome.succeeded, outcome.reason, outcome.message)
        table.set("Failed", not outcome.succeeded, outcome.reason, outcome.message)
    elif finish is not None:
        table.set("Progressing", True, FINISHING, finish.message)
    elif waiting is not None:
        table.set("Progressing", False, ring.ESSENTIAL_AWAY, f"{waiting[0].upper()}{waiting[1:]}.")
    else:
        table.set("Progressing", True, "Training" if state in ("Running", "Degraded") else "Starting", otherwise)


def _set_suspended(table: Conditions, before: Mapping[str, Any]) -> None:
    """Set Suspended to False, but only if the run has that condition already."""
    if conditions.is_true(before, "Suspended"):
        table.set("Suspended", False, "Resumed", "The run has been resumed.")
    elif conditions.get_condition(before, "Suspended"):
        table.set("Suspended", False, "NotSuspended", "The run is not suspended.")


def build_suspended_status(ctx: ReconcileContext) -> dict[str, Any]:
    """Return the status of a suspending or suspended run. Failure counts are reset."""
    before, asked = ctx.run.status, ctx.spec.learners
    gone = not ctx.pods
    lost = next(filter(None, (pod_diagnosis.diagnose_deletion(pod, ctx.now) for pod in ctx.pods.values())), None)
    table = Conditions(before, generation=ctx.run.generation, now=ctx.now)
    table.set("Accepted", True, "Valid", "The spec is valid.")
    loss = _describe_training_loss(ctx)
    if gone:
        message = f"The run is suspended; {loss}" if loss else "The run is suspended."
        state, reason = "Suspended", "Suspended"
    else:
        state, reason = str(before.get("state") or "Pending"), "Stopping"
        message = f"The learners stop; {loss}" if loss else "The learners write a checkpoint and stop."
    table.set("Suspended", gone, reason, message)
    if lost is not None:
        message = f"{lost.reason}: {lost.message}"
    table.set("PodsReady", False, reason if lost is None else lost.reason, message)
    table.set("RingFormed", False, "Suspended", message)
    table.set("Progressing", False, "Suspended", message)
    status = {
        **build_header(ctx, state, message),
        "conditions": table.to_status(),
        "learners": asked,
        **build_readiness(0, asked),
        **{name: before[name] for name in ("epoch", *RUN_FIELDS, "progressTime", *EARLY_END) if name in before},
        **_conventions_field(ctx),
        **collect_remarks(ctx),
        "learnerStatuses": [
            {
                "rank": rank,
                **_pod_field(ctx, rank),
                "ready": False,
                "state": "pending" if ctx.pod_of(rank) is None else "stopping",
                "failures": 0,
            }
            for rank in range(asked)
        ],
    }
    if "stepsPerSecond" in status:
        status["stepsPerSecond"] = 0.0
    return status


def _describe_training_loss(ctx: ReconcileContext) -> str:
    """Describe the training that suspension loses; return the empty string if none is lost."""
    before = ctx.run.status
    if "epoch" not in before and "steps" not in before:
        return ""
    if ctx.spec.storage is not None:
        return NOT_STORED if storage.describe_outage(before) and ctx.spec.checkpoint.volume is None else ""
    message_text = conditions.get_condition(before, "Suspended")
    if message_text.get("reason") in ("Stopping", "Suspended"):
        is_gone = str(message_text.get("message")).endswith(_GONE_WITH_PODS)
    else:  # all pods still exist
        holders = [ctx.pod_of(rank) for rank in ctx.plan.stateful_ranks]
        is_gone = any(holders) and all(pod is None or pod.temporary_output for pod in holders)
    if is_gone:
        return _GONE_WITH_PODS
    return _WITHOUT_VOLUME if ctx.spec.checkpoint.volume is None else ""


def with_problem(
    status: Mapping[str, Any], reason: str, message: str, *, generation: int, now: datetime
) -> dict[str, Any]:
    """Return the status with a refusal by the API server, or a taken name, added.

    PodsReady gets the same reason, unless all pods are ready, the run has ended, or it shows a pod's problem whose
    Event would be posted again if it were overwritten. The result is the same in every reconcile while the problem
    lasts, so it is written once.
    """
    table = Conditions(status, generation=generation, now=now)
    stays = conditions.is_true(status, "PodsReady") or has_ended(status)
    if not stays and conditions.get_reason(status, "PodsReady") not in pod_diagnosis.WARNING_REASONS:
        table.set("PodsReady", False, reason, message)
    summary = f"{reason}: {message}"
    if conditions.is_true(status, "ModelAvailable"):  # the refusal is secondary
        summary = f"{text(status, 'message')[: MAX_MESSAGE // 2]} {summary}"
    return {**status, "message": summary[:MAX_MESSAGE], "conditions": table.to_status()}


def build_header(ctx: ReconcileContext, state: str, message: str) -> dict[str, Any]:
    """Return the fields that every status has."""
    run = ctx.run
    return {
        "state": state,
        "message": message[:MAX_MESSAGE],
        "observedGeneration": run.generation,
        "selector": f"{names.LABEL_RUN}={run.name},{names.LABEL_RANK}",
        **storage.build_storage_field(ctx.spec),
    }


def build_readiness(ready: int, asked: int) -> dict[str, Any]:
    """Return the readiness fields: a number for programs, and text for the printer column."""
    return {"readyLearners": ready, "ready": f"{ready}/{asked}"}


def _derive_state(
    before: Mapping[str, Any],
    learners: Sequence[LearnerAssessment],
    ring_condition: RingCondition,
    finish: FinishState | None,
    outcome: RunOutcome | None,
) -> str:
    if outcome is not None:
        return "Succeeded" if outcome.succeeded else "Failed"
    previous = before.get("state")
    if finish is not None:
        return previous if previous in ("Running", "Degraded") else "Running"
    ready = sum(learner.ready for learner in learners)
    if ready == len(learners):
        return "Running"
    if ready == 0:
        nothing_yet = previous in (None, "Pending", "Suspended") and all(learner.pod is None for learner in learners)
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
    before = conditions.get_condition(ctx.run.status, "PodsReady")
    since = iso_time(before, "lastTransitionTime") if before.get("status") == "True" else None
    if since is None or ctx.now - since < FIRST_POLL_TIMEOUT:
        return None
    return next((ring.describe_silence(ctx, learner) for learner in learners if learner.state == STARTING), None)


def _derive_pods_ready(
    before: Mapping[str, Any], learners: Sequence[LearnerAssessment], ready: int, conflict: str | None
) -> tuple[bool, str, str]:
    if ready == len(learners):
        return True, "AllReady", f"{ready} of {ready} learners are ready."
    trouble = select_problem(learners)
    if trouble is not None:
        return False, trouble.reason, _choose_problem_message(before, trouble)
    if conflict is not None:
        return False, pod_diagnosis.NAME_CONFLICT, conflict
    disruption = _describe_disruption(before, learners)
    if disruption is not None:
        return False, DISRUPTED, disruption
    return False, "Waiting", f"{ready} of {len(learners)} learners are ready."


def _describe_disruption(before: Mapping[str, Any], learners: Sequence[LearnerAssessment]) -> str | None:
    """Describe a disrupted learner. The message is kept until that learner is ready again."""
    for learner in learners:
        if learner.disrupted and not learner.ready:
            return f"{learner.name}: the cluster ended it ({learner.last_disruption}); it is replaced."
    old = conditions.get_condition(before, "PodsReady")
    message_text = str(old.get("message"))
    lasts = any(not learner.ready and message_text.startswith(f"{learner.name}: ") for learner in learners)
    return message_text if old.get("reason") == DISRUPTED and lasts else None


def _choose_problem_message(before: Mapping[str, Any], why: pod_diagnosis.PodProblem) -> str:
    old = conditions.get_condition(before, "PodsReady")
    if why.is_repetition and old.get("reason") == why.reason:
        return str(old.get("message"))
    return why.message


def _compose_message(
    state: str,
    learners: Sequence[LearnerAssessment],
    ready: int,
    conflict: str | None,
    waiting: str | None,
    pods_ready: tuple[bool, str, str],
    silent: str | None,
) -> str:
    """Return `status.message` for a run that is not finishing."""
    if state == "Running":
        if silent is not None:
            return f"All learners are ready; {silent}"
        return "All learners are training." if len(learners) > 1 else "The learner is training."
    message_text = f"{ready} of {len(learners)} learners are ready"
    if waiting is not None:
        message_text = f"{message_text}; {waiting}"
    _, reason, why = pods_ready
    if select_problem(learners) is not None or reason == DISRUPTED:
        return f"{message_text}; {reason}: {why}"
    return f"{message_text}; {conflict}." if conflict is not None else f"{message_text}."
