"""Batches of transitions for users' code: a network's auxiliary loss, and a callback's training rewards."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from gala_worker.model.policy import ActorCritic


class Transitions(NamedTuple):
    """N steps of any simulators, in no order, on the learner's device. All tensors are copies."""

    observations: Any
    """[N, ...] in the form that a custom network receives: a tensor, or dictionaries and tuples of them."""
    actions: Tensor
    """[N, ...] as the policy sampled them: choices from 0, or unclipped numbers for which the bounds are -1 and 1."""
    next_observations: Any
    """Like `observations`, which they repeat where the episode has `ended`."""
    ended: Tensor
    """bool [N]: the step was the last of its episode, by termination or by a time limit."""


def select_transitions(
    policy: ActorCritic, observations: Tensor, actions: Tensor, ended: Tensor, positions: Tensor, *, normalised: bool
) -> Transitions:
    """Return the transitions at `positions` [N] of a flattened array [T, B].

    Shapes: observations [T + 1, B, ...] as they were recorded; actions [T, B, ...]; ended bool [T, B].

    Args:
        normalised: scale vectors as the policy does, instead of leaving them in the environment's units.
    """
    is_last, rows = ended.flatten()[positions], observations.flatten(0, 1)
    following = torch.where(is_last, positions, positions + ended.shape[1])
    before, after = (policy.convert_for_user(rows[each], normalised=normalised) for each in (positions, following))
    return Transitions(before, actions.flatten(0, 1)[positions], after, is_last)
