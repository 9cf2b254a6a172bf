"""A memory's forward pass over recorded steps, as padded batches of sequences that each lie within one episode."""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.environments.base import Flags
from gala_worker.environments.spaces.tensors import upload
from gala_worker.model.networks.memory import Memory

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


def run_sequences(memory: Memory, features: Tensor, states: Tensor, sequences: Sequences) -> Tensor:
    """Return the outputs [N, H] for features [N, F], given the state [K, S] before each sequence."""
    firsts, lengths, stride = sequences
    device, left = features.device, np.argsort(-lengths, kind="stable")
    outputs, places, offset = [], np.empty(len(features), np.intp), 0
    while len(left):
        steps = np.arange(lengths[left[0]])[:, None]
        count = np.count_nonzero(len(steps) * np.arange(1, len(left) + 1) <= MAX_PADDING * lengths[left].cumsum())
        batch, left = left[:count], left[count:]
        # A shorter sequence repeats its last step. No earlier output depends on that, and the later ones are dropped.
        rows = (firsts[batch] + np.minimum(steps, lengths[batch] - 1) * stride).ravel()
        real = np.flatnonzero(steps < lengths[batch])
        places[rows[real]], offset = offset + real, offset + len(rows)
        padded = features.index_select(0, upload(rows, device)).view(len(steps), len(batch), -1)
        outputs.append(memory.sequence(padded, states.index_select(0, upload(batch, device))).flatten(0, 1))
    return torch.cat(outputs).index_select(0, upload(places, device))
