"""Lower bounds of the memory that a run needs, and the messages about a run that does not fit. No I/O.

A bound counts only what every implementation of the settings must hold, so a run above a limit cannot work. Real use
is higher, so a run above half of a limit gets a warning.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from humanize import naturalsize

from gala import topology
from gala.algorithms import ALGORITHMS
from gala.errors import UsageError
from gala.placement import pods
from gala.placement.resources import is_atari
from gala.spec import RunSpec, batch
from gala.spec.pod.quantity import parse_quantity

PROCESS_BYTES: Final = 30 * 10**6
"""The memory that a learner's process does not share with others even as a fork, without a network."""
ATARI_OBSERVATION_BYTES: Final = 4 * 84 * 84
STEP_BYTES: Final = 12
"""A transition besides its observation: action, reward and value."""
STORED_STEP_BYTES: Final = 26
"""A step in a replay buffer besides its observations and its action: two rewards, its end, and its origin."""
TRAINING_COPIES: Final = 3
"""The parameters, their gradient, and the optimiser's state."""
LARGE_BYTES: Final = 64 * 10**9
"""The limit for a warning where the machine is not known."""
MANY_PEERS: Final = 128


class Need(NamedTuple):
    """One use of memory."""

    size: int
    """In bytes."""
    field: str
    """The setting that it grows with."""
    subject: str
    remedy: str


@dataclass(frozen=True, kw_only=True, slots=True)
class Sizes:
    """The facts about a run's tensors. Each is a lower bound, and 0 if nothing is known."""

    observation_bytes: int
    rows: int
    """The observations of one step, which exceed the simulators if these have several agents."""
    parameters: int
    """The trainable ones."""


def read_sizes(spec: RunSpec) -> Sizes:
    """Return what the spec alone tells."""
    environment = spec.environment
    has_frames = is_atari(environment) and not ("-ram" in environment.id or environment.kwargs or environment.wrappers)
    return Sizes(
        observation_bytes=ATARI_OBSERVATION_BYTES if has_frames else 0,
        rows=environment.simulators,
        parameters=count_mlp_weights(spec) if spec.policy.network == "mlp" else 0,
    )


def estimate_tensors(spec: RunSpec, rank: int, sizes: Sizes) -> list[Need]:
    """Return what a rank holds on its device. Nothing is known about a custom trainer."""
    if spec.trainer is not None:
        return []
    traits = ALGORITHMS[spec.algorithm]
    is_server = traits.role(rank) == traits.server_role
    copies = TRAINING_COPIES if is_server or traits.server_role is None else 1
    field = "spec.policy.hiddenSizes" if spec.policy.network in ("auto", "mlp") else "spec.policy.network"
    subject = f"networks of {sizes.parameters:,} or more parameters"
    network = Need(4 * copies * sizes.parameters, field, subject, "choose a smaller network")
    length, size = spec.hyperparameters.rollout_length, STEP_BYTES + sizes.observation_bytes
    field, remedy = "spec.hyperparameters.rolloutLength", "lower it or spec.environment.simulators"
    if derived := batch.derive_batch(spec, max(1, sizes.rows), batch.Seen()):
        field, length = batch.FIELD if spec.hyperparameters.steps_per_update else field, derived.rollout_length
    subject = f"rollouts of {length:,} x {sizes.rows:,} steps of {size:,} bytes"
    rollout = Need(length * sizes.rows * size, field, subject, remedy)
    return [network] if is_server else [network, rollout]


def estimate_buffers(spec: RunSpec, learners: int, observation_bytes: int, action_size: int) -> Need:
    """Return the replay buffers of that many learners at the run's end, which take as much disk as memory."""
    steps = min(spec.hyperparameters.buffer_capacity, math.ceil(spec.total_steps / spec.learners))
    size = 2 * observation_bytes + 4 * action_size + STORED_STEP_BYTES
    subject = f"replay buffers of {learners:,} x {steps:,} steps of {size:,} bytes"
    field, remedy = "spec.hyperparameters.bufferSteps", f"set it below {steps:,}, in proportion"
    return Need(learners * steps * size, field, subject, remedy)


def check_disk(buffers: Need, room: int, place: str) -> None:
    """Raise UsageError if the buffers exceed `room`, the bytes of `place` that are free or hold them already."""
    if buffers.size > room:
        raise UsageError(
            f"{buffers.field}: the run needs {naturalsize(buffers.size)} of disk for {buffers.subject}, but {place} "
            f"has room for {naturalsize(room)}; {buffers.remedy}, or provide more space"
        )


def estimate_messages(spec: RunSpec, sizes: Sizes) -> Need:
    """Return a rank's buffers for gossip from other pods. Peers in its own pod share their memory with it."""
    peers = max(0, _count_peers(spec) - (pods.pod_capacity(spec) - 1))
    size = peers * sizes.parameters * (2 if spec.gossip.precision == "bfloat16" else 4)
    return Need(size, "spec.topology", f"a message from each of {peers:,} peers", _suggest_fewer_peers(spec))


def estimate_machine(spec: RunSpec, ranks: Iterable[int] = (), sizes: Sizes | None = None) -> list[Need]:
    """Return what one machine holds for all learners' processes, and for the tensors of `ranks`."""
    subject, remedy = f"the processes of {spec.learners:,} learners", "lower it, or use `gala submit` and a cluster"
    total = {"spec.learners": Need(spec.learners * PROCESS_BYTES, "spec.learners", subject, remedy)}
    for rank in ranks:
        for need in estimate_tensors(spec, rank, sizes or read_sizes(spec)):
            total[need.field] = need._replace(size=need.size + (total[need.field].size if need.field in total else 0))
    return list(total.values())


def count_mlp_weights(spec: RunSpec, inputs: int = 0) -> int:
    """Return the weights of the hidden layers that an `mlp` has for this many inputs, with those of a critic's."""
    policy = spec.policy
    sizes = [policy.hidden_sizes] * (2 if policy.critic is None and policy.chosen_memory is None else 1)
    if policy.critic is not None and policy.critic.network in (None, "mlp"):
        sizes.append(policy.critic.hidden_sizes or policy.hidden_sizes)
    return inputs * sizes[0][0] + sum(one * other for each in sizes for one, other in itertools.pairwise(each))


def check_fit(needs: Sequence[Need], limit: int | None, place: str) -> str | None:
    """Return a warning if the needs exceed half of `limit`, the bytes of `place`. None is an unknown limit.

    Raises: UsageError if they exceed it.
    """
    total = sum(need.size for need in needs)
    if limit is None or total <= limit / 2:
        return None
    if total > limit:
        has = naturalsize(limit) if naturalsize(limit) != naturalsize(total) else "slightly less"
        raise UsageError(_describe(needs, f"but {place} has {has}"))
    return _describe(needs, f"so the {naturalsize(limit)} of {place} may not suffice")


def check_beside_process(
    needs: Sequence[Need], process: int, limit: int | None, request: int, place: str
) -> str | None:
    """Return a warning if the needs may not fit beside the bytes that the learners' processes take anyway.

    That is if process + 2 * needs > limit, or process + needs > request, where 0 is no request. For example, a buffer
    of 0.4 GB and a process of 0.5 GB get one under a limit of 1 GiB. Needs below a tenth of the bound get none.
    """
    total, beside = sum(need.size for need in needs), f"beside {naturalsize(process)} for its processes"
    if limit is not None and process + 2 * total > limit and 10 * total > limit:
        return _describe(needs, f"{beside}, so the {naturalsize(limit)} of {place} may not suffice")
    if 0 < request < min(process + total, 10 * total):
        evicted = f"but {place} requests {naturalsize(request)}, and may be evicted"
        return _describe(needs, f"{beside}, {evicted}") + ", or raise spec.worker.resources.requests.memory"
    return None


def list_warnings(spec: RunSpec) -> list[str]:
    """Return warnings about a run's size, for a machine that is not known, as `field: consequence; remedy`."""
    warnings = []
    sizes = read_sizes(spec)
    if spec.policy.network == "auto" and not is_atari(spec.environment):  # an MLP, unless it turns out to see images
        sizes = replace(sizes, parameters=count_mlp_weights(spec))
    needs = estimate_tensors(spec, spec.learners - 1, sizes)
    limit, place = LARGE_BYTES, "which few machines and GPUs have for one learner"
    if (own := spec.worker.resources.limits.get("memory")) and not spec.worker.gpus and parse_quantity(own):
        limit, place = int(parse_quantity(own)), f"but spec.worker.resources.limits.memory is {own}"
    if sum(need.size for need in needs) > limit:
        warnings.append(_describe(needs, place))
    if (peers := _count_peers(spec)) > MANY_PEERS:
        warnings.append(
            f"spec.topology: each learner keeps {2 * peers:,} connections and, in a cluster, at least {peers:,} copies "
            f"of the network ({naturalsize(4 * 10**6 * peers)} for a million parameters), and the run sends "
            f"{peers * spec.learners:,} messages for each update; {_suggest_fewer_peers(spec)}"
        )
    return warnings


def _describe(needs: Iterable[Need], consequence: str) -> str:
    largest = max(needs := list(needs))
    total = sum(need.size for need in needs)
    return (
        f"{largest.field}: the run needs at least {naturalsize(total)} of memory, {consequence}; "
        f"{naturalsize(largest.size)} are for {largest.subject}; {largest.remedy}"
    )


def _count_peers(spec: RunSpec) -> int:
    return len(topology.all_in_peers(spec.topology, 0, spec.learners)) if ALGORITHMS[spec.algorithm].gossips else 0


def _suggest_fewer_peers(spec: RunSpec) -> str:
    return f"use fewer peers: the type Exponential has {(spec.learners - 1).bit_length()}"
