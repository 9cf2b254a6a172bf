"""Translation of `spec.worker` and `spec.checkpoint.volume` into parts of a pod manifest.

`gala.spec.pod.worker` defines the allowed fields. Apart from the image and its pull policy, those fields reach a pod
only through this module.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from posixpath import normpath
from typing import Any, Final

from gala import names
from gala.crd.status_schema import RequestedSize
from gala.placement.labels import build_recommended_labels
from gala.placement.resources import list_sidecar_devices
from gala.spec.base import Section
from gala.spec.code import Bundle
from gala.spec.pod.init_containers import SidecarResources
from gala.spec.pod.quantity import parse_quantity
from gala.spec.pod.worker import (
    GPU_RESOURCE,
    CheckpointVolume,
    PodSecurityContext,
    PodTemplate,
    Resources,
    WorkerSettings,
    is_extended_resource,
)
from gala_operator.manifests.metadata import build_learner_selector
from gala_operator.observed import RunObject

PLAN_VOLUME: Final = "gala-plan"
TLS_VOLUME: Final = "gala-tls"
CODE_VOLUME: Final = "gala-code"
OUTPUT_VOLUME: Final = "gala-output"
TEMPORARY_VOLUME: Final = "gala-tmp"
SHARED_MEMORY_VOLUME: Final = "gala-shm"
SHARED_MEMORY_SIZE: Final = "1Gi"
"""Size limit of /dev/shm. Its use counts towards the container's memory."""
MPS_LABELS: Final = {"nvidia.com/mps.capable": "true", "nvidia.com/gpu.sharing-strategy": "mps"}
"""The labels of nodes that share their GPUs by MPS. Their device plugin mounts its daemon's memory at /dev/shm."""
IMAGE_USER: Final = 65532
"""The user and group id of the worker image."""
FILE_SYSTEM_GROUP: Final = IMAGE_USER
"""Default fsGroup. A new volume belongs to root, and learners do not run as root."""

RESULTS_REQUESTS: Final = {"cpu": "50m", "memory": "128Mi", "ephemeral-storage": "1Gi"}
"""Maximum requests of the results pod. They are small because it must fit while the idle learners still hold theirs."""
RESULTS_LIMITS: Final = {"cpu": "500m", "memory": "1Gi"}
"""Its limits under a tight quota. torch alone takes about 300Mi, and more in a CUDA build."""
GPU_TOLERATION: Final = {"key": GPU_RESOURCE, "operator": "Exists", "effect": "NoSchedule"}
"""Toleration of the usual taint of GPU nodes.

Clusters add it only to pods that request a GPU, if at all, but pods without one have the run's node selector too.
Nodes that offer MIG slices or shared GPUs have this taint as well, or one named after their resource.
For clusters that refuse it, see `autopilot`.
"""
MAX_THREADS: Final = 4096
"""More than any node has cores."""


def build_scheduling(worker: WorkerSettings, owner: RunObject) -> dict[str, Any]:
    """Return a learner's scheduling fields."""
    pod = _template(worker).spec
    spread = [
        {"labelSelector": build_learner_selector(owner), **_dump(constraint)}
        for constraint in pod.topology_spread_constraints
    ]
    affinity = _dump(worker.affinity) if worker.affinity is not None else {}
    return build_results_scheduling(worker) | _without_empty(
        {"affinity": affinity, "topologySpreadConstraints": spread}
    )


def build_results_scheduling(worker: WorkerSettings) -> dict[str, Any]:
    """Return the results pod's scheduling fields: the learners' node rules, without pod affinity and spread."""
    pod = _template(worker).spec
    to_nodes = worker.affinity.node_affinity if worker.affinity is not None else None
    tolerations = [_dump(toleration) for toleration in worker.tolerations]
    for key in (*((GPU_RESOURCE, worker.gpu_resource) if worker.gpus else ()), *list_sidecar_devices(worker)):
        if (toleration := {**GPU_TOLERATION, "key": key}) not in tolerations:
            tolerations.append(toleration)
    return _without_empty(
        {
            # Not every cluster taints its Windows nodes.
            "nodeSelector": {"kubernetes.io/os": "linux", **worker.node_selector},
            "tolerations": tolerations,
            "affinity": {"nodeAffinity": to_nodes} if to_nodes is not None else None,
            "priorityClassName": worker.priority_class_name,
            "schedulerName": pod.scheduler_name,
        }
    )


def build_resources(worker: WorkerSettings, *, with_gpus: bool = True) -> dict[str, Any]:
    """Return the resources of a pod of learners."""
    claims = [{"name": claim.name} for claim in worker.resource_claims or () if with_gpus]
    gpus = {worker.gpu_resource: str(worker.gpus)} if worker.gpus and with_gpus and not claims else {}
    return _without_empty(
        {
            "requests": {**worker.resources.requests, **gpus},
            "limits": {**worker.resources.limits, **gpus},
            "claims": claims,
        }
    )


def build_results_resources(worker: WorkerSettings, size: RequestedSize | None) -> dict[str, Any]:
    """Return the results pod's resources, without GPUs or other devices.

    They are a learner's, capped by `RESULTS_REQUESTS`. `size` may lift that cap, or add that of `RESULTS_LIMITS`.
    """
    limits = {name: value for name, value in worker.resources.limits.items() if name in RESULTS_REQUESTS}
    asked = {name: value for name, value in worker.resources.requests.items() if name in RESULTS_REQUESTS}
    if size and size.reduced_limits:
        # Set both limits even if the run has none, or a LimitRange would add its defaults.
        limits = {**limits, **RESULTS_LIMITS, **_cap(RESULTS_LIMITS, limits)}
    requests = (
        _cap({**asked, **limits}, asked)
        if size and size.learner_requests
        else _cap(RESULTS_REQUESTS, {**limits, **asked})
    )
    return _without_empty({"requests": requests, "limits": limits})


def _cap(most: Mapping[str, str], amounts: Mapping[str, str]) -> dict[str, str]:
    return {name: min(amount, most[name], key=_parse_amount) for name, amount in amounts.items() if name in most}


def build_environment(
    worker: WorkerSettings, own: dict[str, str], *, gpus: int, is_shared: bool = False
) -> list[dict[str, Any]]:
    """Return a container's variables: defaults, then the user's, which override them, then the operator's (`own`).

    `gpus` is the number of GPUs that this pod requests. If it `is_shared`, its supervisor divides the threads among the
    learners.
    """
    users = [_dump(variable) for variable in worker.env]
    defaults = {
        "HOME": "/tmp",
        "TMPDIR": "/tmp",
        "XDG_CACHE_HOME": "/tmp/.cache",
        "XDG_CONFIG_HOME": "/tmp/.config",
        "MPLCONFIGDIR": "/tmp/.config/matplotlib",
        "USER": "gala",  # getpass.getuser fails for a user id without an entry in /etc/passwd
        "PYTHONUNBUFFERED": "1",
    }
    if gpus == 0:
        # If NVIDIA's runtime is the node's default, a CUDA image would otherwise see every GPU of the node.
        defaults["NVIDIA_VISIBLE_DEVICES"] = "void"
    if threads := _count_threads(worker):
        own = {**own, names.ENV_THREADS: threads}
        if not is_shared:
            defaults["OMP_NUM_THREADS"] = threads
    taken = {variable["name"] for variable in users}
    if "OMP_NUM_THREADS" in taken:
        defaults[names.ENV_USER_THREADS] = "1"
    return [
        *({"name": name, "value": value} for name, value in defaults.items() if name not in taken),
        *users,
        *({"name": name, "value": value} for name, value in own.items()),
    ]


def build_environment_sources(worker: WorkerSettings, secrets: Iterable[str] = ()) -> dict[str, Any]:
    """Return a container's field `envFrom`, if it has any source: the user's, then the `secrets`, which override."""
    users = [_dump(source) for source in worker.env_from or ()]
    return _without_empty({"envFrom": [*users, *({"secretRef": {"name": secret}} for secret in secrets)]})


def build_init_containers(worker: WorkerSettings, main: Mapping[str, Any]) -> dict[str, Any]:
    """Return a pod's field `initContainers`, if it has any. `main` is the worker's container.

    They get its confinement. Those that end get its CPU and memory, so that they add nothing to the pod's requests. Of
    the operator's volumes they get only /tmp, and sidecars /dev/shm, and none of the run's Secrets but those that
    `worker` names.
    """
    pod = _template(worker).spec
    resources = {
        part: {name: amount for name, amount in main["resources"].get(part, {}).items() if name in RESULTS_REQUESTS}
        for part in ("requests", "limits")
    }
    # Most images of tools name root as their user, with which the kubelet would not start them.
    user = {"runAsUser": IMAGE_USER, "runAsGroup": IMAGE_USER}
    user = {key: value for key, value in user.items() if key not in _dump(pod.security_context or PodSecurityContext())}
    containers = []
    for container in pod.init_containers or ():
        shared = ("/tmp", "/dev/shm") if container.restart_policy else ("/tmp",)
        mounts = [mount for mount in main["volumeMounts"] if normpath(mount["mountPath"]) in shared]
        mounts += map(_dump, container.volume_mounts)
        own = container.resources or SidecarResources()
        variables = {variable.name: variable for variable in (*worker.env, *(container.env or ()))}
        sized = {"resources": Resources.model_construct(**dict(own))} if container.restart_policy else {}
        sources = (*(worker.env_from or ()), *(container.env_from or ()))
        like = worker.model_copy(update={"env": tuple(variables.values()), "env_from": sources, **sized})
        security = _dump(container.security_context) if container.security_context else {}
        security["capabilities"] = _without_empty({**security.get("capabilities", {}), "drop": ["ALL"]})
        has_user = not container.image or security.keys() & {"runAsUser", "runAsNonRoot"}
        fields = {
            **{key: main[key] for key in ("image", "imagePullPolicy", "terminationMessagePolicy")},
            **_dump(container),
            "env": build_environment(like, {}, gpus=sum(map(is_extended_resource, own.limits)) + len(own.claims or ())),
            **build_environment_sources(like),
            "resources": _without_empty(_dump(own) if container.restart_policy else resources),
            "securityContext": main["securityContext"] | ({} if has_user else user) | security,
            "volumeMounts": list({normpath(mount["mountPath"]): mount for mount in mounts}.values()),
        }
        containers.append(_without_empty(fields))
    return _without_empty({"initContainers": containers})


def build_volumes(
    worker: WorkerSettings,
    owner: RunObject,
    checkpoint: CheckpointVolume | None,
    claim: str,
    tls_secret: str | None,
    bundle: Bundle | None = None,
    *,
    gpus: int = 0,
) -> dict[str, Any]:
    """Return the pod's `volumes` and the container's `volumeMounts`.

    A user's mount replaces a default one at the same path, for example to enlarge /dev/shm. The plan is the exception:
    no learner starts without it, and `gala.spec` refuses mounts at its path.

    Args:
        worker: the run's `spec.worker`.
        owner: the run.
        checkpoint: the checkpoint volume; None for an emptyDir.
        claim: the name of this pod's claim, if each pod has one.
        tls_secret: the name of the Secret with this pod's certificate; None without TLS.
        bundle: the run's code.
        gpus: the number of GPUs that this pod requests.
    """
    pod = _template(worker).spec
    output: dict[str, Any] = {"emptyDir": {}}
    if checkpoint is not None:
        output = {"persistentVolumeClaim": {"claimName": checkpoint.claim_name or claim}}
    users_mounts = [_dump(mount) for mount in pod.volume_mounts]
    taken = {normpath(mount["mountPath"]) for mount in users_mounts}
    own = [
        (PLAN_VOLUME, names.PLAN_MOUNT, {"configMap": {"name": names.plan_name(owner.name)}}),
        (OUTPUT_VOLUME, names.OUTPUT_MOUNT, output),
        (TEMPORARY_VOLUME, "/tmp", {"emptyDir": {}}),
    ]
    if not (gpus and MPS_LABELS.items() & worker.node_selector.items()):
        memory = {"emptyDir": {"medium": "Memory", "sizeLimit": SHARED_MEMORY_SIZE}}
        own.append((SHARED_MEMORY_VOLUME, "/dev/shm", memory))
    if tls_secret:
        own.append((TLS_VOLUME, names.TLS_MOUNT, {"secret": {"secretName": tls_secret}}))
    if bundle is not None and bundle.object_names:
        sources = [{"secret" if bundle.secret_name else "configMap": {"name": name}} for name in bundle.object_names]
        own.append((CODE_VOLUME, names.CODE_MOUNT, {"projected": {"sources": sources}}))
    kept = [(name, path, source) for name, path, source in own if name == PLAN_VOLUME or path not in taken]
    mounts: list[dict[str, Any]] = [
        {"name": name, "mountPath": path}
        | ({"readOnly": True} if name in (PLAN_VOLUME, TLS_VOLUME, CODE_VOLUME) else {})
        for name, path, _ in kept
    ]
    users = [_dump(volume) for volume in pod.volumes]
    labels = {**owner.shared_labels, **build_recommended_labels(owner.name, "training")}
    for metadata in (each["ephemeral"]["volumeClaimTemplate"]["metadata"] for each in users if "ephemeral" in each):
        metadata["labels"] = labels | metadata["labels"]
        metadata["annotations"] = {**owner.shared_annotations, **metadata["annotations"]}
    return {
        "volumes": [*({"name": name, **source} for name, _, source in kept), *users],
        "volumeMounts": [*mounts, *users_mounts],
    }


def build_security_context(
    worker: WorkerSettings, checkpoint: CheckpointVolume | None, *, stores_on_claim: bool = False
) -> dict[str, Any]:
    """Return the pod's securityContext: the restricted standard, with the user and groups that the run sets.

    `stores_on_claim` says that the run's storage is a folder on a mounted claim.
    """
    chosen = _dump(security) if (security := _template(worker).spec.security_context) is not None else {}
    groups: dict[str, Any] = {}
    if checkpoint is not None or stores_on_claim:
        groups = {"fsGroup": FILE_SYSTEM_GROUP, "fsGroupChangePolicy": "OnRootMismatch"}
    return {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}, **groups, **chosen}


def get_pod_metadata(worker: WorkerSettings) -> tuple[dict[str, str], dict[str, str]]:
    """Return the labels and annotations of the user's pod template."""
    metadata = _template(worker).metadata
    return dict(metadata.labels), dict(metadata.annotations)


def build_pod_fields(worker: WorkerSettings, *, gpus: int) -> dict[str, Any]:
    """Return the remaining fields of a pod's spec. `gpus` is the number of GPUs that this pod requests.

    In a GPU run, a pod without a GPU gets no RuntimeClass, since it may run on a node without that runtime.
    """
    pod = _template(worker).spec
    used = {name for sidecar in worker.sidecars for name in sidecar.claim_names}
    claims = [claim for claim in worker.resource_claims or () if gpus or claim.name in used]
    claims += [claim for claim in pod.resource_claims or () if claim.name in used]
    return {
        "terminationGracePeriodSeconds": pod.termination_grace_period_seconds,
        **_without_empty(
            {
                "serviceAccountName": worker.service_account_name,
                "imagePullSecrets": [_dump(secret) for secret in pod.image_pull_secrets],
                "resourceClaims": [_dump(claim) for claim in claims],
                "runtimeClassName": pod.runtime_class_name
                if gpus == worker.gpus or list_sidecar_devices(worker)
                else None,
                "dnsConfig": _without_empty(_dump(pod.dns_config)) if pod.dns_config else None,
                "hostAliases": [_dump(alias) for alias in pod.host_aliases or ()],
            }
        ),
    }


def _template(worker: WorkerSettings) -> PodTemplate:
    return worker.pod_template or PodTemplate()


def _dump(section: Section) -> dict[str, Any]:
    """Serialise a section with its API field names, without unset fields."""
    return section.model_dump(mode="json", by_alias=True)


def _count_threads(worker: WorkerSettings) -> str | None:
    """Return the number of compute threads: the CPU limit, or else the CPU request, rounded up.

    Without a limit a worker sees all cores of the node, and learners that each start a thread per core are many times
    slower than learners with one thread each.
    """
    cores = worker.resources.limits.get("cpu") or worker.resources.requests.get("cpu")
    # Clamp first: the amount may be infinite.
    return str(math.ceil(min(max(_parse_amount(cores), 1), MAX_THREADS))) if cores else None


def _parse_amount(quantity: str) -> float:
    """Return a quantity's value. An exponent is not evaluated exactly: 1e9999999 would have ten million digits."""
    return float(quantity) if quantity[-1].isdigit() else float(parse_quantity(quantity))


def _without_empty(fields: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in fields.items() if value not in (None, {}, [], ())}
