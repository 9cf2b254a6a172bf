"""The controller: it passes a run's cached state to `decide` and performs the resulting actions.

The work queue calls `reconcile`, which performs the actions, and then writes the status and posts the Events. In the
steady state nothing is written, because `decide` returns only differences and the status is patched only if it has
changed.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final

from gala import names
from gala.crd.status_schema import SERVED, CopyFailure, ResultArchive, RunStatus
from gala.formats import access
from gala_operator import adoption, credentials, result_copy
from gala_operator.actions import (
    Actions,
    AnnotatePod,
    CopyResult,
    DeleteClaim,
    DeletePod,
    KubernetesEvent,
    Manifest,
    WorkerRequest,
)
from gala_operator.kinds import CLAIM, POD, RUN
from gala_operator.kube.cache import Cache
from gala_operator.kube.client import ApiError, KubeClient
from gala_operator.kube.event_recorder import EventRecorder
from gala_operator.kube.parse import Key, get_run_key
from gala_operator.kube.patches import compute_merge_patch, without_nulls
from gala_operator.kube.pod_events import PodEvents
from gala_operator.kube.workloads import Workloads
from gala_operator.logs import run_context
from gala_operator.manifests import defaults
from gala_operator.manifests.autopilot import move_off_gpu_nodes
from gala_operator.manifests.kueue import put_in_queue
from gala_operator.manifests.protection import uses_https
from gala_operator.metrics import Metrics
from gala_operator.observed import Observed, ObservedPod, RunObject
from gala_operator.poller import Poller
from gala_operator.reconcile.base import conditions
from gala_operator.reconcile.base.conditions import NAME_TAKEN, REFUSED
from gala_operator.reconcile.children import children
from gala_operator.reconcile.ended import quota
from gala_operator.reconcile.learners import queueing
from gala_operator.reconcile.status.status import with_problem
from gala_operator.settings import OperatorSettings

log = logging.getLogger(__name__)

Decide = Callable[[RunObject, Observed, datetime, OperatorSettings], Actions]
MIN_REQUEUE_SECONDS: Final = 0.05
"""Minimum delay for a requeue time that is now or in the past."""
CONFLICT_REQUEUE_SECONDS: Final = 2.0
"""Requeue delay after a write conflict, unless the run's watch event arrives first."""
TOKEN_RETRY: Final = timedelta(seconds=1)
"""Requeue delay after a pod has rejected a token, because its kubelet has not mounted the digest yet."""
TRANSIENT_STATUSES: Final = frozenset({0, 409, 429})
"""HTTP statuses that say nothing about the request itself: no response, a conflict, overload."""
OPTIONAL_KINDS: Final = frozenset({CLAIM, "PodDisruptionBudget"})
"""Children whose refusal does not block the run, except for the pod that mounts a refused claim."""


class NameTakenError(ApiError):
    """An unrelated object has the name of one of the run's children."""

    @property
    def is_refusal(self) -> bool:
        """Always true: the error lasts until that object is removed."""
        return True


class RunController:
    """Performs the actions of `decide`. The work queue ensures that a run is reconciled by one task at a time."""

    def __init__(
        self,
        *,
        cache: Cache,
        cluster: KubeClient,
        workers: Poller,
        events: EventRecorder,
        decide: Decide,
        settings: OperatorSettings,
        metrics: Metrics,
        clock: Callable[[], datetime],
        wake: Callable[[Key], None] = lambda key: None,
    ) -> None:
        """`wake` is called with a run that must be reconciled because another has changed."""
        self._wake = wake
        self._cache = cache
        self._cluster = cluster
        self._workers = workers
        self._events = events
        self._decide = decide
        self._settings = settings
        self._metrics = metrics
        self._clock = clock
        self._written: dict[Key, tuple[str, Mapping[str, Any]]] = {}
        """The last status written for each run, with the resulting resourceVersion. It prevents fields that the server
        prunes from being sent repeatedly.
        """
        self._failed: set[Key] = set()
        """Runs whose last reconcile failed with an error that is neither a refusal nor transient."""
        self._copy_lock = asyncio.Lock()
        """One copy at a time bounds the memory. The other runs try again at their `requeue_at`."""
        self._pod_events = PodEvents(cluster)
        self._workloads = Workloads(cluster, timedelta(seconds=settings.poll_seconds))
        self._tokens = credentials.OperatorTokens()
        self._supplied: dict[Key, frozenset[str]] = {}
        """The uids of each run's starting pods for which its Secret is known to exist."""

    async def reconcile(self, key: Key) -> float | None:
        """Reconcile one run. Return the seconds until its next reconcile, or None if only a change calls for one.

        Raises:
            ApiError: a request failed. Later actions were skipped, unless the refused object was optional. A refusal is
                reported in the status at once; another failure, such as a 500 from an unreachable admission webhook,
                when it occurs twice in a row.
        """
        began = time.perf_counter()
        try:
            with run_context(*key):
                seconds = await self._execute(key)
        except BaseException:
            self._metrics.reconciles.labels("error").inc()
            raise
        self._metrics.reconcile_seconds.observe(time.perf_counter() - began)
        self._metrics.reconciles.labels("success").inc()
        return seconds

    async def _execute(self, key: Key) -> float | None:
        await self._remove_queue_finalizers(key)
        run = self._cache.run(key)
        if run is None:
            # The garbage collector deletes the children, even while no operator is running.
            self._workers.watch(key, False)
            self._written.pop(key, None)
            self._failed.discard(key)
            self._supplied.pop(key, None)
            self._pod_events.forget(key)
            self._workloads.forget(key)
            return None
        run, now, version = defaults.with_metadata(run, self._settings), self._clock(), self._cache.version(key)
        observed = self._workloads.add_to(key, self._pod_events.add_warnings(key, self._cache.observed(key)))
        if run.recorded.has_ended and quota.is_wanted(run, observed.pods, self._list_neighbours(run)):
            observed = replace(observed, is_quota_wanted=True)
        actions = queueing.with_held_workloads(run, observed.pods, self._decide(run, observed, now, self._settings))
        await self._release_workloads(run, actions)
        refusal, decided = None, quota.with_holders(actions.status, self._list_neighbours(run))
        try:
            if await self._apply_actions(key, run, actions):
                actions = replace(actions, requeue_at=min(now + TOKEN_RETRY, actions.requeue_at or now + TOKEN_RETRY))
            if (source := actions.copy_result) is not None and not self._copy_lock.locked():
                async with self._copy_lock:
                    decided = quota.with_copy(decided, await self._copy_result(run, source))
            self._failed.discard(key)
        except ApiError as error:
            if not self._is_persistent(key, error):
                raise
            # A refusal may last as long as a quota is full, so keep updating the status and report it there.
            refusal = error
            reason = NAME_TAKEN if isinstance(error, NameTakenError) else REFUSED
            message = conditions.choose_refusal_message(run.recorded, defaults.add_remedy(error.message))
            decided = with_problem(actions.status, reason, message, generation=run.generation, now=now)
            decided = quota.with_holders(decided, self._list_neighbours(run))
            if decided["message"] != run.recorded.message:
                self._events.post(run, KubernetesEvent(type="Warning", reason=reason, message=message))
        self._workers.watch(key, actions.poll)
        return await self._report(key, run, version, actions, decided, refusal)

    def _list_neighbours(self, run: RunObject) -> Iterator[RunObject]:
        """Yield the other runs of the namespace."""
        for (namespace, name), other in self._cache.runs():
            if namespace == run.namespace and name != run.name:
                yield other

    async def _copy_result(self, run: RunObject, source: CopyResult) -> ResultArchive | CopyFailure:
        log.info("copying the results from %s into Secrets", source.pod.name)
        token = "" if source.pod.operator_digest is None else self._tokens.for_pod(source.pod.uid)
        if token:
            await self._announce_token(run, source.pod, token)
        used = sum(quota.count_parts(other.recorded) for _, other in self._cache.runs())
        return await result_copy.copy_result(self._cluster, run, source, token, self._clock(), used_parts=used)

    def _is_persistent(self, key: Key, error: ApiError) -> bool:
        """Return whether to report the error in the status: a refusal, or the second failure in a row."""
        if error.is_refusal:
            return True
        if error.status in TRANSIENT_STATUSES:
            return False
        is_second = key in self._failed
        self._failed.add(key)
        return is_second

    async def _report(
        self,
        key: Key,
        run: RunObject,
        version: str,
        actions: Actions,
        decided: Mapping[str, Any],
        refusal: ApiError | None,
    ) -> float | None:
        if actions.delete_run:
            log.info("deleting the run: its TTL has expired")
            await self._cluster.delete_run(run.namespace, run.name, version)
            if actions.events and await self._cluster.get(RUN, run.namespace, run.name) is None:
                for event in actions.events:
                    self._events.post(run, event)
            return CONFLICT_REQUEUE_SECONDS  # the run still exists if its TTL was raised meanwhile
        is_written = await self._write_status(key, run, version, decided)
        read_events = partial(self._pod_events.refresh, children=self._cache.observed(key).children)
        for refresh in (read_events, self._workloads.refresh):
            if (due := await refresh(key, self._cache.pods(key), self._clock())) is not None:
                actions = replace(actions, requeue_at=min(due, actions.requeue_at or due))
        if is_written:
            for event in actions.events:
                if event.announces_creation and refusal is not None:
                    continue
                log.info("%s: %s", event.reason, event.message)
                self._events.post(run, event)
        if refusal is not None and not actions.retries_refusal:
            raise refusal
        if not is_written:
            return CONFLICT_REQUEUE_SECONDS
        if actions.requeue_at is None:
            return None
        return max((actions.requeue_at - self._clock()).total_seconds(), MIN_REQUEUE_SECONDS)

    async def _apply_actions(self, key: Key, run: RunObject, actions: Actions) -> bool:
        """Perform the actions. Return whether a pod has rejected a token."""
        if actions.adopt:
            await adoption.adopt(self._cluster, self._cache, run, actions.adopt)
        if actions.mark_released:
            try:
                await adoption.mark_released(self._cluster, self._cache, run, actions.mark_released)
            except ApiError as error:  # it must not hold up the run, and the next reconcile tries again
                log.warning("cannot mark a claim as released: %s", error.message)
        if actions.final_status is not None:
            await self._record_final_status(key, run, actions.final_status)
        if actions.create_secret:
            await self._create_secret(run)
        refusals: list[ApiError] = []
        refused_claims: set[str] = set()
        for manifest in actions.apply:
            kind, name = manifest["kind"], manifest["metadata"]["name"]
            try:
                await self._apply(key, run, manifest)
            except ApiError as error:
                if kind not in OPTIONAL_KINDS or not error.is_refusal:
                    raise
                refusals.insert(0 if kind == CLAIM else len(refusals), error)  # report a claim first
                if kind == CLAIM:
                    refused_claims.add(name)
        for manifest in actions.pod_groups:
            await self._cluster.apply_pod_group(manifest)
        try:
            await _gather_all(*(self._delete_claim(run, deletion) for deletion in actions.delete_claims))
        except ApiError as error:
            if not error.is_refusal:
                raise
            refusals.insert(0, error)
            refused_claims |= {deletion.name for deletion in actions.delete_claims}
        # A claim has the name of its pod.
        delete = [deletion for deletion in actions.delete if deletion.force or deletion.name not in refused_claims]
        create = [manifest for manifest in actions.create if manifest["metadata"]["name"] not in refused_claims]
        # A refusal for one learner must not prevent the others from being replaced.
        await _gather_all(
            *(self._delete(run, deletion) for deletion in delete),
            *(self._create(key, run, manifest) for manifest in create),
            *(self._annotate(run, note) for note in actions.annotate),
        )
        is_rejected = await self._send_requests(key, run, actions.requests)
        await self._restore_secret(key, run)
        if refusals:
            raise refusals[0]
        return is_rejected

    async def _record_final_status(self, key: Key, run: RunObject, record: str) -> None:
        if (plan := children.find_plan_child(run, self._cache.observed(key))) is None:
            return
        metadata = {"uid": plan.uid, "annotations": {names.ANNOTATION_FINAL_STATUS: record}}
        try:
            if patched := await self._cluster.patch_metadata(plan.kind, run.namespace, plan.name, metadata):
                self._cache.put(plan.kind, patched)
        except ApiError as error:  # it must not hold up the cleanup, and the next reconcile tries again
            log.warning("cannot record the final status on ConfigMap %s: %s", plan.name, error.message)

    async def _remove_queue_finalizers(self, key: Key) -> None:
        """Let deleted pods leave their pod group of Kueue. This is not in `Actions`, since the run may be gone."""
        pods = self._workloads.add_to(key, Observed(pods=self._cache.pods(key))).pods
        run = self._cache.run(key)
        held = {each.name for each in queueing.read_held(run.recorded)} if run is not None else set()
        for pod in queueing.select_released_pods(run, pods):
            if run is not None and pod.queue_group in held and pod.run_uid == run.identity:
                await self._own_workload(run, pod.queue_group, is_owner=True)
            log.info("removing Kueue's finalizer from pod %s", pod.name)
            left = await self._cluster.remove_pod_finalizer(key[0], pod.name, pod.uid, names.KUEUE_FINALIZER)
            if left is not None:
                self._cache.put(POD, left)

    async def _release_workloads(self, run: RunObject, actions: Actions) -> None:
        """Stop owning the Workloads that the next status no longer lists."""
        if before := queueing.read_held(run.recorded):
            kept = {each.name for each in queueing.read_held(RunStatus.read(actions.status))}
            await _gather_all(
                *(self._own_workload(run, each.name, is_owner=False) for each in before if each.name not in kept)
            )

    async def _own_workload(self, run: RunObject, name: str, *, is_owner: bool) -> None:
        owner = {"apiVersion": names.API_VERSION, "kind": names.KIND, "name": run.name, "uid": run.uid}
        try:
            await self._cluster.set_workload_owner(run.namespace, name, owner, is_owner=is_owner)
        except ApiError as error:
            if not error.is_refusal:
                raise
            log.warning("cannot change the owners of the Workload %s: %s", name, error.message)

    async def _create_secret(self, run: RunObject) -> None:
        if await self._cluster.create(credentials.build_secret(run)) is not None:
            log.info("created Secret %s", names.secret_name(run.name, run.identity))

    async def _restore_secret(self, key: Key, run: RunObject) -> None:
        """Create the run's Secret again when a node begins to prepare a pod that mounts it.

        Somebody may have deleted it, and a creation is the operator's only way to find out.
        """
        name = names.secret_name(run.name, run.identity)
        starting = frozenset(
            pod.uid for pod in self._cache.pods(key) if pod.is_preparing and name in pod.secrets and not run.deleting
        )
        if starting - self._supplied.get(key, frozenset()):
            try:
                await self._create_secret(run)
            except ApiError as error:  # no problem of the run: a full quota also refuses a Secret that exists
                log.info("cannot check that Secret %s exists: %s", name, error)
                return
        self._supplied[key] = starting

    async def _send_requests(self, key: Key, run: RunObject, requests: Sequence[WorkerRequest]) -> bool:
        """POST the requests to workers and supervisors. Return whether one has rejected its token."""
        addressed = {request.ip for request in requests}
        guarded = [
            pod
            for pod in self._cache.pods(key)
            if pod.ip in addressed
            and pod.operator_digest is not None
            and pod.run_uid == run.identity
            and not pod.has_exited
        ]
        tokens = {pod.ip: self._tokens.for_pod(pod.uid) for pod in guarded}
        await _gather_all(*(self._announce_token(run, pod, tokens[pod.ip]) for pod in guarded))
        sent = (self._workers.send(each, tokens.get(each.ip, ""), uses_https=uses_https(run)) for each in requests)
        return any(await asyncio.gather(*sent))

    async def _announce_token(self, run: RunObject, pod: ObservedPod, token: str) -> None:
        """Make a pod accept this process's token. Done on demand, so that the operator's restart writes nothing."""
        if pod.operator_digest != (digest := access.digest(token)):
            annotations = {names.ANNOTATION_OPERATOR_DIGEST: digest}
            await self._annotate(run, AnnotatePod(name=pod.name, uid=pod.uid, annotations=annotations))

    async def _apply(self, key: Key, run: RunObject, manifest: Manifest) -> None:
        kind, name = manifest["kind"], manifest["metadata"]["name"]
        if self._cache.has_child(key, kind, name):
            log.info("applying %s %s", kind, name)
            await self._cluster.remove_outdated_metadata(manifest)
            self._cache.put(kind, await self._cluster.apply(manifest))
        else:
            # An unlabelled object is not in the cache, and an apply would take it over.
            await self._create(key, run, manifest)

    async def _delete(self, run: RunObject, deletion: DeletePod) -> None:
        log.info("deleting pod %s%s", deletion.name, " by force: its node is lost" * deletion.force)
        left = await self._cluster.delete_pod(run.namespace, deletion.name, deletion.uid, force=deletion.force)
        self._note_deletion(POD, run, deletion, left)

    async def _delete_claim(self, run: RunObject, deletion: DeleteClaim) -> None:
        log.info("deleting claim %s: its node is lost, or it is empty and outdated", deletion.name)
        left = await self._cluster.delete_claim(run.namespace, deletion.name, deletion.uid)
        self._note_deletion(CLAIM, run, deletion, left)

    def _note_deletion(
        self, kind: str, run: RunObject, deletion: DeletePod | DeleteClaim, left: Mapping[str, Any] | None
    ) -> None:
        if left is None:
            self._cache.remove_uid(kind, (run.namespace, deletion.name), deletion.uid)
        else:
            self._cache.put(kind, left)

    async def _create(self, key: Key, run: RunObject, manifest: Manifest) -> None:
        kind, name = manifest["kind"], manifest["metadata"]["name"]
        log.info("creating %s %s", kind, name)
        try:
            made = await self._cluster.create(manifest)
        except ApiError as error:
            second = move_off_gpu_nodes(manifest, error.message) or put_in_queue(manifest, run, error.message)
            if not error.is_refusal or second is None:
                raise
            log.info("creating %s %s again in its second form: %s", kind, name, error.message)
            made = await self._cluster.create(second)
        if made is None:
            made = await self._cluster.get(kind, run.namespace, name)
            if made is not None and get_run_key(kind, made) != key:
                raise _name_taken_error(kind, name, run)
        if made is not None:
            self._cache.put(kind, made)

    async def _annotate(self, run: RunObject, note: AnnotatePod) -> None:
        try:
            pod = await self._cluster.annotate_pod(run.namespace, note.name, note.uid, note.annotations)
        except ApiError as error:
            if not (note.is_optional and error.is_refusal):
                raise
            log.warning("cannot annotate pod %s: %s", note.name, error.message)
            return
        if pod is not None:
            self._cache.put(POD, pod)

    async def _write_status(self, key: Key, run: RunObject, version: str, status: Mapping[str, Any]) -> bool:
        """Write the status for this version of the run; return False if the run has changed meanwhile."""
        status = without_nulls(status)
        if self._written.get(key) == (version, status):
            return True
        patch = compute_merge_patch(run.status, status)
        if not patch:
            return True
        answer = await self._cluster.patch_status(run.namespace, run.name, version, patch)
        if answer is None:  # changed or deleted meanwhile
            return False
        self._cache.put(RUN, answer)
        if not quota.is_blocked(run.recorded) and quota.is_blocked(RunStatus.read(status)):
            for other in self._list_neighbours(run):
                if other.recorded.condition("ModelAvailable").reason == SERVED:
                    self._wake((other.namespace, other.name))
        self._written[key] = (str(answer.get("metadata", {}).get("resourceVersion", "")), status)
        return True


async def _gather_all(*parts: Awaitable[None]) -> None:
    """Await all parts concurrently, and raise the first failure once all have finished."""
    for result in await asyncio.gather(*parts, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


def _name_taken_error(kind: str, name: str, run: RunObject) -> NameTakenError:
    return NameTakenError(
        409,
        "NameTaken",
        f"there is a {kind} {name} in namespace {run.namespace} that does not belong to this run; "
        + children.advise_on_taken_name(kind),
    )
