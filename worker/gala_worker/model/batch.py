"""A differentiable forward pass over recorded observations.

IMPALA learns from rollouts of other processes, and PPO makes several passes over a rollout while its parameters change.
Neither can reuse the activations from acting (see `cache`), so both recompute them here.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from gala_worker.model.policy import ActorCritic


class Replay(NamedTuple):
    """The policy's differentiable outputs for a whole rollout."""

    parameters: Tensor
    """[T, B, A'], the parameters of the action distributions."""
    values: Tensor
    """[T, B]"""


def forward_batch(
    policy: ActorCritic,
    observations: Tensor,
    starts: Tensor | None = None,
    state: Tensor | None = None,
    *,
    compute_type: torch.dtype = torch.float32,
) -> Replay:
    """Run `policy` with its current parameters on all observations, and return differentiable float32 outputs.

    A recurrent policy is unrolled over the T steps from `state`, which is treated as a constant and reset to zero where
    `starts` is true. Other policies ignore both and process all steps as one batch. The observation statistics are not
    updated. `compute_type` is the precision of the trunks, float32 or bfloat16, as during acting.

    Shapes: observations [T, B, ...], where T includes the bootstrap row if one was recorded; starts bool [T, B];
    state [B, H], or None for zeros. Returns parameters [T, B, A'] and values [T, B].

    Raises:
        ValueError: the shapes are inconsistent.
    """
    _check(policy, observations, starts, state)
    steps, batch = observations.shape[:2]
    flat = observations.flatten(0, 1)
    is_convolutional = policy.is_convolutional
    use_autocast = compute_type != torch.float32
    with torch.autocast(flat.device.type, compute_type, enabled=use_autocast):
        inputs, critic_inputs = policy.prepare_both(flat)
        features = policy.trunk(inputs)
        critic_features = None if policy.critic_trunk is None else policy.critic_trunk(critic_inputs)
        if is_convolutional:
            features = features.to(torch.float32)
        if policy.memory is None:
            output = policy.apply_heads(features, critic_features, None, None)
            parameters, values = output.parameters, output.value
        else:
            # As in the activation cache: after a convolutional trunk, the GRU is too small to gain from bfloat16.
            with torch.autocast(flat.device.type, compute_type, enabled=use_autocast and not is_convolutional):
                parameters, values = unroll_recurrent(
                    policy, features.unflatten(0, (steps, batch)), starts, state, critic_features
                )
    parameters = policy.apply_mask(parameters.reshape(steps, batch, -1), policy.extract_mask(observations))
    return Replay(parameters, values.reshape(steps, batch))


def unroll_recurrent(
    policy: ActorCritic,
    features: Tensor,
    starts: Tensor | None,
    state: Tensor | None,
    critic_features: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Run the GRU and the heads over features [T, B, H], and return parameters [T, B, A'] and values [T, B].

    The initial `state` is a constant: no gradient flows into earlier rollouts. `critic_features` [T * B, H'] are
    those of a separate critic.
    """
    states = []
    for t, step in enumerate(features):
        state = policy.advance_state(step, state, None if starts is None else starts[t])
        states.append(state)
    stacked = torch.stack(states)
    judged = stacked if critic_features is None else critic_features.reshape(*stacked.shape[:2], -1)
    return policy.compute_action_parameters(stacked), policy.compute_values(judged)


def _check(policy: ActorCritic, observations: Tensor, starts: Tensor | None, state: Tensor | None) -> None:
    if observations.ndim < 3 or min(observations.shape) < 1:
        raise ValueError(f"observations must be [T, B, ...] with no empty axis, got {list(observations.shape)}")
    steps, batch = observations.shape[:2]
    if starts is not None and (starts.shape != (steps, batch) or starts.dtype != torch.bool):
        raise ValueError(f"starts must be bool [T, B] = {[steps, batch]}, got {starts.dtype} {list(starts.shape)}")
    if state is not None and policy.memory is not None and state.shape != (batch, policy.memory.hidden_size):
        raise ValueError(f"state must be [B, H] = {[batch, policy.memory.hidden_size]}, got {list(state.shape)}")
