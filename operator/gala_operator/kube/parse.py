"""Parsing of raw Kubernetes objects into the records of `observed`.

No function here raises on malformed input. An object that does not belong to a run gives None.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final, cast, get_args

from gala import names
from gala.formats import pod_status
from gala.placement.labels import select_shared_labels
from gala.support.safe_json import iso_time, items, json_object, mapping, text
from gala_operator.kinds import CLAIM
from gala_operator.manifests import kueue
from gala_operator.manifests.eviction import DO_NOT_EVICT
from gala_operator.manifests.overlay import OUTPUT_VOLUME
from gala_operator.manifests.pod_groups import COSCHEDULING, VOLCANO
from gala_operator.observed import (
    NODE_ENDINGS,
    AwaitedContainer,
    ChildKind,
    ObservedChild,
    ObservedPod,
    PodPhase,
    RunObject,
    Sidecar,
)

Raw = Mapping[str, Any]
Key = tuple[str, str]
"""(namespace, name) of a run: the unit of work."""

EPOCH: Final = datetime.fromtimestamp(0, UTC)
MAX_MESSAGE: Final = 2000
"""Characters kept of a message from a container, the kubelet or the scheduler."""
MAX_LINE: Final = 160
"""The same for the last line of a sidecar's log."""
DISRUPTIONS: Final = NODE_ENDINGS | {
    "Preempting",
    "Preempted",
    "PreemptionByScheduler",
    "PreemptionByKubeScheduler",
    "WorkloadEvictedDueToPreempted",
    "EvictionByEvictionAPI",
    "TerminationByKubelet",
    "NodeAffinity",
    "OutOfcpu",
    "OutOfmemory",
    "OutOfpods",
    "OutOfnvidia.com/gpu",
    "UnexpectedAdmissionError",
}
"""Values of `status.reason` for a pod that the cluster ended."""
EVICTED: Final = "Evicted"
STORAGE_LIMIT_EVICTION: Final = re.compile(r"exceeds the (total )?limit|exceeded its local ephemeral storage limit")
"""Matches the kubelet's message for a pod that exceeded its storage limit, as opposed to node pressure."""
UNKNOWN_CONTAINER_REASONS: Final = frozenset({"Unknown", "ContainerStatusUnknown"})
"""Reasons of a container that was running when its node went down, from the runtime and from the kubelet."""
DISRUPTION_TARGET: Final = "DisruptionTarget"
"""Condition of a pod that the cluster is about to end."""
TERMINATION_TARGET: Final = "TerminationTarget"
"""Kueue's equivalent, set before it deletes a pod that it pre-empts."""
DEADLINE_EXCEEDED: Final = "DeadlineExceeded"
"""`status.reason` of a pod that exceeded its activeDeadlineSeconds, possibly before any container started."""
READINESS_GATES: Final = "ReadinessGatesNotReady"
"""The kubelet's reason for a pod that is not ready although its containers are."""
SELECTED_NODE: Final = "volume.kubernetes.io/selected-node"
"""The scheduler's annotation on a claim whose volume is to be provisioned."""
IMAGE_PROBLEMS: Final = frozenset(
    {
        "ErrImagePull",
        "ImagePullBackOff",
        "ErrImageNeverPull",
        "InvalidImageName",
        "CreateContainerConfigError",
        "CreateContainerError",
    }
)


def get_run_key(kind: str, raw: Raw) -> Key | None:
    """Return the key of the run that an object belongs to, or None."""
    meta = mapping(raw, "metadata")
    name = meta.get("name") if kind == names.KIND else mapping(meta, "labels").get(names.LABEL_RUN)
    namespace = meta.get("namespace")
    if not isinstance(name, str) or not isinstance(namespace, str) or not name or not namespace:
        return None
    return sys.intern(namespace), sys.intern(name)


def parse_run(raw: Raw) -> RunObject | None:
    """Parse a GalaRun without validating its spec."""
    meta = mapping(raw, "metadata")
    name, namespace, uid = meta.get("name"), meta.get("namespace"), meta.get("uid")
    if not (isinstance(name, str) and isinstance(namespace, str) and isinstance(uid, str)):
        return None
    document: dict[str, Any] = {
        "apiVersion": raw.get("apiVersion", names.API_VERSION),
        "kind": raw.get("kind", names.KIND),
        "metadata": {"name": name, "namespace": namespace},
    }
    for section in ("labels", "annotations"):  # keep only the keys that validation checks
        keys = [key for key in mapping(meta, section) if str(key).startswith(names.KUEUE_POD_GROUP_PREFIXES)]
        if keys:
            document["metadata"][section] = {key: text(meta, section, key) for key in keys}
    if "spec" in raw:
        document["spec"] = raw["spec"]
    return RunObject(
        namespace=namespace,
        name=name,
        uid=uid,
        generation=_parse_integer(meta.get("generation")),
        deleting=bool(meta.get("deletionTimestamp")),
        document=document,
        status=mapping(raw, "status"),
        created=iso_time(meta, "creationTimestamp"),
        finalizers=_finalizers(meta),
        labels={key: value for key in names.INHERITED_LABELS if (value := text(meta, "labels", key))},
        own_labels=mapping(meta, "labels"),
        shared_labels=select_shared_labels(mapping(meta, "labels")),
    )


def parse_pod(raw: Raw) -> ObservedPod | None:
    """Parse a learner or results pod; return None for any other pod."""
    meta, spec, status = mapping(raw, "metadata"), mapping(raw, "spec"), mapping(raw, "status")
    labels, annotations = mapping(meta, "labels"), mapping(meta, "annotations")
    name, uid = meta.get("name"), meta.get("uid")
    role = text(labels, names.LABEL_ROLE)
    rank = _parse_rank(labels.get(names.LABEL_RANK))
    if not isinstance(name, str) or not isinstance(uid, str):
        return None
    if not role or (role == names.ROLE_RESULTS) != (rank is None):
        return None
    conditions = {text(condition, "type"): condition for condition in items(status, "conditions")}
    containers = items(status, "containerStatuses")
    container_name = names.CONTAINER_LEARNER if role != names.ROLE_RESULTS else names.CONTAINER_RESULTS
    # Look it up by name: the kubelet sorts the containers, and a webhook may have added some.
    container = next((each for each in containers if each.get("name") == container_name), {})
    waiting, ended = _waiting_state(status, container), _terminated_state(container)
    # Once all containers have exited, wait for the kubelet's phase and reason, such as Evicted.
    lingering = bool(ended) and any(not _terminated_state(each) for each in containers)
    phase = _derive_phase(status, ended, lingering=lingering)
    scheduled = conditions.get("PodScheduled", {})
    volumes = items(spec, "volumes")
    output = next((each for each in volumes if each.get("name") == OUTPUT_VOLUME), {})
    deleting = bool(meta.get("deletionTimestamp"))
    # On a pod that keeps running the condition is stale: the announced deletion did not happen.
    target = _disruption_target(conditions) if deleting or phase in ("Succeeded", "Failed") else {}
    disrupted = bool(target) or _is_disrupted(status, phase, ended)
    eviction = text(conditions, TERMINATION_TARGET, "reason") if deleting else ""
    # Prefer the cluster's reason to the container's.
    cause = status if status.get("reason") else target
    # An init container may have failed before the worker's container started.
    log_tail = (
        "" if disrupted else (text(ended, "message") if ended else _describe_failed_init(spec, status))[-MAX_MESSAGE:]
    )
    sidecars = () if deleting or disrupted else tuple(_find_troubled_sidecars(spec, status, container))
    if _exit_code(ended) and (last := next((each for each in sidecars if each.last_exit), None)):
        log_tail = f"{log_tail.rstrip()}; earlier, sidecar {last.name} exited ({last.last_exit})"
        log_tail = log_tail.removeprefix("; ")[-MAX_MESSAGE:]
    marked_time = _find_marked_time(conditions) if phase == "Running" else None
    return ObservedPod(
        name=name,
        uid=uid,
        run_uid=sys.intern(text(labels, names.LABEL_RUN_UID)),
        role=sys.intern(role),
        rank=rank,
        attempt=_parse_integer(annotations.get(names.ANNOTATION_ATTEMPT)),
        plan_epoch=_parse_integer(annotations.get(names.ANNOTATION_PLAN_EPOCH)),
        conventions=_parse_integer(annotations.get(names.ANNOTATION_CONVENTIONS)),
        created=iso_time(meta, "creationTimestamp") or EPOCH,
        deleting=deleting,
        phase=phase,
        ready=text(conditions, "Ready", "status") == "True" or (container.get("ready") is True and not marked_time),
        ip=_optional_text(status.get("podIP")),
        scheduling_problem=_optional_text(scheduled.get("message"), "cannot be scheduled")
        if scheduled.get("status") == "False"
        else None,
        gates=tuple(text(gate, "name") for gate in items(spec, "schedulingGates")),
        scheduled=iso_time(scheduled, "lastTransitionTime") if scheduled.get("status") == "True" else None,
        waiting_reason=_optional_text(waiting.get("reason")),
        waiting_message=_optional_text(waiting.get("message")),
        awaited_container=_find_awaited_container(spec, status) if phase == "Pending" else None,
        troubled_sidecars=sidecars,
        exit_code=_exit_code(ended),
        termination_reason=_optional_text(cause.get("reason")) or _optional_text(ended.get("reason")),
        termination_message=_optional_text(cause.get("message")) or log_tail or _optional_text(status.get("message")),
        disrupted=disrupted,
        finished_at=iso_time(ended, "finishedAt"),
        ready_duration=_measure_ready_duration(ended, conditions.get("Ready", {})),
        node=_optional_text(spec.get("nodeName")),
        lingering=lingering,
        temporary_output="emptyDir" in output,
        secrets=tuple(dict.fromkeys(filter(None, (text(each, "secret", "secretName") for each in volumes)))),
        deletion_deadline=iso_time(meta, "deletionTimestamp"),
        finalizers=_finalizers(meta),
        last_learners=pod_status.parse_termination(text(ended, "message")),
        marked_time=marked_time,
        is_forced=deleting and meta.get("deletionGracePeriodSeconds") == 0,
        incarnation=_read_incarnation(spec),
        claim=_optional_text(mapping(output, "persistentVolumeClaim").get("claimName")),
        eviction_marks={key: sys.intern(mark) for key in DO_NOT_EVICT if (mark := text(annotations, key))},
        protections=sys.intern(text(annotations, names.ANNOTATION_PROTECTIONS)),
        pod_group=text(meta, COSCHEDULING.section, COSCHEDULING.key) or text(meta, VOLCANO.section, VOLCANO.key),
        avoids_nodes=names.ANNOTATION_AVOIDED_NODES in annotations,
        operator_digest=_optional_text(annotations.get(names.ANNOTATION_OPERATOR_DIGEST)),
        queue_group=text(labels, kueue.GROUP_NAME),
        queue_group_size=_parse_integer(annotations.get(kueue.GROUP_SIZE)),
        is_queue_group_closed=kueue.CLOSED.items() <= annotations.items(),
        was_deactivated=eviction.startswith(kueue.DEACTIVATED),
        was_evicted=eviction.startswith(kueue.EVICTED) and not eviction.startswith(kueue.DEACTIVATED),
        is_queue_managed=labels.get(kueue.MANAGED) == "true",
        owner_uid=_find_owner(meta),
        is_orphan=not meta.get("ownerReferences"),
    )


def parse_child(kind: ChildKind, raw: Raw) -> ObservedChild | None:
    """Parse a child other than a pod."""
    meta = mapping(raw, "metadata")
    name = meta.get("name")
    if not isinstance(name, str):
        return None
    is_orphan, spec = not meta.get("ownerReferences"), mapping(raw, "spec")
    plan = json_object(text(raw, "data", names.PLAN_FILE).encode()) if is_orphan else None
    return ObservedChild(
        kind=kind,
        name=name,
        owner_uid=_find_owner(meta),
        annotations={
            sys.intern(key): value
            for key, value in mapping(meta, "annotations").items()
            if isinstance(key, str) and isinstance(value, str) and key.startswith(f"{names.GROUP}/")
        },
        deleting=bool(meta.get("deletionTimestamp")),
        uid=text(meta, "uid"),
        created=iso_time(meta, "creationTimestamp"),
        node=_optional_text(mapping(meta, "annotations").get(SELECTED_NODE)),
        run_uid=sys.intern(text(meta, "labels", names.LABEL_RUN_UID)),
        is_orphan=is_orphan,
        planned_storage=mapping(plan, "spec", "storage") or None,
        size=sys.intern(text(spec, "resources", "requests", "storage")),
        storage_class=_optional_text(spec.get("storageClassName")),
        is_empty=kind == CLAIM and not any(map(spec.get, ("volumeName", "dataSource", "dataSourceRef", "selector"))),
    )


def _find_owner(meta: Raw) -> str | None:
    owners = (owner for owner in items(meta, "ownerReferences") if owner.get("kind") == names.KIND)
    return next((sys.intern(text(owner, "uid")) for owner in owners), None) or None


def _find_marked_time(conditions: Mapping[str, Raw]) -> datetime | None:
    """Return the time at which the node controller turned Ready off. Unlike a kubelet, it leaves ContainersReady on."""
    ready = conditions.get("Ready", {})
    is_marked = ready.get("status") == "False" and conditions.get("ContainersReady", {}).get("status") == "True"
    return iso_time(ready, "lastTransitionTime") if is_marked and ready.get("reason") != READINESS_GATES else None


def _read_incarnation(spec: Raw) -> int:
    variables = (variable for container in items(spec, "containers") for variable in items(container, "env"))
    return _parse_integer(
        next((each.get("value") for each in variables if each.get("name") == names.ENV_INCARNATION), 0)
    )


def _finalizers(meta: Raw) -> tuple[str, ...]:
    return tuple(map(str, held)) if isinstance(held := meta.get("finalizers"), list) else ()


def _waiting_state(status: Raw, container: Raw) -> Raw:
    """Return the waiting state of the first init container with an image problem, else of the worker's container."""
    for each in [*items(status, "initContainerStatuses"), container]:
        waiting = mapping(each, "state", "waiting")
        if waiting and (each is container or text(waiting, "reason") in IMAGE_PROBLEMS):
            return waiting
    return {}


def _list_sidecars(spec: Raw) -> set[str]:
    return {text(each, "name") for each in items(spec, "initContainers") if each.get("restartPolicy") == "Always"}


def _find_awaited_container(spec: Raw, status: Raw) -> AwaitedContainer | None:
    sidecars = _list_sidecars(spec)
    for each in items(status, "initContainerStatuses"):
        name, last = text(each, "name"), _terminated_state(each) or mapping(each, "lastState", "terminated")
        is_done = each.get("started") is True if name in sidecars else bool(_terminated_state(each))
        if not is_done and (last or "running" in mapping(each, "state")):
            return AwaitedContainer(name=name, is_sidecar=name in sidecars, failure=_describe_exit(last))
    return None


def _find_troubled_sidecars(spec: Raw, status: Raw, worker: Raw) -> Iterator[Sidecar]:
    """Yield the native sidecars, and the containers that a webhook has added, that have exited or are not ready."""
    sidecars, end = _list_sidecars(spec), _terminated_state(worker)
    hooked = {text(each, "name") for each in items(spec, "initContainers") if mapping(each, "lifecycle", "postStart")}
    native = (each for each in items(status, "initContainerStatuses") if text(each, "name") in sidecars)
    added = (each for each in items(status, "containerStatuses") if _exit_code(_terminated_state(each)) != 0)
    for each in (*native, *added):
        state, is_ready = mapping(each, "state"), each.get("ready") is True
        exits = (_terminated_state(each), mapping(each, "lastState", "terminated"))
        last = next(
            (one for one in exits if one and not ((end or status.get("phase") == "Failed") and _is_stop(one, end))), {}
        )
        if each is not worker and (last or ("running" in state and not (is_ready or end))):
            delay = re.search(r"back-off (\w+)", text(state, "waiting", "message"))
            yield Sidecar(
                name=text(each, "name"),
                is_ready=is_ready,
                is_running="running" in state,
                restarts=_parse_integer(each.get("restartCount")),
                last_exit=_describe_exit(last),
                since=iso_time(last, "finishedAt") or iso_time(state, "running", "startedAt"),
                waiting=text(state, "waiting", "reason") + (f" for {delay[1]}" if delay else ""),
                has_hook=text(each, "name") in hooked,
            )


def _is_stop(sidecar_end: Raw, worker_end: Raw) -> bool:
    """Return whether the kubelet has stopped a sidecar because its pod has ended. The times are whole seconds."""
    own, workers = (iso_time(each, "finishedAt") or EPOCH for each in (sidecar_end, worker_end))
    is_signalled = _exit_code(sidecar_end) in (0, 137, 143) and sidecar_end.get("reason") != "OOMKilled"
    return own > workers or (own == workers and is_signalled)


def _describe_exit(ended: Raw) -> str:
    line = text(ended, "message").rstrip().rpartition("\n")[2][-MAX_LINE:]
    cause = f"{text(ended, 'reason') or 'Error'}, exit code {_exit_code(ended)}" if ended else ""
    return f"{cause}: {line}" if line else cause


def _describe_failed_init(spec: Raw, status: Raw) -> str:
    """Return the end of a failed init container's log, if any. Its last line also names the container and the cause."""
    sidecars = _list_sidecars(spec)  # the kubelet ends them when another container has failed
    for each in items(status, "initContainerStatuses"):
        if (code := _exit_code(ended := _terminated_state(each))) and each.get("name") not in sidecars:
            cause = f"init container {text(each, 'name')}: {text(ended, 'reason') or 'Error'}, exit code {code}"
            return "; ".join(filter(None, (text(ended, "message").rstrip(), cause)))
    return ""


def _terminated_state(container: Raw) -> Raw:
    return mapping(container, "state", "terminated")


def _measure_ready_duration(ended: Raw, ready: Raw) -> timedelta:
    """Return the time from a container's start until it stopped being ready; zero if it never was ready."""
    start, end = iso_time(ended, "startedAt"), iso_time(ready, "lastTransitionTime")
    # containerd dates the start of a container that it could not start (StartError) to the year 1970.
    if start is None or end is None or start == EPOCH:
        return timedelta()
    return max(end - start, timedelta())


def _derive_phase(status: Raw, ended: Raw, *, lingering: bool) -> PodPhase:
    phase = status.get("phase", "Pending")
    if lingering and phase in ("Pending", "Running"):
        return "Succeeded" if _exit_code(ended) == 0 else "Failed"
    return cast("PodPhase", sys.intern(phase)) if phase in get_args(PodPhase) else "Unknown"


def _disruption_target(conditions: Mapping[str, Raw]) -> Raw:
    found = (conditions.get(type_, {}) for type_ in (DISRUPTION_TARGET, TERMINATION_TARGET))
    return next((condition for condition in found if condition.get("status") == "True"), {})


def _is_disrupted(status: Raw, phase: PodPhase, ended: Raw) -> bool:
    reason = text(status, "reason")
    if reason == EVICTED:
        return STORAGE_LIMIT_EVICTION.search(text(status, "message")) is None
    if reason in DISRUPTIONS or (phase == "Failed" and text(ended, "reason") in UNKNOWN_CONTAINER_REASONS):
        return True
    # A node rejects pods with many reasons, such as TopologyAffinityError and OutOf<resource>.
    refused = status.get("phase") == "Failed" and reason not in ("", DEADLINE_EXCEEDED)
    return refused and not _has_started(status)


def _has_started(status: Raw) -> bool:
    """Return whether any container of the pod is running or has run."""
    for each in [*items(status, "initContainerStatuses"), *items(status, "containerStatuses")]:
        state = mapping(each, "state")
        if "running" in state or "terminated" in state or mapping(each, "lastState"):
            return True
    return False


def _exit_code(ended: Raw) -> int | None:
    code = ended.get("exitCode")
    return code if isinstance(code, int) and not isinstance(code, bool) else None


def _parse_rank(value: Any) -> int | None:
    if not isinstance(value, str) or not value.isascii() or not value.isdigit() or len(value) > 4:
        return None
    return int(value) if int(value) < names.MAX_LEARNERS else None


def _parse_integer(value: Any) -> int:
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    return int(value) if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) < 16 else 0


def _optional_text(value: Any, default: str | None = None) -> str | None:
    return value[:MAX_MESSAGE] if isinstance(value, str) and value else default
