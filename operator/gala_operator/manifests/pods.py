"""Manifests of a run's learner pods and its results pod.

Every pod without an NFS volume meets the restricted Pod Security Standard. The worker has a read-only image and no
API token. Apart from the image, its pull policy, the Secrets of the storage and the trackers, and the queue labels, all
user-controlled fields come from `overlay`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from posixpath import join
from typing import Any, Final

from gala import names
from gala.crd.status_schema import RequestedSize
from gala.formats import model_card, pod_status
from gala.placement import pods, resources
from gala.plan import RunPlan
from gala.spec import GalaRun, RunSpec, code
from gala.spec.pod.worker import CheckpointVolume, WorkerSettings
from gala.support.installation import installed_version
from gala_operator.actions import Manifest
from gala_operator.manifests import defaults, eviction, overlay, protection
from gala_operator.manifests.metadata import build_metadata, build_pod_labels, conventions_annotation
from gala_operator.observed import RunObject
from gala_operator.settings import OperatorSettings

OPERATOR_VERSION: Final = installed_version()
HOLD_SECONDS: Final = 86_400
"""Time without a poll after which a finished learner exits.

The operator polls until it releases the learner, so this only frees its resources when no operator is running.
"""
START_SECONDS: Final = 600
"""A cold start may load gigabytes of CUDA libraries from a slow disk before the worker answers."""


def build_learner_pod(
    run: GalaRun,
    owner: RunObject,
    plan: RunPlan,
    rank: int,
    *,
    attempt: int,
    created: datetime,
    settings: OperatorSettings,
    failures: str = "",
    has_trained: bool = False,
) -> Manifest:
    """Build the pod whose first learner is `rank`.

    `attempt` counts its failed predecessors, and `created` gives its incarnation. `failures` tells the supervisor of a
    shared pod about its learners' earlier failures, in the format of `gala.formats.pod_status`, and `has_trained` that
    the run has made steps.
    """
    worker = _resolve_worker(run.spec, owner, rank, settings)
    capacity, gpus = pods.pod_capacity(run.spec), pods.pod_gpus(run.spec, rank)
    request = None if "memory" in worker.resources.limits else worker.resources.requests.get("memory")
    variant = _PodVariant(
        name=names.learner_name(owner.name, rank),
        labels=build_pod_labels(owner, plan.learner(rank).role, rank),
        annotations={names.ANNOTATION_ATTEMPT: str(attempt), **conventions_annotation(plan)},
        container=names.CONTAINER_LEARNER,
        module="gala_worker.pod" if capacity > 1 else "gala_worker",
        worker=worker,
        capacity=capacity,
        environment={
            names.ENV_RANK: str(rank),
            names.ENV_INCARNATION: str(int(created.timestamp() * 1000)),
            names.ENV_HOLD: str(HOLD_SECONDS),
            **({names.ENV_MEMORY_REQUEST: request} if request else {}),
            **({pod_status.ENV_FAILURES: failures} if failures else {}),
            **({pod_status.ENV_HAS_TRAINED: "1"} if has_trained and capacity > 1 else {}),
        },
        gpus=gpus,
        resources=overlay.build_resources(worker, with_gpus=gpus > 0),
        scheduling=overlay.build_scheduling(worker, owner),
        volume=run.spec.checkpoint.volume,
        has_unique_files=eviction.find_lone_pod(plan) == rank,
    )
    return _build_pod(run, owner, plan, settings, variant)


def build_results_pod(
    run: GalaRun,
    owner: RunObject,
    plan: RunPlan,
    *,
    created: datetime,
    settings: OperatorSettings,
    size: RequestedSize | None = None,
    claim: str | None = None,
    copy_from: str | None = None,
    lost_ranks: Sequence[int] = (),
    with_gpu: bool = False,
    with_sidecars: bool = True,
) -> Manifest:
    """Build the pod that collects, averages, evaluates and serves the learners' final models.

    For `size` see `overlay.build_results_resources`. To serve an existing model, the pod
    mounts `claim`, or copies the result from the address `copy_from`. It does not wait for `lost_ranks`. Only
    `with_gpu` does it request a GPU, and then a learner's resources too, since it holds a whole scene.
    """
    worker, is_stored = _resolve_worker(run.spec, owner, 0, settings), run.spec.storage is not None
    volume = run.spec.checkpoint.volume if claim is None else CheckpointVolume.model_validate({"claimName": claim})
    serves_claim = claim is not None and not lost_ranks
    if not with_sidecars or copy_from is not None or serves_claim:  # it evaluates nothing
        worker = _without_sidecars(worker)
    if with_gpu and not worker.resource_claims:  # claims decide the number themselves
        worker = worker.model_copy(update={"gpus": 1})
    small = overlay.build_results_resources(worker, size)
    if copy_from is not None or (is_stored and volume is not None and volume.claim_name is None):
        volume = None
    variant = _PodVariant(
        name=names.results_name(owner.name),
        labels=build_pod_labels(owner, names.ROLE_RESULTS),
        volume=volume,
        has_unique_files=True,
        is_queued=with_gpu or bool(worker.sidecars),
        arguments=() if copy_from is None else ("--copy-from", copy_from),
        container=names.CONTAINER_RESULTS,
        module="gala_worker.results",
        worker=worker,
        environment={
            names.ENV_INCARNATION: str(int(created.timestamp() * 1000)),
            **({names.ENV_LOST_RANKS: ",".join(map(str, lost_ranks))} if lost_ranks else {}),
            **({model_card.ENV_RUN_HAS_ENDED: "1"} if serves_claim else {}),
        },
        # Kubernetes shows the loss of a node only on its ready pods, so the pod that makes the model is ready at once.
        readiness_path="/healthz" if claim is None and copy_from is None else "/readyz",
        gpus=worker.gpus if with_gpu else 0,
        resources=overlay.build_resources(worker) if with_gpu else small,
        scheduling=overlay.build_results_scheduling(worker),
    )
    return _build_pod(run, owner, plan, settings, variant)


def build_files_pod(
    run: GalaRun,
    owner: RunObject,
    plan: RunPlan,
    rank: int,
    *,
    settings: OperatorSettings,
    size: RequestedSize | None = None,
) -> Manifest:
    """Build a pod that serves the claim of the exited pod whose first learner is `rank`, under that pod's DNS name.

    It has the role, and with `size` the resources, of the results pod that downloads from it.
    """
    worker, learner = (
        _without_sidecars(_resolve_worker(run.spec, owner, 0, settings)),
        names.learner_name(owner.name, rank),
    )
    variant = _PodVariant(
        name=files_pod_name(owner.name, rank),
        hostname=learner,
        labels=build_pod_labels(owner, names.ROLE_RESULTS),
        volume=CheckpointVolume.model_validate({"claimName": learner}),
        container=names.CONTAINER_RESULTS,
        module="gala_worker.pod.files",
        needs_code=False,
        is_queued=False,
        worker=worker,
        environment={names.ENV_RANK: str(rank)},
        readiness_path="/healthz",
        gpus=0,
        resources=overlay.build_results_resources(worker, size),
        scheduling=overlay.build_results_scheduling(worker),
    )
    return _build_pod(run, owner, plan, settings, variant)


def files_pod_name(run_name: str, rank: int) -> str:
    """Return the name of the pod from `build_files_pod`. No other pod's name ends like it."""
    return f"{names.learner_name(run_name, rank)}-files"


def _resolve_worker(spec: RunSpec, owner: RunObject, rank: int, settings: OperatorSettings) -> WorkerSettings:
    """Return `spec.worker` with the defaults, and the resources of the pod that holds `rank`."""
    sized = resources.resolve_resources(spec, rank, settings.resource_defaults)
    worker = defaults.resolve_worker(spec.worker, owner, settings)
    return resources.resolve_sidecars(worker, settings.resource_defaults).model_copy(update={"resources": sized})


def _without_sidecars(worker: WorkerSettings) -> WorkerSettings:
    """Return `worker` without its sidecars. The other init containers then go too, since they may wait for those."""
    if (template := worker.pod_template) is None or not worker.sidecars:
        return worker
    pod = template.spec.model_copy(update={"init_containers": None})
    return worker.model_copy(update={"pod_template": template.model_copy(update={"spec": pod})})


@dataclass(frozen=True, kw_only=True, slots=True)
class _PodVariant:
    """The fields in which the kinds of pods differ."""

    name: str
    labels: Mapping[str, str]
    annotations: Mapping[str, str] = field(default_factory=dict)
    container: str
    """The container's name."""
    module: str
    """The Python module that it runs."""
    worker: WorkerSettings
    """`spec.worker`, with the default resources if they apply."""
    environment: Mapping[str, str]
    gpus: int
    resources: Mapping[str, Any]
    scheduling: Mapping[str, Any]
    """The pod's scheduling fields."""
    volume: CheckpointVolume | None
    has_unique_files: bool = False
    """Whether no other pod has its training or its result."""
    is_queued: bool = True
    """Whether it keeps the labels of the run's queue. A small pod that outlasts the run must neither hold the queue's
    quota nor be pre-empted with the only model."""
    capacity: int = 1
    """The number of learners that it has ports for. Above 1, a supervisor runs them and answers the probes."""
    arguments: tuple[str, ...] = ()
    readiness_path: str = "/readyz"
    hostname: str | None = None
    """None for the pod's name."""
    needs_code: bool = True
    """Whether the run's init containers run, and its code and requirements are set up, first."""


def _build_pod(
    run: GalaRun, owner: RunObject, plan: RunPlan, settings: OperatorSettings, variant: _PodVariant
) -> Manifest:
    spec, worker, checkpoint = run.spec, variant.worker, variant.volume
    image = worker.image or settings.worker_image
    bundle = spec.code.bundle if spec.code else None
    tls_secret = protection.find_tls_secret(spec, owner)
    volumes = overlay.build_volumes(worker, owner, checkpoint, variant.name, tls_secret, bundle, gpus=variant.gpus)
    stores_on_claim = spec.storage is not None and spec.storage.uri.startswith("file://")
    users_labels, users_annotations = overlay.get_pod_metadata(worker)
    labels = {**owner.labels, **users_labels, **variant.labels}
    labels = {key: value for key, value in labels.items() if variant.is_queued or key not in names.INHERITED_LABELS}
    stamps = {
        names.ANNOTATION_PLAN_EPOCH: str(plan.epoch),
        names.ANNOTATION_OPERATOR_VERSION: OPERATOR_VERSION,
        **eviction.build_marks(worker, has_only_copy=variant.has_unique_files and not (checkpoint or spec.storage)),
        **variant.annotations,
    }
    container = _build_container(spec, owner, image, variant, volumes["volumeMounts"])
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": build_metadata(owner, variant.name, labels, {**users_annotations, **stamps}),
        "spec": {
            "restartPolicy": "Never",
            "hostname": variant.hostname or variant.name,
            "subdomain": names.service_name(owner.name),
            # Workload identity does not need it: the providers project a token of their own, or use a metadata server.
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "securityContext": overlay.build_security_context(worker, checkpoint, stores_on_claim=stores_on_claim),
            **overlay.build_pod_fields(worker, gpus=variant.gpus),
            **variant.scheduling,
            "volumes": volumes["volumes"],
            **(overlay.build_init_containers(worker, container) if variant.needs_code else {}),
            "containers": [container],
        },
    }
    _redirect_references(pod["spec"], container["name"])
    return protection.protect_pod(pod, owner)


def _redirect_references(part: Any, container: str) -> None:
    """Let each `resourceFieldRef` to the learner's container mean the worker's, whose name differs in a results pod."""
    if isinstance(part, dict) and "resource" in part and part.get("containerName") == names.CONTAINER_LEARNER:
        part["containerName"] = container
    for each in part.values() if isinstance(part, dict) else part if isinstance(part, list) else ():
        _redirect_references(each, container)


def _build_container(
    spec: RunSpec, owner: RunObject, image: str, variant: _PodVariant, mounts: Sequence[Any]
) -> dict[str, Any]:
    """Build the worker's container."""
    environment = {
        names.ENV_PLAN_FILE: join(names.PLAN_MOUNT, names.PLAN_FILE),
        names.ENV_OUTPUT_DIR: join(names.OUTPUT_MOUNT, owner.name),
        **protection.build_tls_variables(spec, owner),
        **variant.environment,
    }
    worker, is_shared = variant.worker, variant.capacity > 1
    bootstrap = ("gala_worker.bootstrap",) if spec.code and variant.needs_code else ()
    start_seconds = START_SECONDS + (code.SETUP_SECONDS if spec.code else 0)
    secrets = dict.fromkeys(each.secret_name for each in (spec.storage, spec.tracking) if each and each.secret_name)
    probed = "supervisor" if is_shared else "http"
    return {
        "name": variant.container,
        "image": image,
        "imagePullPolicy": worker.image_pull_policy,
        "command": ["python", "-m", *bootstrap, variant.module, *variant.arguments],
        "env": overlay.build_environment(worker, environment, gpus=variant.gpus, is_shared=is_shared),
        **overlay.build_environment_sources(worker, secrets),
        "ports": _build_ports(spec, variant.capacity),
        "resources": variant.resources,
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "privileged": False,
            "readOnlyRootFilesystem": True,
            "runAsNonRoot": True,
        },
        "startupProbe": _build_probe("/healthz", probed, every=2, failures=start_seconds // 2),
        "livenessProbe": _build_probe("/healthz", probed, every=10, failures=3),
        "readinessProbe": _build_probe(variant.readiness_path, probed, every=5, failures=2),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": mounts,
    }


def _build_ports(spec: RunSpec, capacity: int) -> list[dict[str, Any]]:
    """Build the container's ports: `gossip` and `http`, then `gossip-1`, `http-1` and so on for further learners."""
    ports: dict[str, int] = {}
    for slot in range(capacity):
        suffix = f"-{slot}" if slot else ""
        ports |= {f"gossip{suffix}": pods.gossip_port(spec, slot), f"http{suffix}": pods.http_port(spec, slot)}
    if capacity > 1:
        ports["supervisor"] = names.PORT_SUPERVISOR
    return [{"name": name, "containerPort": port, "protocol": "TCP"} for name, port in ports.items()]


def _build_probe(path: str, port: str, *, every: int, failures: int) -> dict[str, Any]:
    """Build an HTTP probe. The timeout is long because a worker on a busy node may take seconds to respond."""
    return {
        "httpGet": {"path": path, "port": port},
        "periodSeconds": every,
        "timeoutSeconds": 5,
        "failureThreshold": failures,
    }
