"""The placement of a run's ranks in pods.

Consecutive ranks share a pod, so that ring neighbours do. A pod is named and labelled after its first rank, and a rank
never moves to another pod, because `worker.learnersPerPod` is immutable.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

from gala import names
from gala.algorithms import ALGORITHMS
from gala.spec import RunSpec


def pod_capacity(spec: RunSpec) -> int:
    """Return the number of learners in a full pod. Above 1, a supervisor runs them."""
    return spec.worker.learners_per_pod or 1


def first_rank(spec: RunSpec, rank: int) -> int:
    """Return the first rank of the pod that holds `rank`."""
    return rank - rank % pod_capacity(spec)


def first_ranks(spec: RunSpec) -> range:
    """Return the first rank of every pod of the run."""
    return range(0, spec.learners, pod_capacity(spec))


def ranks_in_pod(spec: RunSpec, rank: int) -> range:
    """Return the run's ranks in the pod that holds `rank`; empty if the run has been scaled below that pod."""
    first = first_rank(spec, rank)
    return range(first, min(first + pod_capacity(spec), spec.learners))


def local_ranks(spec: RunSpec, rank: int) -> Sequence[int]:
    """Return the ranks, planned or not, that share a pod or a host with `rank`, for the process of that rank."""
    if listed := os.environ.get(names.ENV_HOST_RANKS):
        return [int(each) for each in listed.split(",")]
    return range(first_rank(spec, rank), first_rank(spec, rank) + pod_capacity(spec))


def gossip_port(spec: RunSpec, rank: int) -> int:
    """Return the port of a rank's gRPC server in its pod."""
    return names.PORT_GOSSIP + names.PORTS_PER_LEARNER * (rank % pod_capacity(spec))


def http_port(spec: RunSpec, rank: int) -> int:
    """Return the port of a rank's HTTP server in its pod."""
    return names.PORT_HTTP + names.PORTS_PER_LEARNER * (rank % pod_capacity(spec))


def uses_gpu(spec: RunSpec, rank: int) -> bool:
    """Return whether a rank is meant to compute on a GPU."""
    return spec.worker.gpus > 0 and ALGORITHMS[spec.algorithm].role(rank) not in (spec.worker.cpu_roles or ())


def evaluates_on_gpu(spec: RunSpec, *, is_reported: bool) -> bool:
    """Return whether the final evaluation needs a GPU. `is_reported`: a learner's environment uses one."""
    kwargs = spec.evaluation_environment.kwargs.values()
    is_named = any(isinstance(value, str) and re.fullmatch(r"(\w+_)?cuda(:\d+)?", value) for value in kwargs)
    return spec.worker.gpus > 0 and (is_reported or is_named if spec.evaluation.gpu is None else spec.evaluation.gpu)


def pod_gpus(spec: RunSpec, rank: int) -> int:
    """Return the GPUs of the pod that holds `rank`. They suit the full pod, since scaling up restarts no pod."""
    first = first_rank(spec, rank)
    return spec.worker.gpus if any(uses_gpu(spec, first + slot) for slot in range(pod_capacity(spec))) else 0
