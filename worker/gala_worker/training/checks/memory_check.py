"""The check that a learner's rollout, replay buffer, network and messages fit, before they are allocated."""

from __future__ import annotations

import contextlib
import math
import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import gymnasium
import psutil
import torch

from gala import names
from gala.placement import memory, pods
from gala.plan import RunPlan
from gala.spec.pod.quantity import parse_quantity
from gala.support.cgroups import find_memory_limit
from gala_worker.environments.spaces.packing import MaskedSpace
from gala_worker.model.networks.trunks import plan_trunks
from gala_worker.system.network import address
from gala_worker.system.notices import notify

WRITING_BYTES: Final = 200 * 10**6
"""The most that writing a replay buffer takes: three copies of a part."""


class MemoryCheck:
    """Checks a rank's needs whenever more is known about them. All methods raise UsageError if it cannot fit."""

    def __init__(self, plan: RunPlan, rank: int, device: torch.device) -> None:
        """Check what the spec tells, since making thousands of simulators takes long."""
        self._plan, self._rank, self._device = plan, rank, device
        self._sizes = memory.read_sizes(plan.spec)
        self._buffers: list[memory.Need] = []
        self._is_local = address.is_loopback(address.split(plan.learner(rank).address.gossip)[0])
        """Whether all learners are on this machine, as those of `gala run` are."""
        self._check()

    def add_rollout(self, space: gymnasium.Space[Any], rows: int) -> None:
        """Check the rollout, and the network if it is an MLP. Raises: also as `plan_trunks`."""
        spec = self._plan.spec
        assert isinstance(space, gymnasium.spaces.Box)
        inner = space.inner if isinstance(space, MaskedSpace) else space
        actor = plan_trunks(inner, spec.policy, spec.environment.conventions)[0]
        self._sizes = memory.Sizes(
            observation_bytes=math.prod(space.shape) * min(space.low.itemsize, 4),  # float64 is converted
            rows=rows,
            parameters=memory.count_mlp_weights(spec, actor.vector_size) if actor.network == "mlp" else 0,
        )
        self._check()

    def add_buffer(self, actions: gymnasium.Space[Any], run_dir: Path | None) -> None:
        """Check the replay buffers, after the rollout. They are in the host's memory, and in `run_dir`."""
        plan, spec = self._plan, self._plan.spec
        sizes = self._sizes.observation_bytes, gymnasium.spaces.flatdim(actions)
        here = [each for each in plan.ranks if self._is_local or each in pods.local_ranks(spec, self._rank)]
        self._buffers = [memory.estimate_buffers(spec, len(here), *sizes)]
        self._check()
        if run_dir is None:
            return
        is_host, volume = names.ENV_HOST_RANKS in os.environ, spec.checkpoint.volume
        is_pod = not (self._is_local or is_host)
        has_all = plan.ranks[0] in here if is_host else volume is not None and volume.claim_name is not None
        buffers = memory.estimate_buffers(spec, len(plan.ranks if has_all else here), *sizes)
        place = "this pod's volume (spec.checkpoint.volume)" if is_pod else f"the disk of {run_dir}"
        memory.check_disk(buffers, _measure_room(run_dir), place)
        if is_pod and volume is None and (limit := spec.worker.resources.limits.get("ephemeral-storage")):
            place = "spec.worker.resources.limits.ephemeral-storage"
            memory.check_disk(buffers, int(parse_quantity(limit)), place)

    def add_recorded(self, actions: gymnasium.Space[Any], steps: int) -> None:
        """Check the steps of `spec.experience`, of which every learner holds all."""
        plan, rank = self._plan, self._rank
        here = sum(self._is_local or each in pods.local_ranks(plan.spec, rank) for each in plan.ranks)
        size = 2 * self._sizes.observation_bytes + 4 * gymnasium.spaces.flatdim(actions) + memory.STORED_STEP_BYTES
        subject = f"{here:,} x {steps:,} recorded steps of {size:,} bytes"
        remedy = "list fewer or smaller ones"
        self._buffers.append(memory.Need(here * steps * size, "spec.experience", subject, remedy))
        _warn(*self._check())

    def add_network(self, network: torch.nn.Module, device: torch.device) -> None:
        """Check the built network on the device that it will use, and log a warning if the learner may not fit."""
        self._device = device
        trainable = sum(each.numel() for each in network.parameters() if each.requires_grad)
        self._sizes = replace(self._sizes, parameters=trainable)
        _warn(*self._check())

    def _check(self) -> list[str | None]:
        plan, spec, rank, sizes = self._plan, self._plan.spec, self._rank, self._sizes
        tensors, warnings = memory.estimate_tensors(spec, rank, sizes), []
        if is_on_gpu := self._device.type == "cuda":
            of_gpu = torch.cuda.get_device_properties(self._device).total_memory
            warnings.append(memory.check_fit(tensors, of_gpu, "the GPU"))
        if self._is_local:
            alike = [each for each in plan.ranks if pods.uses_gpu(spec, each) == pods.uses_gpu(spec, rank)]
            needs, place = memory.estimate_machine(spec, [] if is_on_gpu else alike, sizes), "this machine"
        else:
            needs, place = [memory.estimate_messages(spec, sizes), *([] if is_on_gpu else tensors)], "this pod"
            place = "this machine" if names.ENV_HOST_RANKS in os.environ else place
        needs, limit = [*needs, *self._buffers], find_memory_limit()
        process = measure_process() + min(WRITING_BYTES, sum(need.size for need in self._buffers))
        process *= 1 if self._is_local else len(pods.local_ranks(spec, rank))  # forks share most of theirs
        request = int(parse_quantity(os.environ.get(names.ENV_MEMORY_REQUEST, "0")))
        alone = memory.check_fit(needs, limit, place)
        return [*warnings, alone or memory.check_beside_process(needs, process, limit, request, place)]


def _warn(*warnings: str | None) -> None:
    for warning in filter(None, warnings):
        notify(warning, source=__name__)


def measure_process() -> int:
    """Return the bytes that this process has in memory."""
    return int(psutil.Process().memory_info().rss)


def _measure_room(run_dir: Path) -> int:
    """Return the free bytes, and those of the run's buffers and of the ones that `--force` has set aside."""
    existing = next(filter(Path.exists, (run_dir, *run_dir.absolute().parents)))
    room = shutil.disk_usage(existing).free  # first, so that a part that is being written counts twice instead of never
    for file in (file for each in ("", ".*/") for file in run_dir.glob(f"{each}learner-*/{names.REPLAY_DIRECTORY}/*")):
        with contextlib.suppress(OSError):
            room += file.stat().st_size
    return room
