"""Serving of the final model after the run has ended, and the condition ModelAvailable.

The results pod serves `gala fetch`. If it is lost, it is recreated on the claim that holds the model; without a claim
the model is lost with it. The run's terminal state never changes. A model in the run's storage needs no pod.

If a learner made the model (the host), the results pod takes over from it, so that the host frees its GPU:

- with a claim, the host exits first, and the results pod then mounts the host's claim;
- without one, the results pod copies the result from the host, which exits when the copy is ready.

If the model's claim is bound to a lost node, the model is made again from the learners' claims (see `remaking`).

While another run waits for quota (see `quota`), the results are copied into Secrets, and the pod goes once the
status records the copy. If they cannot be copied, the pod goes only if a claim has them, and only until no run waits.
A results pod that a queue manages, as a namespace's default queue does, has its results copied at once.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from gala import names
from gala.crd.status_schema import (
    COPIED,
    ON_VOLUME_ONLY,
    RESTORING,
    RESULT_GONE,
    SERVED,
    STORED,
    FinalModel,
    RequestedSize,
    ResultsStatus,
    RunStatus,
)
from gala.errors import SpecError
from gala.formats.model_card import EXIT_NO_MODEL
from gala.placement import pods
from gala.spec import GalaRun
from gala_operator import manifests, times
from gala_operator.actions import CopyResult, DeletePod, Manifest, plan_deletions
from gala_operator.observed import Observed, ObservedPod, RunObject
from gala_operator.reconcile.base import conditions, context, failure_policy, pod_diagnosis
from gala_operator.reconcile.base.failure_policy import FailureHistory
from gala_operator.reconcile.base.lost_nodes import NodeLosses
from gala_operator.reconcile.children import children, volumes
from gala_operator.reconcile.ended import quota, remaking
from gala_operator.reconcile.learners.learners import is_ready
from gala_operator.reconcile.results import MAX_FAILURES, choose_pod_size, read_final_model
from gala_operator.reconcile.status.status import MAX_MESSAGE
from gala_operator.settings import OperatorSettings

GONE: Final = RESULT_GONE
"""Reason of the Event that says that the result cannot be fetched."""
SERVED_AGAIN: Final = "ResultServedAgain"
ALREADY_ENDED: Final = "AlreadyEnded"
"""Reason of Accepted for a run that was restored after its end, with a changed spec."""
MAX_PROBLEM: Final = 512
"""Characters. The same status message also says how the run ended."""
HOST_SERVES: Final = timedelta(seconds=30)
"""Time after the end for which a host with a claim serves, so that an immediate `gala fetch` need not wait."""
PROBE_DELAY: Final = timedelta(seconds=30)
"""Time within which the results pod's readiness probe has noticed a new result."""
QUOTA_RECHECK: Final = timedelta(seconds=30)
"""Interval at which a run that has given up its pod checks whether another still waits."""
POD_COUNT_QUOTA: Final = "requested: count/pods"
"""Part of a refusal by the only kind of quota that also counts terminated pods."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ServingState:
    """Availability of the final model, and the actions that keep it available."""

    history: FailureHistory
    """Failures of the results pod, before and after the end."""
    problem: str = ""
    """Sentence for `status.message` that says why the result cannot be fetched; empty if it can, or will be soon."""
    create: tuple[Manifest, ...] = ()
    size: RequestedSize | None = None
    """Size of the pod in `create`."""
    delete: tuple[DeletePod, ...] = ()
    requeue_at: datetime | None = None
    reason: str = RESTORING
    """Reason of ModelAvailable."""
    detail: str = ""
    """Message of ModelAvailable, if it differs from `problem`."""
    location: str = ""
    """Name of the pod that serves the model, or is to."""
    claim: str = ""
    """Name of the claim that holds the model; empty without one."""
    port: int = names.PORT_HTTP
    """The HTTP port in the pod `location`."""
    remake_claim: str | None = None
    """The claim on which the model is being made again."""
    new_model: FinalModel | None = None
    """The model that has just been made again."""
    copy: CopyResult | None = None


def assess_serving(
    run: RunObject, observed: Observed, now: datetime, settings: OperatorSettings, losses: NodeLosses | None = None
) -> ServingState | None:
    """Decide how the final model is served; return None if there is no model, or the spec is invalid."""
    if (model := run.recorded.final_model) is None:
        return None
    if model.uri:
        detail = f"The model is stored at {model.uri}; it needs no pod, and outlives the run."
        return ServingState(history=FailureHistory(), reason=STORED, detail=detail)
    if model.archive is not None:
        detail = "The results were copied to status.finalModel.archive, so that a waiting run gets their pod's quota."
        delete = plan_deletions(pod for pod in context.select_run_pods(run, observed) if pod.rank is None)
        return ServingState(history=FailureHistory(), reason=model.archive.reason, detail=detail, delete=delete)
    try:
        document = volumes.resolve_volume(run, run.parse(), observed)
    except SpecError:
        return None
    server = _ServingAssessor(run, document, observed, now, settings, losses or NodeLosses())
    served = server.assess()
    return replace(served, location=served.location or server.results_name, claim=served.claim or server.claim)


def with_availability(status: RunStatus, served: ServingState | None, *, generation: int, now: datetime) -> RunStatus:
    """Return the status with the condition ModelAvailable and the model's location."""
    if served is None:
        return status
    table = conditions.Conditions(status, generation=generation, now=now)
    is_available = served.reason in (SERVED, STORED, *COPIED)
    table.set("ModelAvailable", is_available, served.reason, served.detail or served.problem)
    status |= RunStatus(conditions=table.to_list())
    if served.reason == STORED or status.final_model is None:
        return status
    model = (served.new_model or status.final_model) | FinalModel(
        location=f"pod/{served.location}" if served.location else None,
        port=None if served.port == names.PORT_HTTP else served.port,
        claim_name=served.claim or status.final_model.claim_name,
    )
    results = status.results | ResultsStatus(remake_claim=served.remake_claim)
    if results.host and results.host != served.location and results.host_release_time is None:
        results |= ResultsStatus(host_release_time=now)
    return status | RunStatus(final_model=model, results=results)


class _ServingAssessor:
    """The inputs of one `assess_serving` call, and its cases."""

    def __init__(
        self,
        run: RunObject,
        document: GalaRun,
        observed: Observed,
        now: datetime,
        settings: OperatorSettings,
        losses: NodeLosses,
    ) -> None:
        self._losses = losses
        self._run, self._document, self._observed, self._now, self._settings = run, document, observed, now, settings
        self._pods: Mapping[str, ObservedPod] = {pod.name: pod for pod in context.select_run_pods(run, observed)}
        self._model = run.recorded.final_model or FinalModel()
        self._tally = FailureHistory.from_status(run.recorded.results)
        self._end = times.not_after(run.recorded.completion_time, now)
        available = run.recorded.condition("ModelAvailable")
        self._served_since = times.not_after(available.last_transition_time, now) if available.is_true else self._end
        self.results_name = names.results_name(run.name)
        self._location = (self._model.location or "").removeprefix("pod/") or self.results_name
        self.claim = self._find_claim()

    def assess(self) -> ServingState:
        if self._document.spec.run_policy.clean_pod_policy == "All":
            return self._without_pods()
        remake = remaking.choose_source(self._run, self._document.spec, self._observed, self._losses, self._now)
        served = self._from_own_place() if remake.source is None else self._make_again(remake.source, remake.survivors)
        is_queued = any(pod.rank is None and pod.is_queue_managed for pod in self._pods.values())
        if (
            (self._observed.is_quota_wanted or is_queued)
            and remake.source is None
            and served.reason in (SERVED, RESTORING)
        ):
            served = self._free_quota(served)
        needed = {manifests.files_pod_name(self._run.name, rank) for rank in remake.survivors if served.remake_claim}
        needed.add(self.results_name)
        surplus = [pod for pod in self._pods.values() if pod.rank is None and pod.name not in needed]
        results = self._pods.get(self.results_name)
        is_movable = results is not None and (remake.source is not None or results.node is None)
        if results is not None and is_movable and results.claim not in (None, remake.source or self.claim):
            surplus.append(results)
        return replace(
            served,
            delete=(*served.delete, *plan_deletions(surplus)),
            requeue_at=min(filter(None, (served.requeue_at, remake.due)), default=None),
        )

    def _free_quota(self, served: ServingState) -> ServingState:
        """Copy the results, or else do without a pod if they are on a claim."""
        now, failure = self._now, self._run.recorded.results.copy_failure
        pod = self._pods.get(served.location or self.results_name) if served.reason == SERVED else None
        due = quota.next_copy_time(failure, now)
        if pod is not None and pod.ip is not None and due is not None and due <= now:
            copy = CopyResult(pod=pod, ip=pod.ip, port=served.port, sha256=self._model.sha256)
            return replace(served, copy=copy, create=(), requeue_at=now + failure_policy.STATUS_WRITE_DELAY)
        if self._observed.is_quota_wanted and self.claim and failure is not None and failure.reason != quota.UNREADABLE:
            detail = f"No pod serves the model while another run waits for quota; it is on the claim {self.claim}."
            delete = plan_deletions([self._pods.get(self.results_name)])
            return ServingState(history=served.history, detail=detail, delete=delete, requeue_at=now + QUOTA_RECHECK)
        later = [at for at in (served.requeue_at, due) if at is not None and at > now]
        return replace(served, requeue_at=min(later, default=served.requeue_at))

    def _make_again(self, source: str, survivors: Sequence[int]) -> ServingState:
        """Run the results pod on the claim `source`, and a files pod on that of every other survivor."""
        run, spec, pod = self._run, self._document.spec, self._pods.get(self.results_name)
        answer = self._observed.results
        if pod is not None and pod.claim == source and answer and (answer.pod_uid, answer.state) == (pod.uid, "ready"):
            detail = f"{pod.name} serves the model."
            return ServingState(
                history=self._tally, reason=SERVED, detail=detail, claim=source, new_model=read_final_model(answer),
                requeue_at=self._now + failure_policy.STATUS_WRITE_DELAY,
            )  # fmt: skip
        others = [first for first in survivors if names.learner_name(run.name, first) != source]
        if pod is None:
            served_ranks = {rank for first in others for rank in pods.ranks_in_pod(spec, first)}
            served = self._create(claim=source, lost_ranks=sorted(set(range(spec.learners)) - served_ranks))
        elif pod.has_exited:
            served = _assess_terminated_pod(pod, self._tally, self._now, self._settings)
        elif answer is not None and (answer.pod_uid, answer.state) == (pod.uid, "failed"):
            served = ServingState(history=self._tally, problem=f"The model cannot be made again: {answer.message}")
        else:
            served = _assess_unready_pod(pod, self._tally, self._now)
        if served.history.is_final(MAX_FAILURES - 1):
            return replace(
                served, reason=ON_VOLUME_ONLY, detail=f"{served.problem}. The model is on the claim {self.claim}."
            )
        plan, size = children.compute_plan(run, self._document, self._observed), choose_pod_size(run.recorded)
        files = tuple(
            manifests.build_files_pod(self._document, run, plan, first, settings=self._settings, size=size)
            for first in others
            if manifests.files_pod_name(run.name, first) not in self._pods
        )
        detail = f"The claim {self.claim} is bound to a lost node; the model is made again from the learners' claims."
        return replace(
            served,
            create=(*files, *served.create),
            size=size,
            remake_claim=source,
            detail=f"{detail} {served.problem}".strip(),
        )

    def _from_own_place(self) -> ServingState:
        if self._location == self.results_name:
            return self._from_results_pod()
        host = self._pods.get(self._location)
        results = self._pods.get(self.results_name)
        if host is not None and host.phase == "Running" and not host.deleting:
            if self._now < self._end + HOST_SERVES if self.claim else not is_ready(results):
                return self._from_host(host, results)
        elif not self.claim and (results is None or results.phase != "Running"):
            return replace(self._lost(self._location), delete=plan_deletions([results]))
        served = self._from_results_pod()
        return replace(served, requeue_at=self._now + failure_policy.STATUS_WRITE_DELAY)  # then the host is released

    def _find_claim(self) -> str:
        """Return the claim that holds the model. It is recorded once: the spec's volume may change after the end."""
        if self._run.recorded.condition("ModelAvailable").type:
            return self._model.claim_name or ""
        volume, pod = self._document.spec.checkpoint.volume, self._pods.get(self._location)
        if volume is None or (pod is not None and pod.temporary_output):
            return ""
        return volume.claim_name or self._location

    def _without_pods(self) -> ServingState:
        served = ServingState(history=self._tally, location=self._location)
        cause = "runPolicy.cleanPodPolicy is All"
        if self.claim:
            detail = f"No pod serves the model because {cause}; it is on the claim {self.claim}."
            return replace(served, reason=ON_VOLUME_ONLY, detail=detail)
        detail = f"The model is deleted with the run's pods: {cause}, and it is on no claim."
        return replace(served, reason=RESULT_GONE, detail=detail)

    def _from_host(self, host: ObservedPod, results: ObservedPod | None) -> ServingState:
        if (why := self._losses.problems.get(host.name)) is not None:
            return ServingState(history=self._tally, problem=_describe_obstacle(why), location=host.name)
        detail = f"{host.name} serves the model, and keeps its resources until {self.results_name} can take over."
        port = host.http_port(self._run.recorded.results.host_rank or host.rank or 0)
        if self.claim:
            copying = ServingState(history=self._tally, requeue_at=self._end + HOST_SERVES)
        elif results is None:
            source = f"{names.learner_host(self._run.name, self._run.namespace, host.rank or 0)}:{port}"
            others = [pod for pod in self._pods.values() if pod is not host and not pod.has_exited]
            copying = ServingState(history=self._tally) if others else self._create(copy_from=source)
        elif results.has_exited:
            copying = _assess_terminated_pod(results, self._tally, self._now, self._settings)
        else:
            copying = ServingState(history=self._tally)
        return replace(copying, reason=SERVED, problem="", detail=detail, location=host.name, port=port)

    def _from_results_pod(self) -> ServingState:
        pod = self._pods.get(self.results_name)
        if not self.claim and (pod is None or pod.deleting or pod.has_exited):
            return self._lost(self.results_name)
        if pod is None:
            host = self._pods.get(self._run.recorded.results.host or "")
            is_mounted = host is not None and not host.has_exited  # the claim may be ReadWriteOnce
            served = ServingState(history=self._tally) if is_mounted else self._create()
        elif self.claim and (cause := _explain_missing_model(pod, self.claim)):
            return ServingState(history=self._tally, reason=RESULT_GONE, problem=f"The result is gone: {cause}.")
        elif pod.has_exited:
            served = _assess_terminated_pod(pod, self._tally, self._now, self._settings)
        elif (why := self._losses.problems.get(pod.name)) is not None:
            served = ServingState(history=self._tally, problem=_describe_obstacle(why))
        elif pod.phase == "Running" and not pod.deleting and (pod.ready or self._is_probe_due(pod)):
            requeue_at = None if pod.ready else self._served_since + PROBE_DELAY
            detail = f"{pod.name} serves the model."
            return ServingState(history=self._tally, reason=SERVED, detail=detail, requeue_at=requeue_at)
        else:
            served = _assess_unready_pod(pod, self._tally, self._now)
        where = f" The model was saved on the claim {self.claim}." if self.claim else ""
        detail = f"{(served.problem or f'{self.results_name} is not ready yet').removesuffix('.')}.{where}"
        is_final = served.history.is_final(MAX_FAILURES - 1)
        return replace(served, reason=ON_VOLUME_ONLY if is_final else RESTORING, detail=detail)

    def _is_probe_due(self, pod: ObservedPod) -> bool:
        """Whether this is the pod that has just reported the result, which its readiness probe has yet to notice."""
        answer = self._observed.results
        return answer is not None and answer.pod_uid == pod.uid and self._now < self._served_since + PROBE_DELAY

    def _lost(self, name: str) -> ServingState:
        """Report that the model was lost with the pod `name`. The cause is kept from the first report."""
        before = self._run.recorded.condition("ModelAvailable")
        problem = before.message
        if before.reason != RESULT_GONE:
            problem = f"The result is gone with its pod: {self._explain_loss(name)}; it was on no claim."
        return ServingState(history=self._tally, reason=RESULT_GONE, problem=problem, location=name)

    def _explain_loss(self, name: str) -> str:
        pod = self._pods.get(name) or self._observed.disrupted_pods.get(name)
        if pod is not None and pod.disrupted:
            return f"the cluster ended {name} ({failure_policy.describe_disruption(pod)})"
        if pod is not None and not pod.deleting:
            return f"{name} has exited ({pod.termination_reason or pod.phase})"
        return f"{name} was deleted"

    def _create(self, *, copy_from: str | None = None, claim: str = "", lost_ranks: Sequence[int] = ()) -> ServingState:
        """Create the results pod, unless it is backing off or has failed too often."""
        run, history, now = self._run, self._tally, self._now
        if history.is_final(MAX_FAILURES - 1):
            return ServingState(history=history, problem=_describe_final_failure(self.results_name, history))
        retry_at = history.retry_at(self._settings, now)
        if retry_at is not None and retry_at > now:
            return ServingState(history=history, requeue_at=retry_at)
        if any(each.name == self.results_name for each in self._observed.pods):  # an earlier run's, being deleted
            return ServingState(history=history)
        chosen = choose_pod_size(run.recorded)
        manifest = manifests.build_results_pod(
            self._document,
            run,
            children.compute_plan(run, self._document, self._observed),
            created=self._losses.start_time(self.results_name, now),
            settings=self._settings,
            claim=claim or self.claim or None,
            lost_ranks=lost_ranks,
            copy_from=copy_from,
            size=chosen,
        )
        # A terminated learner pod is kept only for its log.
        is_counted = POD_COUNT_QUOTA in conditions.get_refusal(run.recorded)
        terminated = [pod for pod in self._pods.values() if pod.has_exited] if is_counted else []
        return ServingState(history=history, create=(manifest,), size=chosen, delete=plan_deletions(terminated[-1:]))


def compose_message(run: RunObject, served: ServingState | None) -> str:
    """Return `status.message`: the run's outcome, followed by any problem with its result."""
    accepted = run.recorded.condition("Accepted")
    note = accepted.message if accepted.reason == ALREADY_ENDED else ""
    remark = f"{note} {served.problem[:MAX_PROBLEM] if served else ''}".strip()
    if not remark:
        return read_end_message(run)
    return f"{read_end_message(run)[: MAX_MESSAGE - len(remark) - 1]} {remark}".strip()


def read_end_message(run: RunObject) -> str:
    """Return the message of the terminal condition."""
    succeeded = run.recorded.condition("Succeeded")
    return (succeeded if succeeded.is_true else run.recorded.condition("Failed")).message or run.recorded.message


def _explain_missing_model(pod: ObservedPod, claim: str) -> str:
    """Return why the claim of a results pod does not have the model; empty if it may."""
    if f'persistentvolumeclaim "{claim}" not found' in (pod.scheduling_problem or ""):
        return f"its claim {claim} does not exist"
    if pod.exit_code == EXIT_NO_MODEL and not pod.deleting:
        return f"the claim {claim} does not have it; if you restore that volume, delete the pod {pod.name}"
    return ""


def _describe_obstacle(why: pod_diagnosis.PodProblem) -> str:
    return f"The result cannot be fetched at present: {why.reason}: {why.message}"


def _assess_unready_pod(pod: ObservedPod, history: FailureHistory, now: datetime) -> ServingState:
    why = pod_diagnosis.diagnose_deletion(pod, now) or pod_diagnosis.diagnose_startup(pod, now)
    problem = "" if why is None else _describe_obstacle(why)
    return ServingState(history=history, problem=problem, requeue_at=pod_diagnosis.next_diagnosis_time([pod], now))


def _assess_terminated_pod(
    pod: ObservedPod, before: FailureHistory, now: datetime, settings: OperatorSettings
) -> ServingState:
    if not failure_policy.has_failed(pod):
        at = failure_policy.replaceable_at(pod)
        return ServingState(history=before, delete=plan_deletions([pod]) if at <= now else (), requeue_at=at)
    after = failure_policy.decide_restart(
        pod, before, limit=MAX_FAILURES - 1, now=now, settings=settings, has_trained=True
    )
    return ServingState(
        history=after.history,
        problem=_describe_final_failure(pod.name, after.history) if after.is_final else "",
        delete=plan_deletions([pod]) if after.delete else (),
        requeue_at=after.requeue_at,
    )


def _describe_final_failure(name: str, history: FailureHistory) -> str:
    why = pod_diagnosis.diagnose_failures(name, history, MAX_FAILURES - 1)
    return f"The result cannot be fetched: {why.message if why is not None else name}"
