"""Batches of transitions for users' code: a network's auxiliary loss, and a callback's training rewards."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.model.policy import PolicyNetwork
from gala_worker.system.hardware.transfer import upload


class RawOutcomes(NamedTuple):
    """The results of T steps in B simulators as the environment gave them, on the host."""

    rewards: npt.NDArray[np.float32]
    """[T, B]"""
    last_observations: Mapping[int, npt.NDArray[Any]]
    """The last observations of episodes, by the position of their last step in a flattened array [T, B]."""


class _Unpacked(NamedTuple):
    observations: Any
    """[N, ...] in the form that a custom network receives: a tensor, or dictionaries and tuples of them."""
    actions: Tensor
    """[N, ...] as the policy sampled them: choices from 0, or unclipped numbers for which the bounds are -1 and 1."""
    next_observations: Any
    """Like `observations`, which they repeat where the episode has `ended`."""
    ended: Tensor
    """bool [N]: the step was the last of its episode, by termination or by a time limit."""


class Transitions(_Unpacked):
    """N steps of any simulators, in no order, on the learner's device. All tensors are copies.

    As a tuple it has `observations`, `actions`, `next_observations` and `ended`. The other fields are attributes.
    """

    real_next_observations: Any
    """Like `next_observations`, but with an episode's last observation, if the environment gave a valid, finite one."""
    rewards: Tensor
    """[N], the environment's."""
    privileged: Mapping[str, Tensor]
    """[N, ...] by key: the entries of the observation that only the critic sees, in the environment's units."""
    real_next_privileged: Mapping[str, Tensor]

    def __getattribute__(self, name: str) -> Any:
        object.__getattribute__(self, "__dict__").setdefault("_read", set()).add(name)
        return object.__getattribute__(self, name)


def pop_read_fields(transitions: Transitions) -> set[str]:
    """Return the attributes that have been read by name since the last call."""
    read: set[str] = vars(transitions).pop("_read")
    return read


class _Entries(dict[Any, Any]):
    """The actor's entries of an observation. Privileged ones can be looked up too, but are not among its keys."""

    privileged: Mapping[str, Tensor]

    def __missing__(self, key: Any) -> Tensor:
        return self.privileged[key]


def select_transitions(
    policy: PolicyNetwork,
    observations: Tensor,
    actions: Tensor,
    ended: Tensor,
    positions: Tensor,
    outcomes: RawOutcomes,
    *,
    normalised: bool,
) -> Transitions:
    """Return the transitions at `positions` [N] of a flattened array [T, B].

    Shapes: observations [T + 1, B, ...] as they were recorded; actions [T, B, ...]; ended bool [T, B].

    Args:
        normalised: scale vectors as the policy does, instead of leaving them in the environment's units.
    """

    def convert(rows: Tensor) -> tuple[Any, Mapping[str, Tensor]]:
        seen, privileged = policy.convert_for_user(rows, normalised=normalised), policy.extract_privileged(rows)
        if privileged and isinstance(seen, dict):
            seen = _Entries(seen)
            seen.privileged = privileged
        return seen, privileged

    is_last, rows, on_host = ended.flatten()[positions], observations.flatten(0, 1), positions.cpu().numpy()
    following = rows[torch.where(is_last, positions, positions + ended.shape[1])]
    before, privileged = convert(rows[positions])
    transitions = Transitions(before, actions.flatten(0, 1)[positions], convert(following)[0], is_last)
    if len(known := np.flatnonzero(np.isin(on_host, list(outcomes.last_observations)))):
        last = np.stack([outcomes.last_observations[position] for position in on_host[known].tolist()])
        following[upload(known, rows.device)] = upload(last, rows.device)
    transitions.real_next_observations, transitions.real_next_privileged = convert(following)
    transitions.rewards, transitions.privileged = upload(outcomes.rewards.ravel()[on_host], rows.device), privileged
    return transitions
