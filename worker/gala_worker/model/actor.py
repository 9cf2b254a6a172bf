"""The actor of a policy with `spec.policy.critic`, alone, for `gala.load` and `gala export`.

It is an ordinary policy for the observations without the privileged entries. Its values are meaningless.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gymnasium import Space, spaces
from torch import Tensor

from gala.spec import RunSpec
from gala_worker.model.networks.encoders import is_privileged
from gala_worker.model.networks.inputs import hide_entries
from gala_worker.model.networks.trunks import PRIVILEGED
from gala_worker.model.policy import PolicyNetwork, make_policy


def remove_critic(spec: RunSpec) -> RunSpec:
    """Return the spec of the actor alone."""
    # `true` would be refused if only the critic has a vector.
    normalises = False if spec.policy.normalize_observations is False else None
    encoders = tuple(each for each in spec.policy.encoders or () if not is_privileged(each, spec.policy)) or None
    policy = spec.policy.model_copy(update={"critic": None, "normalize_observations": normalises, "encoders": encoders})
    return spec.model_copy(update={"policy": policy})


def extract_actor(
    policy: PolicyNetwork, spec: RunSpec, observation_space: Space[Any], action_space: Space[Any]
) -> tuple[PolicyNetwork, spaces.Box]:
    """Return a copy of the actor of a run's policy, in evaluation mode, and its observation space."""
    assert spec.policy.critic is not None
    assert isinstance(observation_space, spaces.Box)
    space = hide_entries(observation_space, spec.policy.critic.privileged, PRIVILEGED)
    alone = remove_critic(spec).policy
    if policy.encoders is not None and not alone.encoders:  # only the critic has any
        space = hide_entries(policy.encoders.space, spec.policy.critic.privileged, PRIVILEGED)
    actor = make_policy(
        space, action_space, alone, seed=spec.seed, conventions=policy.conventions, algorithm=spec.algorithm
    )
    copy_actor(read_tensors(policy), actor)
    actor.set_guard(policy.guard)
    return actor.eval(), space


def read_tensors(policy: PolicyNetwork) -> dict[str, Tensor]:
    """Return all parameters and buffers of a policy by name, without copying them."""
    return {**dict(policy.named_parameters()), **dict(policy.named_buffers())}


def copy_actor(tensors: Mapping[str, Tensor], actor: PolicyNetwork) -> None:
    """Copy the actor's tensors of a whole policy into `actor`.

    Raises:
        ValueError: one is missing or has another shape.
    """
    for name, target in read_tensors(actor).items():
        source = tensors.get(name)
        if name.startswith(("critic_trunk.", "value_layers.", "value_head.", "critics.")) or (
            source is None and name in actor.frozen_tensors
        ):
            continue
        if source is not None and name.startswith("normalisation.") and source.ndim == 1:
            source = source[: len(target)]
        if source is None or source.shape != target.shape:
            raise ValueError(
                f"{name} is {'missing' if source is None else list(source.shape)} there and {list(target.shape)} here"
            )
        target.data = source.detach().to(target.dtype, copy=True)
