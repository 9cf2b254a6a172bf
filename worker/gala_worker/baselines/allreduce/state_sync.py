"""State synchronisation, parameter checksums and the all-reduce buffer of synchronous A2C.

`a2c` creates a `StateSync` for every new group and a `ReduceBuffer` for every rollout.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor

from gala import names
from gala_worker.algorithms.base import Setup
from gala_worker.baselines.allreduce.process_group import ProcessGroup
from gala_worker.checkpointing.state import Counters

_CHECKSUM_RANGE: Final = 1 << 24
"""Integers below this are exact in float32, so summing one with zeros preserves it."""


class StateSync:
    """A broadcast of the most advanced rank's parameters, optimiser state and counters to all ranks.

    Its frozen tensors follow if another rank has different ones, as after a change of the constructor's weights.
    """

    def __init__(
        self, group: ProcessGroup, setup: Setup, optimizer_state: Mapping[str, Tensor], counters: Counters
    ) -> None:
        most_advanced = max(
            group.welcome.members, key=lambda member: (member.global_steps, member.updates, -member.rank)
        )
        self.source = most_advanced.rank
        self._rank, self._flat = setup.me.rank, setup.flat
        self._targets = [setup.flat.vector, *optimizer_state.values()]
        self._sends_frozen = len({member.frozen for member in group.welcome.members}) > 1
        if self._sends_frozen:
            self._targets.append(setup.flat.gather())
        numbers = torch.zeros(1 + names.MAX_LEARNERS, dtype=torch.int64)
        numbers[0] = counters.updates
        for rank, steps in counters.progress.items():
            numbers[1 + rank] = steps
        self._tensors = [tensor.detach().to(group.device, copy=True) for tensor in (*self._targets, numbers)]
        self.exchanges = [group.broadcast(tensor, most_advanced.rank) for tensor in self._tensors]
        # A barrier: it tells the source that all ranks have the state, so that it may exit.
        self.exchanges.append(group.all_reduce(torch.zeros(1, device=group.device)))

    def adopt(self, counters: Counters) -> None:
        """Copy the received state into this rank's tensors and `counters`."""
        if self.source == self._rank:
            return
        for target, tensor in zip(self._targets, self._tensors[:-1], strict=True):
            target.copy_(tensor)
        if self._sends_frozen:
            self._flat.load_frozen(self._targets[-1])
        numbers = self._tensors[-1].tolist()
        counters.updates = numbers[0]
        counters.progress = {rank: steps for rank, steps in enumerate(numbers[1:]) if steps}
        counters.adopt_steps(counters.progress.get(self._rank, 0))


class ReduceBuffer:
    """The float32 vector that one all-reduce sums over all ranks, with named views of its parts.

    In `steps` and `checksums`, both [ranks], each rank writes only its entry, so the sum acts as an all-gather.
    """

    def __init__(self, group: ProcessGroup, num_parameters: int, num_statistics: int) -> None:
        sizes = [num_parameters, len(group.ranks), len(group.ranks), num_statistics]
        self.vector = torch.zeros(sum(sizes), device=group.device)
        self.gradient, self.steps, self.checksums, self.statistics = torch.split(self.vector, sizes)


def compute_checksum(vector: Tensor) -> int:
    """Return a checksum of the bits of a float32 vector [N]: an integer below 2^24, which is exact in float32."""
    return int(vector.view(torch.int32).sum(dtype=torch.int64)) % _CHECKSUM_RANGE
