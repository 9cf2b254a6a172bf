"""The choice of the actor's and the critic's trunks for a spec and an observation space."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import numpy as np
from gymnasium import spaces

from gala.errors import Problem, SimulatorError, SpecError
from gala.formats.conventions import is_original
from gala_worker.environments.spaces.packing import EntrySpace, PackedSpace, RawSpace, list_entries
from gala_worker.model.networks.custom import CustomTrunk, make_custom_trunk
from gala_worker.model.networks.inputs import Feed, hide_entries
from gala_worker.model.networks.multi_input import MultiInputTrunk, PackedReader
from gala_worker.model.networks.network import (
    MIN_IMAGE_SIZE,
    MIN_SMALL_IMAGE_SIZE,
    Mlp,
    Nature32,
    SmallCnn,
    make_nature32,
)
from gala_worker.model.summary import describe_custom_inputs, describe_shapes

if TYPE_CHECKING:
    from gala.spec import Policy

Trunk = Nature32 | SmallCnn | Mlp | MultiInputTrunk | CustomTrunk

PRIVILEGED: Final = "spec.policy.critic.privileged"
_SMALLEST: Final = {"nature-32": MIN_IMAGE_SIZE, "small-cnn": MIN_SMALL_IMAGE_SIZE, "mlp": math.inf}
"""The shortest side of an image that each built-in network does not flatten."""


class TrunkPlan:
    """One trunk before it is built: its network, and its part of the observation."""

    def __init__(self, whole: spaces.Box, space: spaces.Box, policy: Policy, conventions: int, field: str) -> None:
        """Plan `policy.network` for the part `space` of observations in `whole`. `field` names it in errors."""
        self.space, self.field, self.requested = space, field, policy.network
        self._policy = policy
        images = [entry.space for entry in list_entries(space).values() if len(entry.space.shape) == 3]
        self.network = _choose_network(images, conventions) if policy.network == "auto" else policy.network
        self.is_custom = self.network not in _SMALLEST
        self.smallest = _SMALLEST.get(self.network, 0)
        self.convolved = [image for image in images if min(image.shape[1:]) >= self.smallest]
        is_flat = self.network in ("mlp", "small-cnn")
        reader = PackedReader(space, math.inf if is_flat else self.smallest) if isinstance(space, PackedSpace) else None
        is_vector = not isinstance(space, RawSpace) and (is_flat or len(space.shape) == 1)
        self.vector_size = reader.vector_size if reader else math.prod(space.shape) if is_vector else 0
        self.feed = Feed(reader, is_vector)
        if space is not whole:
            assert isinstance(whole, EntrySpace)
            seen = list_entries(space)
            hidden = [(name, whole.slices[name], it.space) for name, it in whole.entries.items() if name not in seen]
            self.feed = Feed(reader, is_vector, space, [whole.slices[name] for name in seen], hidden)

    def has_inputs_of(self, other: TrunkPlan) -> bool:
        """Return whether both trunks take the same tensor."""
        return self.space is other.space and self.vector_size == other.vector_size

    def build(self) -> Trunk:
        """Create the trunk with torch's global RNG. Raises: SimulatorError for an unusable custom network."""
        policy, reader = self._policy, self.feed.reader
        match self.network:
            case "nature-32" if reader is not None:
                return MultiInputTrunk(reader, normalises=policy.normalize_images)
            case "nature-32":
                return make_nature32(self.space, normalises=policy.normalize_images)
            case "small-cnn":
                is_scaled = policy.normalize_observations is False
                scales = [1.0 / 255.0 if image.dtype == np.uint8 and is_scaled else 1.0 for image in self.convolved]
                return SmallCnn(self.vector_size, [image.shape for image in self.convolved], scales)
            case "mlp":
                return Mlp(self.vector_size, policy.hidden_sizes, policy.activation)
            case _:
                return make_custom_trunk(policy, self.space, reader, self.field)


def plan_trunks(space: spaces.Box, policy: Policy, conventions: int) -> list[TrunkPlan]:
    """Return the actor's trunk and, unless they share it, the critic's. `space` has no action mask.

    Raises:
        SpecError: the settings do not suit the observations.
        SimulatorError: these simulators cannot give raw observations.
    """
    if policy.raw_observations and not isinstance(space, RawSpace):
        if isinstance(space, EntrySpace) or space.dtype != np.uint8:
            raise SimulatorError("spec.policy.rawObservations: these simulators convert their observations; remove it")
        space = RawSpace(list_entries(space))  # Atari's frames are bytes already
    critic = policy.critic
    seen = hide_entries(space, critic.privileged if critic else None, PRIVILEGED)
    plans = [TrunkPlan(space, seen, policy, conventions, "spec.policy.network")]
    if critic is not None:
        changes = {
            "network": critic.network or policy.network,
            "kwargs": policy.kwargs if critic.kwargs is None and critic.network is None else critic.kwargs or {},
            "hidden_sizes": critic.hidden_sizes or policy.hidden_sizes,
        }
        seen = hide_entries(space, critic.ignored, "spec.policy.critic.ignored")
        plans.append(
            TrunkPlan(space, seen, policy.model_copy(update=changes), conventions, "spec.policy.critic.network")
        )
    elif plans[0].network == "mlp" and policy.chosen_memory is None:
        plans *= 2
    _check_plans(plans, policy)
    return plans


def describe_trunks(plans: Sequence[TrunkPlan], policy: Policy) -> list[str]:
    """Return the notes on a separate critic and on the inputs of custom networks, for the network's summary."""
    notes, roles = [], {"the network": plans[0]}
    if (critic := policy.critic) is not None:
        notes.append(f"the critic is {plans[1].network} on {describe_shapes(plans[1].space)}")
        notes += [f"only the critic sees {', '.join(critic.privileged)}"] if critic.privileged else []
        notes += [f"only the actor sees {', '.join(critic.ignored)}"] if critic.ignored else []
        roles = {"the actor": plans[0], "the critic": plans[1]}
    if not policy.raw_observations and any(name.endswith("input_ids") for name in list_entries(plans[0].space)):
        notes.append("token ids are read as quantities; embed them with policy.encoders or policy.rawObservations")
    normalises = policy.normalize_observations is not False
    return notes + [
        f"{role} receives {describe_custom_inputs(plan.space, normalises=normalises)}"
        for role, plan in roles.items()
        if plan.is_custom
    ]


def _choose_network(images: Sequence[spaces.Box], conventions: int) -> str:
    """Return the built-in network that suits the largest image."""
    side = max((min(image.shape[1:]) for image in images), default=0)
    if side >= MIN_IMAGE_SIZE:
        return "nature-32"
    return "small-cnn" if side >= MIN_SMALL_IMAGE_SIZE and not is_original(conventions) else "mlp"


def _check_plans(plans: Sequence[TrunkPlan], policy: Policy) -> None:
    problems, actor = [], plans[0]
    for plan in dict.fromkeys(plans):
        if policy.raw_observations and not plan.is_custom:
            message = "must be a custom network, because spec.policy.rawObservations is set"
            remedy = "name one as package.module:name, or remove rawObservations"
        elif plan.network == "nature-32" and not plan.convolved:
            message = (
                f"needs images of at least {MIN_IMAGE_SIZE}x{MIN_IMAGE_SIZE} pixels, "
                f"but the environment's observations are {plan.space}"
            )
            remedy = "set mlp, or wrap the environment so that it returns such images as uint8"
        else:
            continue
        problems.append(Problem(path=plan.field, value=plan.requested, message=message, remedy=remedy))
    if policy.normalize_observations and not any(plan.vector_size for plan in plans):
        problems.append(
            Problem(
                path="spec.policy.normalizeObservations",
                value=True,
                message="does not apply to raw observations"
                if policy.raw_observations
                else "applies to vector observations only",
                remedy="remove it" if policy.raw_observations else "remove it; for images, use normalizeImages",
            )
        )
    if policy.normalize_images and actor.network != "nature-32":
        found = f"{actor.network} and {actor.space.dtype} {list(actor.space.shape)}"
        problems.append(
            Problem(
                path="spec.policy.normalizeImages",
                value=True,
                message=f"needs nature-32 and uint8 images, got {found}",
                remedy="set it to false",
            )
        )
    if problems:
        raise SpecError(problems)
