"""Manifests of a run's children other than pods."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from gala import names
from gala.errors import Problem, SpecError
from gala.formats import conventions
from gala.placement import pods
from gala.plan import RunPlan
from gala.spec import GalaRun
from gala.spec.checks.advice import prefers_sac
from gala.spec.checks.former_defaults import has_present_defaults, list_unset_fields
from gala.support.safe_json import at
from gala_operator.actions import Manifest
from gala_operator.kinds import UNHEALTHY_POLICY
from gala_operator.manifests.defaults import choose_storage_class
from gala_operator.manifests.metadata import (
    MANAGED_BY,
    add_manifest_hash,
    build_labels,
    build_learner_selector,
    build_metadata,
    build_pod_labels,
    build_run_selector,
    conventions_annotation,
    hash_common_fields,
    hash_immutable_fields,
    hash_plan,
)
from gala_operator.manifests.protection import protections_annotation
from gala_operator.observed import ANNOTATION_CLAIMS_BY_DEFAULT, RunObject
from gala_operator.settings import OperatorSettings

ANNOTATION_SIMULATORS: Final = f"{names.GROUP}/simulators"
"""On the plan's ConfigMap: a learner's simulators. The learners of a run without it each keep a batch of their own."""
MAX_PLAN_BYTES: Final = 1_000_000
"""The API server accepts objects of up to 1 MiB, and the ConfigMap also has metadata."""
LINKERD_PORT: Final = 4143
"""Linkerd's inbound proxy, through which it tunnels the connections to opaque ports."""


def build_children(
    run: GalaRun, owner: RunObject, plan: RunPlan, settings: OperatorSettings, *, num_failed: int = 0
) -> tuple[Manifest, ...]:
    """Build all children other than pods, in the order in which they are applied.

    `num_failed` is the number of pods that are not expected back: see `ReconcileContext.num_failed`.

    Raises:
        SpecError: see `build_plan_config_map`.
    """
    num_pods = len(pods.first_ranks(run.spec)) if pods.pod_capacity(run.spec) > 1 else None
    return (
        build_service(owner),
        build_plan_config_map(run, owner, plan),
        build_network_policy(owner, plan, settings),
        build_disruption_budget(owner, num_failed=num_failed, num_pods=num_pods),
        *build_claims(run, owner, plan, settings),
    )


def build_service(owner: RunObject) -> Manifest:
    """Build the headless Service that gives each pod the DNS name `<run>-<rank>.<run>`, even before it is ready.

    A Service selects only by equality, and learners of different roles share no label that the results pod lacks. So it
    selects every pod of the run, which is harmless because the Service's name itself is never used.
    """
    return add_manifest_hash(
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": build_metadata(owner, names.service_name(owner.name), build_labels(owner)),
            "spec": {
                "clusterIP": "None",
                "publishNotReadyAddresses": True,
                "selector": build_run_selector(owner),
                "ports": [
                    {"name": name, "port": port, "targetPort": name, "protocol": "TCP"}
                    for name, port in (("gossip", names.PORT_GOSSIP), ("http", names.PORT_HTTP))
                ],
            },
        }
    )


def build_plan_config_map(run: GalaRun, owner: RunObject, plan: RunPlan) -> Manifest:
    """Build the ConfigMap with plan.json and conventions.json, annotated with the epoch and the hashes of its content.

    Raises:
        SpecError: the plan is too large for a ConfigMap, which happens only with topology Complete.
    """
    text = plan.to_json()
    if len(text.encode()) > MAX_PLAN_BYTES:
        raise SpecError(
            [
                Problem(
                    path="spec.learners",
                    message=f"gives a plan of {len(text):,} bytes, too large for a ConfigMap ({MAX_PLAN_BYTES:,})",
                    remedy="lower it, or use a topology with fewer peers, such as Ring or Exponential",
                )
            ]
        )
    annotations = {
        names.ANNOTATION_PLAN_EPOCH: str(plan.epoch),
        names.ANNOTATION_PLAN_HASH: hash_plan(plan),
        names.ANNOTATION_IMMUTABLE_HASH: hash_immutable_fields(run),
        names.ANNOTATION_COMMON_HASH: hash_common_fields(run),
        **conventions_annotation(plan),
        **protections_annotation(owner),
    }
    if simulators := count_kept_simulators(plan):
        annotations[ANNOTATION_SIMULATORS] = str(simulators)
    if owner.recorded.claims_by_default:
        annotations[ANNOTATION_CLAIMS_BY_DEFAULT] = "true"
    data = {names.PLAN_FILE: text}
    if not (owner.recorded.steps or at(owner.document, "spec", "algorithm")) and prefers_sac(run):
        data[names.PREFERS_SAC_FILE] = ""
    if has_present_defaults(plan.spec):
        annotations[names.ANNOTATION_DEFAULTS] = "2"
        if plan.spec.storage is not None and (unset := list_unset_fields(plan.spec)):
            data[names.UNSET_FILE] = "\n".join(unset)
    if (version := plan.spec.environment.conventions) != conventions.ORIGINAL:
        data[names.CONVENTIONS_FILE] = conventions.to_json(version)
    return add_manifest_hash(
        {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": build_metadata(owner, names.plan_name(owner.name), build_labels(owner), annotations),
            "data": data,
        }
    )


def count_kept_simulators(plan: RunPlan) -> int | None:
    """Return a learner's simulators if the learners share their batch or their simulators."""
    environment = plan.spec.environment
    return environment.simulators if plan.spec.derives_rollout or environment.total_simulators else None


def build_network_policy(owner: RunObject, plan: RunPlan, settings: OperatorSettings) -> Manifest:
    """Build the NetworkPolicy that admits the run's pods, the operator and the monitoring namespace.

    Only ingress is restricted. An environment may need any destination, such as a licence server or a bucket; users can
    restrict egress with a second policy.

    If the algorithm's ranks pick their ports, all TCP ports are open among the run's pods.
    """
    own = [{"podSelector": {"matchLabels": build_run_selector(owner)}}]
    operator = {
        "namespaceSelector": _select_namespace(settings.namespace),
        "podSelector": {"matchLabels": {"app.kubernetes.io/name": MANAGED_BY}},
    }
    http_from: list[dict[str, Any]] = [*own, operator]
    if settings.monitoring_namespace:
        http_from.append({"namespaceSelector": _select_namespace(settings.monitoring_namespace)})
    slots = range(pods.pod_capacity(plan.spec))
    among_themselves = _list_ports(pods.gossip_port(plan.spec, slot) for slot in slots)
    if plan.opens_ports:
        among_themselves = [{"protocol": "TCP"}]
    ingress = [
        {"from": own, "ports": among_themselves},
        {"from": http_from, "ports": _list_ports(pods.http_port(plan.spec, slot) for slot in slots)},
        # Every port can be reached through it, so it is closed to the monitoring namespace.
        {"from": [*own, operator], "ports": _list_ports([LINKERD_PORT])},
    ]
    if len(slots) > 1:
        # The supervisor stops learners on request, so the monitoring namespace may not reach it.
        ingress.append({"from": [operator], "ports": _list_ports([names.PORT_SUPERVISOR])})
    return add_manifest_hash(
        {
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": build_metadata(owner, owner.name, build_labels(owner)),
            "spec": {
                "podSelector": {"matchLabels": build_run_selector(owner)},
                "policyTypes": ["Ingress"],
                "ingress": ingress,
            },
        }
    )


def build_disruption_budget(owner: RunObject, *, num_failed: int = 0, num_pods: int | None = None) -> Manifest:
    """Build the PodDisruptionBudget that allows one pod to be evicted at a time, and unready ones always.

    Kubernetes reads the expected number of pods from the GalaRun's scale subresource, so failed and lost learners
    count as unavailable. The budget is raised by `num_failed` for them.

    That subresource counts learners, so a run whose learners share pods gives `num_pods`, and the budget is a minimum.
    """
    budget = {"maxUnavailable": 1 + num_failed}
    if num_pods is not None:
        budget = {"minAvailable": max(0, num_pods - 1 - num_failed)}
    return add_manifest_hash(
        {
            "apiVersion": "policy/v1",
            "kind": "PodDisruptionBudget",
            "metadata": build_metadata(owner, owner.name, build_labels(owner)),
            "spec": {
                **budget,
                UNHEALTHY_POLICY: "AlwaysAllow",
                "selector": build_learner_selector(owner),
            },
        }
    )


def hash_for_claims(run: GalaRun) -> str:
    """Hash the immutable fields without the storage, whose default may have changed when a claim is restored."""
    return hash_immutable_fields(run.model_copy(update={"spec": run.spec.model_copy(update={"storage": None})}))


def build_claims(run: GalaRun, owner: RunObject, plan: RunPlan, settings: OperatorSettings) -> tuple[Manifest, ...]:
    """Build a claim for each pod, if `checkpoint.volume.size` is set. With storage, the results pod needs none.

    Most of a claim's spec is immutable, so its hash covers only its name and owner: a new size or storage class is not
    applied to existing claims.
    """
    volume = run.spec.checkpoint.volume
    if volume is None or volume.size is None:
        return ()
    spec: dict[str, Any] = {
        "accessModes": [volume.access_mode or "ReadWriteOnce"],
        "resources": {"requests": {"storage": volume.size}},
    }
    if (storage_class := choose_storage_class(volume, settings)) is not None:
        spec["storageClassName"] = storage_class
    places = [
        (names.learner_name(owner.name, learner.rank), build_pod_labels(owner, learner.role, learner.rank))
        for learner in map(plan.learner, pods.first_ranks(run.spec))
    ]
    if run.spec.storage is None:
        places.append((names.results_name(owner.name), build_pod_labels(owner, names.ROLE_RESULTS)))
    return tuple(
        add_manifest_hash(
            {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "metadata": build_metadata(
                    owner, name, own_labels, {names.ANNOTATION_IMMUTABLE_HASH: hash_for_claims(run)}
                ),
                "spec": spec,
            },
            covers=[name, owner.identity],
        )
        for name, own_labels in places
    )


def _list_ports(ports: Iterable[int]) -> list[dict[str, Any]]:
    return [{"port": port, "protocol": "TCP"} for port in ports]


def _select_namespace(name: str) -> dict[str, Any]:
    """Return a selector for a namespace, by the label that the API server sets."""
    return {"matchLabels": {"kubernetes.io/metadata.name": name}}
