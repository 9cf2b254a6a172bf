"""Cleanup after a run has ended: release the learners, apply `cleanPodPolicy`, delete the run after its TTL.

Cleanup begins only once the terminal state is in the status. Pods are created for an ended run only to serve its model
(see `results_serving`). If the model is in the run's storage, the results pod is released like a learner.

A deleted run that a finalizer keeps is handled here too.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from gala import names
from gala.crd.status_schema import IN_SECRETS, SERVED, LearnerStatus, ResultsStatus, RunStatus
from gala.errors import SpecError
from gala.spec import RunPolicy
from gala.support.safe_json import text
from gala_operator import times
from gala_operator.actions import Actions, DeletePod, KubernetesEvent, WorkerRequest, plan_deletions
from gala_operator.observed import Observed, ObservedPod, RunObject
from gala_operator.reconcile import storage
from gala_operator.reconcile.base import conditions, context, lost_nodes
from gala_operator.reconcile.children import children
from gala_operator.reconcile.ended import remaking, results_serving
from gala_operator.reconcile.ended.results_serving import ServingState
from gala_operator.reconcile.learners.learners import is_ready
from gala_operator.reconcile.status import status
from gala_operator.settings import OperatorSettings

EXIT_TIMEOUT: Final = timedelta(seconds=30)
"""Time that released learners have to exit by themselves, so that their pods remain as Completed."""
MIN_TTL: Final = timedelta(seconds=10)
"""Minimum time for which an ended run is kept, so that clients that poll for its end see it."""
ORPHAN: Final = "orphan"
"""The finalizer that `--cascade=orphan` sets: the pods must outlive the run."""


def decide_cleanup(run: RunObject, observed: Observed, now: datetime, settings: OperatorSettings) -> Actions:
    """Return the remaining actions for a run that has ended."""
    before = run.recorded
    end = times.not_after(before.completion_time, now)
    policy = _read_run_policy(run)
    own = context.select_run_pods(run, observed)
    is_stored = bool(before.final_model and before.final_model.uri)
    workers = own if is_stored else context.select_learner_pods(run, observed)
    running = [pod for pod in workers if pod.phase not in ("Succeeded", "Failed")]
    losses = lost_nodes.assess_losses(run, observed, now, holds_only_copy=lambda pod, _: _holds_only_model(run, pod))
    requeue = list(losses.due)
    delete_run = False
    if policy.ttl_seconds_after_finished is not None:
        since = max(end, run.created or end) if before.original_uid else end  # or a restore would be undone at once
        expires = since + max(MIN_TTL, timedelta(seconds=policy.ttl_seconds_after_finished))
        delete_run = expires <= now
        requeue.append(expires)
    served = None if delete_run else results_serving.assess_serving(run, observed, now, settings, losses)
    if served is not None and served.requeue_at is not None:
        requeue.append(served.requeue_at)
    # The learner that made the model is released only when it no longer serves it.
    is_host_needed = before.final_model is not None and not is_stored and policy.clean_pod_policy != "All"
    exit_time = EXIT_TIMEOUT if before.finishing_time is not None else timedelta()
    kept: list[ObservedPod] = []
    exiting: list[ObservedPod] = []
    for pod in running:
        released = before.results.host_release_time if pod.name == before.results.host and is_host_needed else end
        if released is None:
            kept.append(pod)
        elif now < released + exit_time:
            exiting.append(pod)
            requeue.append(released + exit_time)
    lingering = [pod for pod in workers if pod.lingering]
    overdue = [pod for pod in running if pod not in kept]
    superfluous = () if exiting else _apply_clean_pod_policy(policy, own, overdue, lingering)
    after = _build_ended_status(run, observed, served, now)
    return Actions(
        requests=_plan_releases(run, exiting, kept if now < end + exit_time else ()),
        create=() if served is None else served.create,
        delete=losses.add_deletions(superfluous if served is None else (*superfluous, *served.delete)),
        copy_result=None if served is None else served.copy,
        delete_run=delete_run,
        status=(after | RunStatus(completion_time=end, lost_pods=losses.to_status())).to_json(),
        events=(_expiry_event(run, observed),) if delete_run else _derive_serving_events(run, served),
        requeue_at=min((at for at in requeue if at > now), default=None),
        poll=served is not None and served.remake_claim is not None,
    )


def _holds_only_model(run: RunObject, pod: ObservedPod) -> bool:
    """Return whether a pod serves a model that is on no claim and not stored. Once it is deleted, the model is gone."""
    model = run.recorded.final_model
    return model is not None and model.location == f"pod/{pod.name}" and not model.claim_name and not pod.deleting


def _plan_releases(
    run: RunObject, exiting: Sequence[ObservedPod], kept: Sequence[ObservedPod]
) -> tuple[WorkerRequest, ...]:
    """Return the releases of the workers in `exiting`, and of all but the host in `kept`."""
    by_name = {pod.name: pod for pod in (*exiting, *kept) if not pod.deleting}
    host_rank = run.recorded.results.host_rank if kept else None
    shared = {rank: entry.pod for rank, entry in run.recorded.learners_by_rank().items() if entry.pod}
    workers = [(name, rank) for rank, name in shared.items() if rank != host_rank]
    workers += [(pod.name, pod.rank or 0) for pod in exiting if pod.name not in shared.values()]
    return tuple(
        WorkerRequest(ip=pod.ip, port=pod.http_port(rank), path="/release")
        for name, rank in workers
        if (pod := by_name.get(name)) is not None and pod.ip is not None
    )


def _expiry_event(run: RunObject, observed: Observed) -> KubernetesEvent:
    """Return the Event for a deletion by TTL. It outlives the run, so it is the only record of where the model is."""
    message = "The run was deleted because runPolicy.ttlSecondsAfterFinished expired"
    if folder := storage.locate_run(run):
        return KubernetesEvent(type="Normal", reason="Expired", message=f"{message}; its files remain in {folder}.")
    if claim := text(run.document, "spec", "checkpoint", "volume", "claimName"):
        return KubernetesEvent(
            type="Normal", reason="Expired", message=f"{message}; its files are on the claim {claim}."
        )
    if released := ", ".join(sorted(children.select_released_claims(run, observed))[:8]):
        return KubernetesEvent(
            type="Normal", reason="Expired", message=f"{message}; only released claims remain: {released}."
        )
    return KubernetesEvent(
        type="Normal", reason="Expired", message=f"{message}; its model and checkpoints are deleted too."
    )


def decide_deleted(run: RunObject, observed: Observed, now: datetime) -> Actions:
    """Stop the pods of a deleted run that a finalizer keeps; its volumes are left to the garbage collector.

    The collector acts only after the last finalizer is gone, which a backup tool or a queue may delay for hours.
    """
    if ORPHAN in run.finalizers:
        return Actions(status=run.status)
    message = f"The run was deleted, and its pods stop; it is kept by the finalizer {', '.join(run.finalizers)}."
    if folder := storage.locate_run(run):
        message = f"{message} Its files remain in {folder}."
    after = _build_ended_status(run, observed, None, now)
    table = conditions.Conditions(after, generation=run.generation, now=now)
    table.set("Progressing", False, "Deleted", message)
    after |= status.restate(run, after.state if after.has_ended else "Suspended", message)
    after |= RunStatus(conditions=table.to_list())
    losses = lost_nodes.assess_losses(run, observed, now)
    return Actions(
        delete=losses.add_deletions(plan_deletions(context.select_run_pods(run, observed))),
        status=after.to_json(),
        requeue_at=min((at for at in losses.due if at > now), default=None),
    )


def _apply_clean_pod_policy(
    policy: RunPolicy,
    own: Sequence[ObservedPod],
    running: Sequence[ObservedPod],
    lingering: Sequence[ObservedPod],
) -> tuple[DeletePod, ...]:
    """Return the pod deletions that `cleanPodPolicy` asks for.

    A results pod that serves `gala fetch` is deleted only with All. Other workers that are still running or pending are
    stopped under every policy.
    """
    if policy.clean_pod_policy == "All":
        chosen = own
    elif policy.clean_pod_policy == "Running":
        chosen = (*running, *lingering)
    else:
        chosen = running
    return plan_deletions(chosen)


def _read_run_policy(run: RunObject) -> RunPolicy:
    try:
        return run.parse().spec.run_policy
    except SpecError:
        return RunPolicy()


def _derive_serving_events(run: RunObject, served: ServingState | None) -> tuple[KubernetesEvent, ...]:
    """Return an Event if the result has become unavailable, has moved, or is about to be served again."""
    if served is None:
        return ()
    if served.problem and run.recorded.message != results_serving.compose_message(run, served):
        return (KubernetesEvent(type="Warning", reason=results_serving.GONE, message=served.problem),)
    if served.reason == IN_SECRETS != run.recorded.condition("ModelAvailable").reason:
        return (KubernetesEvent(type="Normal", reason=IN_SECRETS, message=served.detail),)
    if served.new_model is not None:
        message = (
            f"The final model was made again on the claim {served.claim}; status.finalModel describes the new one."
        )
        return (KubernetesEvent(type="Warning", reason=remaking.MADE_AGAIN, message=message),)
    if served.create and served.reason != SERVED and served.remake_claim is None:
        message = f"{names.results_name(run.name)} is created to serve the result from its volume."
        return (
            KubernetesEvent(
                type="Normal", reason=results_serving.SERVED_AGAIN, message=message, announces_creation=True
            ),
        )
    return ()


def _build_ended_status(run: RunObject, observed: Observed, served: ServingState | None, now: datetime) -> RunStatus:
    """Return the final status, updated with the pods' present state.

    Refusals and name conflicts are cleared; the controller adds them again while they last. Any problem that the
    learners had at the end is kept.
    """
    pods = {pod.name: pod for pod in context.select_learner_pods(run, observed)}
    before, learners = run.recorded, []
    for rank, entry in sorted(before.learners_by_rank().items()):
        pod = pods.get(entry.pod or names.learner_name(run.name, rank))
        state = entry.state
        if state not in ("finished", "failed"):
            state = "pending" if pod is None or pod.phase in ("Succeeded", "Failed") else "stopping"
        # A host keeps its shared pod ready after the others in it have exited.
        is_up = not entry.pod or (entry.ready and before.results.host_rank in (None, rank))
        rate = None if entry.steps_per_second is None else 0.0
        learners.append(entry | LearnerStatus(ready=is_ready(pod) and is_up, state=state, steps_per_second=rate))
    ready = sum(entry.ready for entry in learners)
    table, pods_ready = conditions.Conditions(before, generation=run.generation, now=now), before.condition("PodsReady")
    if (pods_ready.is_true and ready < len(learners)) or pods_ready.reason in (
        conditions.REFUSED,
        conditions.NAME_TAKEN,
    ):
        table.set("PodsReady", False, "Ended", "The run has ended.")
    results = before.results | ResultsStatus(requested_size=served.size if served and served.create else None)
    if served is not None and served.history.failures:
        results |= ResultsStatus(**served.history.to_status())
    after = before | status.restate(run, before.state, results_serving.compose_message(run, served))
    rate = None if before.steps_per_second is None else 0.0
    after |= status.build_readiness(ready, len(learners))
    after |= RunStatus(conditions=table.to_list(), steps_per_second=rate, results=results)
    if learners:
        after |= RunStatus(learner_statuses=learners)
    return results_serving.with_availability(after, served, generation=run.generation, now=now)
