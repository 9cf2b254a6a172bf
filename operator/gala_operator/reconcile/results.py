"""The finishing phase: learners have finished, and the results pod averages their models into the final model.

No learner is replaced during this phase, and learners that have not started are stopped. If the results pod cannot
start, a finished learner (the host) does its job. If `totalSteps` is raised, the learners resume from their volumes,
the storage, or the state of one that is still training. A run with storage ends only once the model is stored.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, Final

from gala import names
from gala.crd.status_schema import (
    ControllerComparison,
    FinalModel,
    MeasuredLimit,
    RequestedSize,
    ResultsStatus,
    RunStatus,
)
from gala.formats import comparison, limits, notices, pod_status, worker_status
from gala.formats.simulator_restarts import RestartTally
from gala.placement import pods
from gala.spec import Evaluation
from gala.spec.environment import MAX_INFO_KEYS
from gala.support.safe_json import array, count, items, mapping, number, text
from gala_operator import manifests, times
from gala_operator.actions import DeletePod, Manifest, WorkerRequest, plan_deletions
from gala_operator.observed import ObservedPod, ResultsProgress
from gala_operator.reconcile.base import conditions, failure_policy, pod_diagnosis
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.failure_policy import FailureHistory
from gala_operator.reconcile.children import children
from gala_operator.reconcile.learners import shared_pods
from gala_operator.reconcile.learners.learners import FAILED, FINISHED, LOST, WORKING, LearnerAssessment

STRAGGLER_TIMEOUT: Final = timedelta(seconds=60)
"""Time from the first finished learner until unfinished ones are left out of the final model. Only ranks
that keep state are waited for."""
HOST_DELAY: Final = timedelta(seconds=10)
"""Time that the results pod may wait for the scheduler or a queue before a finished learner takes over its job."""
START_TIMEOUT: Final = timedelta(minutes=5)
"""The same for any other wait, such as for its image or a sidecar."""
SIDECAR_TIMEOUT: Final = timedelta(minutes=30)
"""Time after which a results pod gives up sidecars that neither start nor exit. Their images may be large."""
FINISHING: Final = "Finishing"
"""Reason of Progressing in this phase."""
MAX_FAILURES: Final = 3
"""Failures of the results pod after which the run fails."""
MAKING_MESSAGE: Final = "The final model is being made"
STORING_MESSAGE: Final = "The final model is made, and is being stored."
RESUMING_MESSAGE: Final = "The run has more steps to train: the learners resume."
RAISED_TOO_LATE: Final = (
    "The run was extended too late: the learners had finished. A new run can start from this model: policy.pretrained."
)
LIMIT_RANGE: Final = re.compile(r" per (Container|Pod) is ")
"""Matches a refusal by a LimitRange."""
QUOTA_OF_LIMITS: Final = re.compile(r"exceeded quota: .*requested: \S*limits\.")
"""Matches a refusal by a ResourceQuota that concerns a limit, not only a request."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RunOutcome:
    """The terminal result of a run."""

    succeeded: bool
    reason: str
    message: str
    final_model: Mapping[str, Any] | None = None


@dataclass(frozen=True, kw_only=True, slots=True)
class FinishState:
    """Progress of the finishing phase, and the actions that it needs."""

    since: datetime
    """Time at which the first stateful learner finished."""
    message: str
    history: FailureHistory = field(default_factory=FailureHistory)
    outcome: RunOutcome | None = None
    create: tuple[Manifest, ...] = ()
    delete: tuple[DeletePod, ...] = ()
    requeue_at: datetime | None = None
    problem: pod_diagnosis.PodProblem | None = None
    host: str | None = None
    """Name of the learner pod that makes the final model in place of the results pod."""
    is_storing: bool = False
    """The final model is made, and waits to be stored."""
    host_rank: int | None = None
    """The host's rank, if it shares its pod."""
    requests: tuple[WorkerRequest, ...] = ()
    """See `Actions.requests`."""
    size: RequestedSize | None = None
    """Size of the results pod, if it is to be created now."""

    def to_status(self) -> ResultsStatus:
        """Return `status.results`."""
        return ResultsStatus(
            waiting_reason=None if self.problem is None else self.problem.reason,
            host=self.host,
            host_rank=self.host_rank,
            storing=self.is_storing or None,
            requested_size=self.size,
            **(self.history.to_status() if self.history.failures else {}),
        )


def assess_finish(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> FinishState | None:
    """Assess the finishing phase; return None while the run is still training."""
    pod = ctx.pods.get(names.results_name(ctx.run.name))
    stateful = [learner for learner in learners if learner.rank in ctx.plan.stateful_ranks]
    finished = [learner for learner in stateful if learner.state == FINISHED]
    if not finished and (pod is None or pod.deleting):
        return None
    since = times.not_after(ctx.recorded.finishing_time, ctx.now)
    if pod is not None and _has_lost_its_sources(ctx, pod, stateful):
        # Without it the run is no longer finishing, so the learners are replaced and finish again.
        message = "The learners were lost before their models were collected."
        return FinishState(since=since, message=message, delete=plan_deletions([pod]))
    # A learner with a volume may come back with all its steps at once.
    active = [
        learner
        for learner in stateful
        if learner.state != FINISHED
        and not ctx.losses.is_lost(ctx.pod_name(learner.rank))
        and (learner.ready or (_keeps_checkpoints(ctx, learner) and _has_not_started(ctx, learner)))
    ]
    is_due = not active or ctx.now >= since + STRAGGLER_TIMEOUT
    finish = _assess_host(ctx, since, pod, finished, is_due=is_due) or _assess_results_pod(ctx, since, pod)
    short = bool(finished) and all(_falls_short(ctx, learner) for learner in finished)
    can_resume = all(_keeps_checkpoints(ctx, learner) for learner in finished) or any(
        _is_training(ctx, learner) for learner in stateful
    )
    if short and finish.outcome is None and can_resume:
        # Delete the results pod first: if it outlived the learners, it would end the run.
        done = [learner for learner in learners if learner.state == FINISHED]
        delete, stops = shared_pods.plan_stops(ctx, done) if pod is None else (plan_deletions([pod]), ())
        message = RESUMING_MESSAGE if finish.problem is None else finish.message
        finish = replace(finish, host=None, host_rank=None, is_storing=False, size=None)
        return replace(finish, message=message, create=(), delete=delete, requests=stops)
    if pod is None and finish.host is None and not is_due:
        return FinishState(
            since=since,
            message=f"{len(finished)} of {len(stateful)} learners have finished; {active[0].name} has not yet.",
            requeue_at=since + STRAGGLER_TIMEOUT,
        )
    # A supervisor restarts its learners at any time.
    late = [learner for learner in learners if _has_not_started(ctx, learner)] if pod is None or ctx.is_shared else []
    if late:
        delete, stops = shared_pods.plan_stops(ctx, late)
        finish = replace(finish, delete=(*finish.delete, *delete), requests=(*finish.requests, *stops))
    return _append_note(finish, RAISED_TOO_LATE) if short else finish


def _has_lost_its_sources(ctx: ReconcileContext, pod: ObservedPod, stateful: Sequence[LearnerAssessment]) -> bool:
    """Return whether the results pod still collects models, and all learners that have one are lost with nodes."""
    answer, losses = ctx.observed.results, ctx.losses
    is_collecting = answer is not None and (answer.pod_uid, answer.state) == (pod.uid, "collecting")
    return (is_collecting or pod.phase == "Pending") and all(
        losses.is_lost(name := ctx.pod_name(learner.rank)) and (learner.pod is None or name in losses.kept)
        for learner in stateful
    )


def _needs_gpu(ctx: ReconcileContext) -> bool:
    kinds = [notice.kind for progress in ctx.observed.progress.values() for notice in progress.notices]
    is_reported = notices.Kind.ENVIRONMENT_ON_GPU in (*kinds, *(ctx.recorded.notice_kinds or ()))
    return pods.evaluates_on_gpu(ctx.spec, is_reported=is_reported)


def _assess_host(
    ctx: ReconcileContext,
    since: datetime,
    pod: ObservedPod | None,
    finished: Sequence[LearnerAssessment],
    *,
    is_due: bool,
) -> FinishState | None:
    """Have a finished learner make the final model if the results pod cannot start; else return None.

    This needs no room beyond what the run had while it trained. The choice is written to the status before the learner
    is asked, so that only one learner does the work. Without storage the results pod serves until the run is deleted,
    and must not hold a GPU or sidecars that long. A learner then evaluates instead, once the model `is_due`. It
    also does if the results claim is released, whose model the user wants to keep.
    """
    needs_gpu = _needs_gpu(ctx)
    is_kept = _is_claim_kept(ctx)
    is_preferred = (is_kept or needs_gpu or bool(ctx.spec.worker.sidecars)) and ctx.spec.storage is None
    recorded = ctx.recorded.results
    history, chosen = FailureHistory.from_status(recorded), (recorded.host, recorded.host_rank)
    # After a restart of the operator the host has no progress until it is polled.
    host = next(
        (
            learner
            for learner in finished
            if _identify_host(ctx, learner) == chosen
            and learner.ready
            and (learner.progress is None or _hosted_results(learner))
        ),
        None,
    )
    if host is None and (_cannot_start(ctx, pod) or (is_preferred and is_due and pod is None)):
        suited = [learner for learner in finished if not needs_gpu or pods.uses_gpu(ctx.spec, learner.rank)]
        host = next((learner for learner in suited if _hosted_results(learner)), None)
    if is_preferred and not (host or pod or any(map(_hosted_results, finished))) and ctx.now < since + HOST_DELAY:
        # A learner reports that it has finished a moment before it offers to host.
        return FinishState(since=since, message=f"{MAKING_MESSAGE}.", history=history, requeue_at=since + HOST_DELAY)
    if host is None or host.pod is None:
        return None
    cause = (
        f"its evaluation needs {'a GPU' if needs_gpu else 'the sidecars'}"
        if is_preferred
        else "the results pod cannot start"
    )
    cause = f"the claim {names.results_name(ctx.run.name)} is released" if is_kept else cause
    finish = FinishState(
        since=since,
        message=f"{MAKING_MESSAGE} in {host.name}, because {cause}.",
        history=history,
        host=host.pod.name,
        host_rank=host.rank if ctx.is_shared else None,
    )
    if _identify_host(ctx, host) != chosen:
        return replace(finish, requeue_at=ctx.now + failure_policy.STATUS_WRITE_DELAY)
    answer = _hosted_results(host)
    is_idle = answer is not None and answer.state == worker_status.IDLE
    if is_idle and host.pod.ip is not None:
        request = WorkerRequest(ip=host.pod.ip, port=host.pod.http_port(host.rank), path="/finalize")
        finish = replace(finish, requests=(request,))
    return _with_answer(ctx, replace(finish, delete=plan_deletions([pod])), host.pod, answer)


def _is_claim_kept(ctx: ReconcileContext) -> bool:
    """Return whether the claim that the results pod would write to is released."""
    volume, released = ctx.spec.checkpoint.volume, children.select_released_claims(ctx.run, ctx.observed)
    return bool(volume and volume.size and not ctx.spec.storage) and names.results_name(ctx.run.name) in released


def _identify_host(ctx: ReconcileContext, learner: LearnerAssessment) -> tuple[str, int | None]:
    """Return the `host` and `hostRank` that stand for this learner in `status.results`."""
    return ctx.pod_name(learner.rank), learner.rank if ctx.is_shared else None


def _hosted_results(learner: LearnerAssessment) -> ResultsProgress | None:
    """Return the learner's progress with the final model; None if it does not offer to make one."""
    return learner.progress.results if learner.ready and learner.progress is not None else None


def _cannot_start(ctx: ReconcileContext, pod: ObservedPod | None) -> bool:
    """Whether the results pod or its claim has been refused, or the pod finds no node or does not start there."""
    if pod is not None:
        patience = HOST_DELAY if pod.gates or pod.scheduling_problem else START_TIMEOUT
        return pod.phase == "Pending" and not pod.deleting and ctx.now >= pod.created + patience
    status = ctx.recorded
    refusal = conditions.get_refusal(status)
    if not refusal or status.results.requested_size is None:
        return False
    return not (
        LIMIT_RANGE.search(refusal) and not status.results.requested_size.learner_requests
    )  # a LimitRange that admits the learners admits a results pod of their size


def _keeps_checkpoints(ctx: ReconcileContext, learner: LearnerAssessment) -> bool:
    """Return whether a learner's checkpoints survive its replacement, which in a shared pod is only a restart."""
    stays = ctx.is_shared and learner.pod is not None and learner.pod.phase == "Running"
    return stays or ctx.keeps_checkpoints(learner.pod)


def _has_not_started(ctx: ReconcileContext, learner: LearnerAssessment) -> bool:
    """Return whether a learner's pod exists but has not joined the others, as far as is known.

    After they have finished it would find no peer, train the whole run alone, and be averaged with them. A learner that
    has started and is not ready may only be saving its model, or have missed a probe.
    """
    pod = learner.pod
    if pod is None or (pod.ready and learner.is_process_ready) or learner.state in (FAILED, LOST):
        return False
    if (report := ctx.supervised(learner.rank)) is not None and report.state == pod_status.STOPPED:
        return False
    has_begun = (learner.progress or ctx.entry(learner.rank)).state in (*WORKING, "stopping", FINISHED)
    return pod.phase == "Pending" or (pod.phase == "Running" and not has_begun)


def _falls_short(ctx: ReconcileContext, learner: LearnerAssessment) -> bool:
    """Return whether a learner finished under an older plan with fewer steps than the run now has.

    A finished learner reads no further plan. Under the current plan it has enough steps, even if its last poll shows
    slightly fewer.
    """
    reported = learner.progress
    return reported is not None and reported.epoch < ctx.plan.epoch and reported.global_steps < ctx.plan.total_steps


def _is_training(ctx: ReconcileContext, learner: LearnerAssessment) -> bool:
    """Return whether a learner trains under the current plan, so that others can resume from its state."""
    reported = learner.progress
    return learner.ready and learner.state in WORKING and reported is not None and reported.epoch >= ctx.plan.epoch


def _append_note(finish: FinishState, note: str) -> FinishState:
    outcome = finish.outcome and replace(finish.outcome, message=f"{finish.outcome.message} {note}")
    return replace(finish, message=f"{finish.message} {note}", outcome=outcome)


def choose_pod_size(status: RunStatus) -> RequestedSize:
    """Choose a size that the API server may admit, based on its last refusal.

    A LimitRange may demand larger requests, or limits closer to the requests; it admitted the learners, so it admits
    their size. A quota may have less left than a learner's limits. If both refuse, both adjustments apply. If that is
    refused too, the sequence starts again.
    """
    refusal, last = conditions.get_refusal(status), RequestedSize.read(status.results.requested_size)
    if not refusal or (last.learner_requests and last.reduced_limits):
        return RequestedSize(learner_requests=False, reduced_limits=False)
    if LIMIT_RANGE.search(refusal):
        return RequestedSize(learner_requests=True, reduced_limits=last.reduced_limits)
    is_reduced = last.reduced_limits or bool(QUOTA_OF_LIMITS.search(refusal))
    return RequestedSize(learner_requests=last.learner_requests, reduced_limits=is_reduced)


def _assess_results_pod(ctx: ReconcileContext, since: datetime, pod: ObservedPod | None) -> FinishState:
    now = ctx.now
    before = FailureHistory.from_status(ctx.recorded.results)
    message = f"{MAKING_MESSAGE}."
    if pod is None and _is_claim_kept(ctx):
        message = "No learner can make the final model, and the results claim is released; back it up and delete it."
        return FinishState(since=since, message=message, history=before)
    if pod is None:
        retry_at = before.retry_at(ctx.settings, now) if before.failures else None
        if retry_at is not None and retry_at > now:
            return FinishState(since=since, message=message, history=before, requeue_at=retry_at)
        chosen = choose_pod_size(ctx.recorded)
        manifest = manifests.build_results_pod(
            ctx.document,
            ctx.run,
            ctx.plan,
            created=ctx.losses.start_time(names.results_name(ctx.run.name), now),
            settings=ctx.settings,
            lost_ranks=[rank for rank in ctx.plan.ranks if ctx.losses.is_lost(ctx.pod_name(rank))],
            with_gpu=_needs_gpu(ctx),
            with_sidecars=before.last is None or before.last.reason != pod_diagnosis.SIDECAR_FAILED,
            size=chosen,
        )
        free = not ctx.is_name_taken(names.results_name(ctx.run.name))
        return FinishState(
            since=since, message=message, history=before, create=(manifest,) if free else (), size=chosen
        )
    if pod.deleting:
        problem = ctx.losses.problems.get(pod.name) or pod_diagnosis.diagnose_deletion(pod, now)
        if problem is not None:
            message = f"The final model cannot be made yet: {problem.reason}: {problem.message}"
        requeue_at = pod_diagnosis.next_diagnosis_time([pod], now)
        return FinishState(since=since, message=message, history=before, problem=problem, requeue_at=requeue_at)
    if failure_policy.has_failed(pod):
        return _assess_failed_pod(ctx, since, pod, before)
    failure = pod.awaited_container and pod.awaited_container.failure
    is_fallback = before.last and before.last.reason == pod_diagnosis.SIDECAR_FAILED and not before.has_counted(pod)
    has_sidecars = ctx.spec.worker.sidecars and not is_fallback
    is_placed = not (pod.gates or pod.scheduling_problem)
    deadline = pod.created + SIDECAR_TIMEOUT if has_sidecars and is_placed else None
    if deadline and now >= deadline:
        failure = failure or "its sidecars have not started"
    if failure and _cannot_start(ctx, pod):
        # No learner can host. The next pod has no sidecars, so that the model is at least saved.
        pod = replace(pod, termination_reason=pod_diagnosis.SIDECAR_FAILED, termination_message=failure)
        return _assess_failed_pod(ctx, since, pod, before)
    if pod.phase in ("Failed", "Succeeded"):
        at = failure_policy.replaceable_at(pod)
        delete = plan_deletions([pod]) if at <= now else ()
        return FinishState(since=since, message=message, history=before, delete=delete, requeue_at=at)
    problem = ctx.losses.problems.get(pod.name) or pod_diagnosis.diagnose_startup(pod, now)
    if problem is not None:
        message = f"The final model cannot be made yet: {problem.reason}: {problem.message}"
    host_at = pod.created + HOST_DELAY if now < pod.created + HOST_DELAY else None
    finish = FinishState(
        since=since,
        message=message,
        history=before,
        requeue_at=None if pod.phase != "Pending" else deadline if is_placed else host_at,
        problem=problem,
    )
    return _with_answer(ctx, finish, pod, ctx.observed.results)


def _assess_failed_pod(ctx: ReconcileContext, since: datetime, pod: ObservedPod, before: FailureHistory) -> FinishState:
    limit = MAX_FAILURES - 1
    after = failure_policy.decide_restart(
        pod, before, limit=limit, now=ctx.now, settings=ctx.settings, has_trained=ctx.has_trained
    )
    why = pod_diagnosis.diagnose_failures(pod.name, after.history, limit)
    assert why is not None  # it has just been counted
    if after.is_final:
        outcome = RunOutcome(succeeded=False, reason="NoFinalModel", message=why.message)
        return FinishState(since=since, message=why.message, history=after.history, outcome=outcome)
    return FinishState(
        since=since,
        message=f"The final model cannot be made yet: {why.message}",
        history=after.history,
        delete=plan_deletions([pod]) if after.delete else (),
        requeue_at=after.requeue_at,
        problem=why,
    )


def _with_answer(
    ctx: ReconcileContext, finish: FinishState, pod: ObservedPod, answer: ResultsProgress | None
) -> FinishState:
    """Add the response of the pod that makes the model: the run's outcome, or that the model is being stored."""
    if answer is None or answer.pod_uid != pod.uid:
        # After a restart of the operator the status remembers it until the next poll.
        is_storing = pod.phase == "Running" and bool(ctx.recorded.results.storing)
        outcome = None
    else:
        is_storing = (
            ctx.spec.storage is not None and answer.state in (worker_status.STORING, "ready") and answer.uri is None
        )
        outcome = None if is_storing else _read_outcome(ctx, pod, answer)
    if is_storing:
        return replace(finish, message=finish.message if finish.problem else STORING_MESSAGE, is_storing=True)
    return replace(finish, outcome=outcome)


def _read_outcome(ctx: ReconcileContext, pod: ObservedPod, answer: ResultsProgress) -> RunOutcome | None:
    if answer.state == "failed":
        message = answer.message or "the results pod gave no reason"
        return RunOutcome(succeeded=False, reason="NoFinalModel", message=f"There is no final model: {message}")
    if answer.state != "ready":
        return None
    place = FinalModel(location=f"pod/{pod.name}") if ctx.spec.storage is None else FinalModel(uri=answer.uri)
    model, tally = read_final_model(answer) | place, RestartTally.read(mapping(answer.card))
    outcome = judge_model(model, ctx.spec.evaluation)
    if not outcome.succeeded:
        return outcome
    message = outcome.message
    if tally.cut_episodes:
        message += f" {tally.describe()}."
    return replace(outcome, message=f"{ctx.early_end.describe()}. {message}" if ctx.early_end else message)


def judge_model(model: FinalModel, evaluation: Evaluation) -> RunOutcome:
    """Return the outcome of a run with this model."""
    greedy, checked, least = model.mean_return, model.checked_mean_return, evaluation.min_return
    if greedy is None:
        error = (model.evaluation_error or "its return is not finite").rstrip(". ")
        message = f"The final model is saved but has no score: {error}."
        reason = "ScoreTooLow" if least is not None or evaluation.fail_if_worse else "NoScore"
        return RunOutcome(succeeded=False, reason=reason, message=message, final_model=model.to_json())
    message = f"The final model's mean return is {greedy:g}."
    if least is not None and greedy < least:
        message = f"The final model's mean return is {greedy:g}, below evaluation.minReturn {least:g}."
    elif least is not None and checked is not None and checked < least:  # in a status of 0.6.0 to 0.8.0
        greedy = checked
        message += f" With the episodes that failures cut off it is {checked:g}, below evaluation.minReturn {least:g}."
    if unmet := evaluation.describe_unmet(model.to_json()):
        message += f" It does not meet {unmet}."
    elif model.controller:
        message += f" T{comparison.describe_in_sentence(model.controller.to_json())[1:]}."
    succeeded = not unmet and (least is None or greedy >= least)
    reason = "Completed" if succeeded else "ScoreTooLow"
    return RunOutcome(succeeded=succeeded, reason=reason, message=message, final_model=model.to_json())


def read_final_model(answer: ResultsProgress) -> FinalModel:
    """Return what the pod that has made the final model says about it, without the model's place."""
    card = mapping(answer.card)
    error = text(card, worker_status.EVALUATION_ERROR)[: failure_policy.MAX_MESSAGE]
    greedy, sampled = (number(card, "evaluation", mode, "meanReturn") for mode in ("greedy", "sampled"))
    return FinalModel(
        global_steps=count(card, "globalSteps"),
        mean_return=greedy,
        sampled_mean_return=sampled,
        success_rate=number(card, "evaluation", "greedy", worker_status.SUCCESS_RATE),
        info=_read_info(mapping(card, "evaluation", "greedy")) if comparison.KEY in card else None,
        controller=_read_comparison(mapping(card, comparison.KEY)),
        limits=_read_limits(card),
        evaluation_error=error if error and greedy is None else None,
        sha256=None if answer.sha256 is None else answer.sha256[:64],
        averaged=_parse_ranks(card.get("averaged")),
    )


def _read_comparison(found: Mapping[str, Any]) -> ControllerComparison | None:
    """Return a card's comparison within the limits of a status."""
    if not found:
        return None
    numbers = (
        "meanReturn",
        worker_status.SUCCESS_RATE,
        "difference",
        "differenceLow",
        "differenceHigh",
        comparison.GAIN,
    )
    lengths = {"id": 253, "verdict": 64, comparison.ERROR: failure_policy.MAX_MESSAGE}
    counts = {key: count(found, key) for key in ("pairedEpisodes", comparison.DIFFERENT_STARTS, comparison.DISASTERS)}
    return ControllerComparison.read(
        {key: number(found, key) for key in numbers}
        | {key: text(found, key)[:length] or None for key, length in lengths.items()}
        | {key: each and min(each, 2**31 - 1) for key, each in counts.items()}
        | {"info": _read_info(found), comparison.DELIVERED: found.get(comparison.DELIVERED)}
        | {"summary": comparison.summarise(found)[:253]}
        | {comparison.BROKEN_LIMITS: list(array(found, comparison.BROKEN_LIMITS))[:MAX_INFO_KEYS] or None}
    )


def _read_limits(card: Mapping[str, Any]) -> list[MeasuredLimit] | None:
    rows = list(items(card, limits.KEY))[:MAX_INFO_KEYS]
    return [MeasuredLimit.read({**row, "key": text(row, "key")[:64]}) for row in rows] or None


def _read_info(result: Mapping[str, Any]) -> dict[str, float] | None:
    info = mapping(result, worker_status.INFO)
    keys = itertools.islice(info, 3 * MAX_INFO_KEYS)  # infoKeys, infoSums and infoMeans
    return {key[:253]: value for key in keys if (value := number(info, key)) is not None} or None


def _parse_ranks(value: Any) -> list[int] | None:
    """Return a list of ranks, or None if it is malformed: a status that the server refuses would block the end."""
    ranks = [count(rank) for rank in value] if isinstance(value, list | tuple) else [None]
    return [rank for rank in ranks if rank is not None] if None not in ranks else None
