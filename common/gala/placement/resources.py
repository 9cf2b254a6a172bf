"""The CPU and memory that a run's pods need: the operator's default requests, and the warning about a starved GPU.

docs/admin/scheduling.md explains the figures.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction
from typing import Final

from gala.algorithms import ALGORITHMS
from gala.placement import pods
from gala.spec import Environment, RunSpec
from gala.spec.defaults import names_atari_game
from gala.spec.learning import DEFAULT_BUFFER_STEPS
from gala.spec.pod.init_containers import InitContainer, SidecarResources
from gala.spec.pod.quantity import parse_quantity
from gala.spec.pod.worker import GPU_RESOURCE, Resources, WorkerSettings, is_extended_resource
from gala.support.plural import format_plural


@dataclass(frozen=True, kw_only=True, slots=True)
class ResourceDefaults:
    """The requests of one learner, as Kubernetes quantities. A pod requests the sum over its learners.

    Only parallel simulators count, which have threads or processes of their own. The others run in the learner's
    thread, so more cores do not speed them up.
    """

    cpu_per_learner: str = "250m"
    """The least CPU of a learner without a GPU. It has no limit, so it also uses the node's idle time."""
    cpu_per_gpu_learner: str = "1"
    """The least CPU of a learner with a GPU, which waits whenever the learner's thread does."""
    cpu_per_simulator: str = "125m"
    max_cpu_per_learner: str = "8"
    """Upper bound of the CPU for a learner's simulators, so that a pod with very many still fits a node."""
    memory_per_learner: str = "768Mi"
    memory_per_gpu_learner: str = "2Gi"
    """Replaces `memory_per_learner`: CUDA's context and libraries take host memory too."""
    memory_per_simulator: str = "16Mi"


BUILT_IN: Final = ResourceDefaults()
REPLAY_CPU_FACTOR: Final = 4
"""On the least CPU of a GALA-SAC learner without a GPU, which makes gradient steps for the steps of the whole run."""
REPLAY_STEP_BYTES: Final = 512
"""The memory for each step of a replay buffer, up to its default size. It holds observations of about 60 numbers."""
SIDECAR_REQUESTS: Final = {"cpu": "100m", "memory": "128Mi"}
"""A ResourceQuota refuses a pod unless all its containers have requests."""


def resolve_resources(spec: RunSpec, rank: int, defaults: ResourceDefaults | None) -> Resources:
    """Return the resources, without GPUs, of the pod that holds `rank`.

    They are the run's own, plus default requests if it names neither CPU nor memory and `defaults` is not None.
    """
    own = spec.worker.resources
    if defaults is None or {"cpu", "memory"} & {*own.requests, *own.limits}:
        return own
    # A pod is sized for all its slots, since scaling up restarts no pod.
    first = pods.first_rank(spec, rank)
    slots = range(first, first + pods.pod_capacity(spec))
    cores = sum((_estimate_cores(spec, each, defaults) for each in slots), Fraction())
    mebibytes = math.ceil(sum(_estimate_memory(spec, each, defaults) for each in slots) / 2**20)
    requests = {"cpu": _format_cores(cores) if cores else "", "memory": f"{mebibytes}Mi" if mebibytes else ""}
    requests = {name: amount for name, amount in requests.items() if amount}
    return own.model_copy(update={"requests": {**requests, **own.requests}})


def resolve_sidecars(worker: WorkerSettings, defaults: ResourceDefaults | None) -> WorkerSettings:
    """Return `worker` with default requests for each sidecar that names neither CPU nor memory."""
    if defaults is None or worker.pod_template is None or not worker.sidecars:
        return worker

    def resolve(container: InitContainer) -> InitContainer:
        own = container.resources or SidecarResources()
        if not container.restart_policy or {"cpu", "memory"} & {*own.requests, *own.limits}:
            return container
        requests = {**SIDECAR_REQUESTS, **own.requests}
        return container.model_copy(update={"resources": own.model_copy(update={"requests": requests})})

    template = worker.pod_template
    pod = template.spec.model_copy(update={"init_containers": tuple(map(resolve, template.spec.init_containers or ()))})
    return worker.model_copy(update={"pod_template": template.model_copy(update={"spec": pod})})


def list_sidecar_devices(worker: WorkerSettings) -> list[str]:
    """Return the extended resources, such as GPUs, that sidecars ask for. A resource claim counts as a GPU."""
    limits = (name for each in worker.sidecars if each.resources for name in each.resources.limits)
    claimed = (GPU_RESOURCE for each in worker.sidecars if each.claim_names)
    return sorted({*filter(is_extended_resource, limits), *claimed})


def describe_gpu_starvation(spec: RunSpec, defaults: ResourceDefaults | None = BUILT_IN) -> str | None:
    """Return a warning if a pod with a GPU is guaranteed less CPU than `BUILT_IN` gives its learners, else None.

    `defaults` are the operator's; None if they are switched off. The form is `field: consequence; remedy`.
    """
    # Only rank 0 can have a role of its own, so the pods after the second need no more than it does.
    for first in pods.first_ranks(spec)[:2]:
        ranks = pods.ranks_in_pod(spec, first)
        if not any(pods.uses_gpu(spec, rank) for rank in ranks):
            continue
        resources = resolve_resources(spec, first, defaults)
        # Kubernetes requests the limit if there is no request.
        given = resources.requests.get("cpu") or resources.limits.get("cpu")
        needed = sum((_estimate_cores(spec, rank, BUILT_IN) for rank in ranks), Fraction())
        if given is not None and parse_quantity(given) >= needed:
            continue
        load = format_plural(len(ranks), "learner")
        if simulators := sum(_count_parallel_simulators(spec, rank) for rank in ranks):
            load += f" and {format_plural(simulators, 'simulator')}"
        return (
            f"spec.worker.resources.requests.cpu: is {given or 'not set'} for a pod with {load}, so its GPU may mostly"
            f" wait for the CPU; request at least {_format_cores(needed)}, or set spec.worker.gpus to 0"
        )
    return None


def is_atari(environment: Environment) -> bool:
    """Return whether an environment is an Atari game. The operator has no Gymnasium, so the id alone must tell."""
    return names_atari_game(environment.id)


def _estimate_cores(spec: RunSpec, rank: int, defaults: ResourceDefaults) -> Fraction:
    least = parse_quantity(defaults.cpu_per_gpu_learner if pods.uses_gpu(spec, rank) else defaults.cpu_per_learner)
    is_independent = spec.environment.independent
    if ALGORITHMS[spec.algorithm].replays:
        least *= 1 if pods.uses_gpu(spec, rank) else REPLAY_CPU_FACTOR
        is_independent = is_independent is not False
    simulators = _count_parallel_simulators(spec, rank) * parse_quantity(defaults.cpu_per_simulator)
    simulators = min(simulators, parse_quantity(defaults.max_cpu_per_learner))
    return least + simulators if is_independent else max(least, simulators)  # both compute at once


def _estimate_memory(spec: RunSpec, rank: int, defaults: ResourceDefaults) -> Fraction:
    """Return a learner's memory in bytes."""
    own = parse_quantity(defaults.memory_per_gpu_learner if pods.uses_gpu(spec, rank) else defaults.memory_per_learner)
    if ALGORITHMS[spec.algorithm].replays and own:
        # Not by totalSteps or learners, whose changes must keep the pods' size.
        own += REPLAY_STEP_BYTES * min(spec.hyperparameters.buffer_capacity, DEFAULT_BUFFER_STEPS)
    return own + _count_parallel_simulators(spec, rank) * parse_quantity(defaults.memory_per_simulator)


def _count_parallel_simulators(spec: RunSpec, rank: int) -> int:
    """Return the number of a rank's simulators that step in parallel: Atari's emulators, or one in each process."""
    traits, environment = ALGORITHMS[spec.algorithm], spec.environment
    if spec.trainer is not None or traits.role(rank) == traits.server_role:
        return 0
    return environment.simulators if is_atari(environment) and not environment.wrappers else environment.num_processes


def _format_cores(cores: Fraction) -> str:
    return str(cores) if cores.denominator == 1 else f"{math.ceil(cores * 1000)}m"
