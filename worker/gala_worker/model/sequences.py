"""A memory's forward pass over recorded steps, as padded batches of sequences that each lie within one episode."""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.environments.base import Flags
from gala_worker.model.networks.memory import CustomMemory, MemoryModule
from gala_worker.system.hardware.transfer import upload

Indices = npt.NDArray[np.intp]

MAX_PADDING: Final = 3
"""A batch has at most this many rows for each real step. Shorter sequences go into a further batch."""


class Sequences(NamedTuple):
    """K sequences that cover N rows. Step t of sequence k is in row `firsts[k] + t * stride`."""

    firsts: Indices
    lengths: Indices
    stride: int


def find_first_steps(begins: Flags) -> Indices:
    """Return for each step [T, B] the flat position of its sequence's first. Row 0 and `begins` [T, B] start one."""
    positions = np.arange(begins.size).reshape(begins.shape)
    firsts: Indices = np.maximum.accumulate(np.where(begins, positions, positions[0]))
    return firsts


def cut_at_starts(starts: Flags) -> Sequences:
    """Return the sequences in a flattened array [T, B] whose episodes begin at `starts` [T, B]."""
    firsts, lengths = np.unique(find_first_steps(starts), return_counts=True)
    return Sequences(firsts, lengths, starts.shape[1])


def run_sequences(
    memory: MemoryModule, features: Tensor, states: Tensor, starts: Tensor, sequences: Sequences
) -> Tensor:
    """Return the outputs [N, H] for features [N, F], given each sequence's state [K, S] and whether it `starts` [K].

    A user's module may count an episode's steps, so no sequence that begins within an episode is padded for it.
    """
    firsts, lengths, stride = sequences
    device, left = features.device, np.argsort(-lengths, kind="stable")
    outputs, places, offset = [], np.empty(len(features), np.intp), 0
    only_steps = isinstance(memory, CustomMemory) and not hasattr(memory.body, "sequence")
    may_pad = starts.cpu().numpy() if isinstance(memory, CustomMemory) and not only_steps else np.ones(len(left), bool)
    while len(left):
        steps = np.arange(lengths[left[0]])[:, None]
        batch = left[may_pad[left] | (lengths[left] == len(steps))]
        batch = batch[len(steps) * np.arange(1, len(batch) + 1) <= MAX_PADDING * lengths[batch].cumsum()]
        left, is_real = left[~np.isin(left, batch)], steps < lengths[batch]
        # A shorter sequence repeats its last step. No earlier output depends on that, and the later ones are dropped.
        rows = (firsts[batch] + np.minimum(steps, lengths[batch] - 1) * stride).ravel()
        padded = features.index_select(0, upload(rows, device)).view(len(steps), len(batch), -1)
        state, real = states.index_select(0, upload(batch, device)), np.flatnonzero(is_real)
        places[rows[real]] = offset + (np.arange(len(real)) if only_steps else real)
        offset += len(real if only_steps else rows)
        if not only_steps:
            outputs.append(memory.sequence(padded, state).flatten(0, 1))
            continue
        for each, count in zip(padded, is_real.sum(1).tolist(), strict=True):
            output, state = memory.step(each[:count], state[:count])
            outputs.append(output)
    return torch.cat(outputs).index_select(0, upload(places, device))
