"""The rolling window's minibatches for a policy with memory. The host waits for a GPU in each of these functions.

A *sequence* is the part of an episode that lies in one view. It begins with the state that its first step was acted
with, and each step is replayed from there. A step's gradient therefore reaches as far back as its view and its episode
do. A minibatch is a set of steps, as without memory, but it takes them from few sequences.

Positions are those in a flattened array [H, V] of the window's `Contents`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from gala_worker.algorithms.ppo.window import Contents
from gala_worker.model import PolicyNetwork
from gala_worker.model.batch import Replay
from gala_worker.model.sequences import Sequences, find_first_steps
from gala_worker.rollout import Recording
from gala_worker.system.hardware.transfer import upload


def mark_sequences(contents: Contents, longest: int | None) -> Contents:
    """Return the contents with `Recording.firsts`, for sequences of at most `longest` steps to learn from."""
    rollout, recording = contents.rollout, contents.rollout.recording
    assert recording is not None
    begins = recording.starts.cpu().numpy().copy()
    is_step = rollout.valid if rollout.replayed is None else rollout.replayed
    begins[1:] |= ~is_step.cpu().numpy()  # the rows that fill up a shorter view are no steps of its episode
    if longest is not None:
        begins[-1 - longest :: -longest] = True
    firsts = find_first_steps(begins)
    return contents._replace(rollout=replace(rollout, recording=replace(recording, firsts=firsts)))


def draw_minibatches(contents: Contents, size: float, generator: torch.Generator) -> Iterator[Tensor]:
    """Yield minibatches of about `size` positions without end. A step's expected count is in proportion to its uses.

    For each epoch, sequences are drawn by the uses of their typical step, shuffled and joined. Their steps are then
    drawn by what remains of their own uses. The minibatches are equal parts of the result, because in a smaller one
    each step would weigh more. Both draws are systematic, so with equal uses an epoch has each step once.
    """
    recording, positions, uses = contents.rollout.recording, contents.samples.numpy(), contents.uses
    assert recording is not None
    assert recording.firsts is not None
    _, owners, lengths = np.unique(recording.firsts.ravel()[positions], return_inverse=True, return_counts=True)
    members = np.split(np.argsort(owners, kind="stable"), lengths.cumsum()[:-1])
    typical = np.bincount(owners, uses**2) / np.bincount(owners, uses)
    bounds, remains = typical.cumsum()[:-1] * (len(typical) / typical.sum()), uses / typical[owners]
    while True:
        first, second, turn = torch.rand(3, generator=generator).tolist()
        drawn = np.searchsorted(bounds, torch.randperm(len(typical), generator=generator).numpy() + first)
        joined = np.concatenate([members[index] for index in drawn])
        ends = remains[joined].cumsum()
        num = max(1, round(float(ends[-1])))
        steps = positions[joined[np.searchsorted(ends[:-1] * (num / ends[-1]), np.arange(num) + second)]]
        # Only an epoch's first minibatches may be due. The turn gives a sequence's late steps their chance in those.
        steps = np.roll(steps, int(turn * num))
        yield from torch.from_numpy(steps).tensor_split(max(1, min(num, round(num / size))))


def replay_steps(policy: PolicyNetwork, recording: Recording, chosen: Tensor, compute_type: torch.dtype) -> Replay:
    """Return the policy's present outputs [1, N] at the positions `chosen` [N]."""
    assert recording.firsts is not None
    assert recording.states is not None
    positions, width, device = chosen.cpu().numpy(), recording.firsts.shape[1], chosen.device
    firsts, owners = np.unique(recording.firsts.ravel()[positions], return_inverse=True)
    depths, lengths = (positions - firsts[owners]) // width, np.zeros_like(firsts)
    np.maximum.at(lengths, owners, depths + 1)
    offsets, heads = lengths.cumsum() - lengths, upload(firsts, device)
    rows = np.repeat(firsts - offsets * width, lengths) + np.arange(lengths.sum()) * width
    inputs = policy.prepare_inputs(recording.observations.flatten(0, 1).index_select(0, upload(rows, device)))
    state, starts = (each.flatten(0, 1).index_select(0, heads) for each in (recording.states, recording.starts))
    output = policy.run(inputs, state, starts, compute_type, sequences=Sequences(offsets, lengths, 1))
    wanted = upload(offsets[owners] + depths, device)
    return Replay(output.parameters.index_select(0, wanted)[None], output.value.index_select(0, wanted)[None])
