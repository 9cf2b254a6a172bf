"""A differentiable forward pass over recorded observations.

IMPALA learns from rollouts of other processes, and PPO makes several passes over a rollout while its parameters change.
Neither can reuse the activations from acting (see `cache`), so both recompute them here.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from gala_worker.model.policy import PolicyNetwork, PolicyOutput


class Replay(NamedTuple):
    """The policy's differentiable outputs for a whole rollout."""

    parameters: Tensor
    """[T, B, A'], the parameters of the action distributions."""
    values: Tensor
    """[T, B]"""


def split_steps(output: PolicyOutput, shape: torch.Size) -> Replay:
    """Arrange the outputs for T * B rows, time first, in the `shape` [T, B]."""
    return Replay(output.parameters.reshape(*shape, -1), output.value.reshape(shape))


def forward_batch(
    policy: PolicyNetwork,
    observations: Tensor,
    starts: Tensor | None = None,
    state: Tensor | None = None,
    *,
    compute_type: torch.dtype = torch.float32,
) -> Replay:
    """Run `policy` with its current parameters on all observations, and return differentiable float32 outputs.

    A recurrent policy is unrolled over the T steps from `state`, which is treated as a constant and reset where
    `starts` is true. Other policies ignore both and process all steps as one batch. The observation statistics are not
    updated. `compute_type` is the precision of the trunks, float32 or bfloat16, as during acting.

    Shapes: observations [T, B, ...], where T includes the bootstrap row if one was recorded; starts bool [T, B];
    state [B, H], or None for the initial one.
    """
    shape = observations.shape[:2]
    starts = observations.new_zeros(shape, dtype=torch.bool) if starts is None and policy.memory is not None else starts
    return split_steps(
        policy.run(policy.prepare_inputs(observations.flatten(0, 1)), state, starts, compute_type), shape
    )
