"""The policy network, and its forward pass from observations to action-distribution parameters and values.

    encode            the frozen encoders, once for each observation; rollouts store the result
    prepare_inputs    split off the action mask -> unpack each trunk's entries -> normalise
    run               trunks -> `apply_heads`: memory -> policy head -> action mask; value head
    actions           the distribution, which samples and evaluates actions from the parameters

Acting, learning and export all use these methods. A fast path hands `run` a function in place of the actor's trunk.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import gymnasium
import torch
from torch import Tensor, nn

from gala.algorithms import ALGORITHMS, GALA_A2C, NEEDS_VECTORS, UNKNOWN
from gala.errors import Problem, SimulatorError, SpecError
from gala.formats.conventions import CURRENT, unwraps
from gala.spec import RunSpec
from gala.spec.policy import MIN_CRITIC_WIDTH, Critic
from gala.spec.policy import Memory as MemorySettings
from gala_worker.environments.creation.control.correction import restore_spaces
from gala_worker.environments.spaces.actions import count_mask_flags, describe_unsquashable
from gala_worker.environments.spaces.layout import describe_action_layout, describe_layout
from gala_worker.environments.spaces.packing import MaskedSpace, list_entries
from gala_worker.environments.spaces.stored import OWN_SPACES, EnvironmentSpaces
from gala_worker.model.distributions import (
    ActionDistribution,
    DiagonalGaussian,
    SquashedGaussian,
    StateDependentGaussian,
    make_distribution,
    mask_logits,
)
from gala_worker.model.flat import ModelDescription
from gala_worker.model.guard import Guard
from gala_worker.model.networks.critics import Critics
from gala_worker.model.networks.custom import CustomTrunk, convert_inputs
from gala_worker.model.networks.encoders import Encoders
from gala_worker.model.networks.inputs import Feed, hide_entries
from gala_worker.model.networks.memory import CustomMemory, Lstm, MemoryModule, make_memory
from gala_worker.model.networks.multi_input import MultiInputTrunk
from gala_worker.model.networks.network import Mlp, Nature32, init_orthogonal
from gala_worker.model.networks.trunks import PRIVILEGED, describe_trunks, plan_trunks
from gala_worker.model.networks.trunks import Trunk as Trunk
from gala_worker.model.networks.world import World
from gala_worker.model.normalisation.images import FloatImageNormalisation, ImageNormalisation, measure_statistics
from gala_worker.model.normalisation.vectors import RunningNormalisation
from gala_worker.model.sequences import Sequences, cut_at_starts, run_sequences
from gala_worker.model.summary import NetworkSummary, summarise_network
from gala_worker.old_pickles import Migrated
from gala_worker.system.hardware.transfer import upload

if TYPE_CHECKING:
    from gala.spec import Policy

POLICY_GAIN = 0.01
VALUE_GAIN = 1.0
EMPTY = torch.empty(0)


class Inputs(NamedTuple):
    """The inputs [N, ...] of the two trunks, which may be the same tensor, and the legal actions, bool [N, A]."""

    actor: Tensor
    critic: Tensor
    mask: Tensor | None


class PolicyOutput(NamedTuple):
    """The outputs of one forward pass; float32 whatever the precision of the trunks."""

    parameters: Tensor
    """[N, A'], the parameters of the action distribution, with the action mask applied."""
    value: Tensor
    """[N], or `EMPTY` if it was not asked for."""
    state: Tensor | None
    """[B, S], the recurrent state after a single step; None for a feed-forward policy."""


class PolicyNetwork(Migrated, nn.Module):
    """An actor: a trunk, an optional memory and a policy head. Each subclass adds what its algorithm judges actions by.

    That part may have a trunk of its own, which has no memory. The names of the submodules are tensor names in
    checkpoints and models, and their order is that of the flat vector.

    If the two trunks have different inputs, the observation statistics cover the actor's vector and then the critic's.

    All methods take the observations that `encode` has returned. Those of a `MaskedSpace` end with an action mask.
    """

    encoders: Encoders | None
    normalisation: RunningNormalisation | None
    vector_sizes: Mapping[str, int]
    """Those of the entries with which the normalised vector begins."""
    critic_trunk: Trunk | None
    memory: MemoryModule | None
    policy_head: nn.Linear
    log_std: nn.Parameter | None
    """[D] for Box actions, or [H, D] with state-dependent exploration."""
    summary: NetworkSummary
    """Set by `make_policy`, like `model_description`."""
    model_description: ModelDescription
    guard: Guard | None = None
    """That of a trained correction. It is for those who act with the policy; the forward pass ignores it."""

    def __init__(
        self,
        trunk: Trunk,
        actions: ActionDistribution,
        *,
        critic_trunk: Trunk | None = None,
        feeds: Sequence[Feed],
        memory: MemorySettings | None = None,
        head_sizes: Sequence[int] = (),
        activation: str = "tanh",
        initial_log_std: float = 0.0,
        noise_steps: int | None = None,
        normalisation: RunningNormalisation | None = None,
        masked_space: MaskedSpace | None = None,
        conventions: int = CURRENT,
        encoders: Encoders | None = None,
    ) -> None:
        """Assemble the policy.

        Args:
            feeds: the actor's and, if its inputs differ, the critic's.
            noise_steps: the steps between samples of the weights of state-dependent exploration; None without it.
            masked_space: required for observations that end with an action mask.
            conventions: the version of the treatment of spaces that the policy was built with.
        """
        super().__init__()
        size = trunk.num_features
        self.conventions = conventions
        self._masked = masked_space
        self.actions = actions
        self.feeds = tuple(feeds)
        self.reader = self.feeds[0].reader
        self.normalisation = normalisation
        self.trunk = trunk
        self.critic_trunk = critic_trunk
        self.memory = None if memory is None else make_memory(memory, size)
        size = size if self.memory is None else self.memory.num_outputs
        self.policy_layers = Mlp(size, head_sizes, activation) if head_sizes else None
        self._add_heads((size, *head_sizes)[-1], size if critic_trunk is None else critic_trunk.num_features)
        self._add_noise(initial_log_std, noise_steps)
        custom = [(name, each) for name, each in self.named_children() if isinstance(each, CustomTrunk | CustomMemory)]
        self.frozen_tensors = frozenset(f"{prefix}.{name}" for prefix, each in custom for name in each.frozen_tensors)
        """The names of the parameters and buffers that are not trained, nor as a rule sent; see `FlatState`."""
        self.encoders = encoders
        if encoders is not None:
            self.frozen_tensors |= encoders.list_tensor_names()
        self.sent_tensors = frozenset(f"{prefix}.{name}" for prefix, each in custom for name in each.sent_tensors)
        """The `frozen_tensors` that are sent all the same, because they differ between learners."""
        self.thawed_tensors: frozenset[str] = frozenset()
        """The parameters that are frozen for now but no `frozen_tensors`, because the run's code may unfreeze them."""

    def _add_heads(self, size: int, critic_size: int) -> None:
        """Add `policy_head`, which reads `size` features, and any heads that read `critic_size` features."""
        raise NotImplementedError

    def _add_noise(self, log_std: float, noise_steps: int | None) -> None:
        """Give continuous actions their first standard deviations."""
        actions = self.actions
        if not (num_gaussian := actions.num_parameters - actions.num_outputs):
            self.log_std = None
        elif noise_steps is None:
            self.log_std = nn.Parameter(torch.full((num_gaussian,), log_std))
        else:
            assert isinstance(actions, DiagonalGaussian)
            self.log_std = nn.Parameter(torch.full((self.policy_head.in_features, actions.num_outputs), log_std))
            self.actions = StateDependentGaussian(actions, self.log_std, noise_steps)

    def set_guard(self, guard: Guard | None) -> None:
        """Set `guard`. One that blocks everything also mutes `actions`, for programs that step the simulators."""
        self.guard, self.actions.is_muted = guard, guard is not None and guard.blocks_all

    def encode(self, observations: Any) -> Tensor:
        """Return the simulators' observations [B, ...] as a tensor on the device, after the frozen encoders if any."""
        device = self.device
        rows = observations if self.encoders is None else self.encoders.encode(observations, device)
        return torch.as_tensor(rows, device=device)

    def forward(self, observations: Tensor, state: Tensor | None = None, starts: Tensor | None = None) -> PolicyOutput:
        """Run the policy for one step of every simulator.

        Shapes: observations [B, ...]; state [B, S] and starts bool [B], which only recurrent policies use. Where
        `starts` is true, the observation is the first of an episode and the recurrent state is reset.
        """
        inputs = self.prepare_inputs(observations)
        if self.critic_trunk is None:
            return self.run(inputs, state, starts)
        value = self.run_critic(inputs.critic)
        return self.run(inputs, state, starts, with_value=False)._replace(value=value)

    def run(
        self,
        inputs: Inputs,
        state: Tensor | None = None,
        starts: Tensor | None = None,
        compute_type: torch.dtype = torch.float32,
        *,
        trunk: Callable[[Tensor], Tensor] | None = None,
        with_value: bool = True,
        sequences: Sequences | None = None,
    ) -> PolicyOutput:
        """Run the policy on N prepared rows: one step as in `forward`, or, with starts [T, B], T steps, time first.

        Args:
            compute_type: the precision of the trunks, float32 or bfloat16.
            trunk: returns the features [N, H] that the actor's trunk would, for example from a cache.
            sequences: K sequences that the rows form instead. `state` [K, S] and `starts` [K] are their first steps'.
        """
        critic_trunk = self.critic_trunk if with_value else None
        with self._autocast(compute_type):
            features = (self.trunk if trunk is None else trunk)(inputs.actor)
            critic_features = None if critic_trunk is None else critic_trunk(inputs.critic)
        if compute_type != torch.float32 and self.is_convolutional:  # the rest is too small to gain from bfloat16
            features, compute_type = features.to(torch.float32), torch.float32
        with self._autocast(compute_type):
            return self.apply_heads(
                features, critic_features, state, starts, inputs.mask, with_value=with_value, sequences=sequences
            )

    def apply_heads(
        self,
        features: Tensor,
        critic_features: Tensor | None,
        state: Tensor | None,
        starts: Tensor | None,
        mask: Tensor | None = None,
        *,
        with_value: bool = True,
        sequences: Sequences | None = None,
    ) -> PolicyOutput:
        """Run the stages after the trunks on their features [N, H]. `critic_features` is None for a shared trunk."""
        if self.memory is not None:
            with _disable_autocast(features.device.type):  # rounding errors would add up over the steps
                features, state = self._apply_memory(features, state, starts, sequences)
        parameters = self.compute_action_parameters(features)
        if mask is not None:
            parameters = mask_logits(parameters, mask, self.actions.num_switches)
        value = self.compute_values(features if critic_features is None else critic_features) if with_value else EMPTY
        return PolicyOutput(parameters, value, state)

    def run_critic(self, inputs: Tensor, compute_type: torch.dtype = torch.float32) -> Tensor:
        """Return the values [N] of a separate critic for its prepared inputs [N, ...], without running the actor."""
        assert self.critic_trunk is not None
        with self._autocast(compute_type):
            return self.compute_values(self.critic_trunk(inputs))

    def _autocast(self, compute_type: torch.dtype) -> AbstractContextManager[object]:
        return nullcontext() if compute_type == torch.float32 else torch.autocast(self.device.type, compute_type)

    @property
    def is_convolutional(self) -> bool:
        """Whether both heads share a trunk that is built from `Nature32`."""
        return self.critic_trunk is None and isinstance(self.trunk, Nature32 | MultiInputTrunk)

    def prepare(self, observations: Tensor) -> Tensor:
        """Convert observations [B, ...] to the actor's inputs: flattened, normalised vectors and unchanged images."""
        return self.prepare_inputs(observations).actor

    def prepare_inputs(self, observations: Tensor) -> Inputs:
        """Convert encoded observations [N, ...] to the inputs of `run`, which may be views of them."""
        parts, vectors = self._select(observations)
        if self.normalisation is not None:
            first, last = vectors[0], vectors[-1]
            if len(vectors) == 2 and first is not None and last is not None:
                vectors = [*self.normalisation(torch.cat((first, last), 1)).split([first.shape[1], last.shape[1]], 1)]
            else:
                vectors = [None if vector is None else self.normalisation(vector) for vector in vectors]
        inputs = [
            feed.build_inputs(vector, part) for feed, vector, part in zip(self.feeds, vectors, parts, strict=True)
        ]
        return Inputs(inputs[0], inputs[-1], self.extract_mask(observations))

    def convert_for_user(self, observations: Tensor, *, normalised: bool) -> Any:
        """Return the actor's part of observations [B, ...] in the form that a custom network receives."""
        if normalised:
            inputs = self.prepare(observations)
        else:
            parts, vectors = self._select(observations)
            inputs = self.feeds[0].build_inputs(vectors[0], parts[0])
        return convert_inputs(
            inputs, self.reader, self.trunk.raw_space if isinstance(self.trunk, CustomTrunk) else None
        )

    def extract_privileged(self, observations: Tensor) -> dict[str, Tensor]:
        """Return a copy [B, ...] of each entry of observations [B, N] that the actor does not see, by its name."""
        return self.feeds[0].extract_hidden(observations)

    def input_vector(self, inputs: Tensor) -> Tensor:
        """Return the vector [..., D] within trunk inputs from `prepare`. Not for image-only observations."""
        return inputs if self.reader is None else self.reader.input_vector(inputs)

    def extract_vector(self, observations: Tensor) -> Tensor | None:
        """Return the float32 vector [B, D] of observations [B, ...], or None if they are raw or images only."""
        vectors = [vector for vector in self._select(observations)[1] if vector is not None]
        return torch.cat(vectors, 1) if len(vectors) > 1 else next(iter(vectors), None)

    def _select(self, observations: Tensor) -> tuple[list[Tensor], list[Tensor | None]]:
        """Return each feed's part of observations [B, ...], and the part's vector."""
        observations = self._strip_mask(observations)
        parts = [feed.select(observations) for feed in self.feeds]
        return parts, [feed.extract_vector(part) for feed, part in zip(self.feeds, parts, strict=True)]

    def extract_mask(self, observations: Tensor) -> Tensor | None:
        """Return the legal actions, bool [..., A], of observations [..., N], or None if the environment has no mask."""
        return None if self._masked is None else observations[..., -self._masked.mask_size :] != 0

    def _strip_mask(self, observations: Tensor) -> Tensor:
        """Return observations [B, ...] as they would be without an action mask."""
        if self._masked is None:
            return observations
        rows, shape = observations[:, : -self._masked.mask_size], self._masked.inner.shape
        return rows if len(shape) == 1 else rows.contiguous().view(-1, *shape)

    def _apply_memory(
        self, features: Tensor, state: Tensor | None, starts: Tensor | None, sequences: Sequences | None
    ) -> tuple[Tensor, Tensor | None]:
        """Return the heads' inputs [N, H], and the last state [B, S] if the rows are run step by step; see `run`."""
        memory = self.memory
        assert memory is not None
        # NaN features from a non-finite observation would stay in the recurrent state until the episode ends. The
        # trunk's gradient is NaN either way, so the update is still skipped.
        features, initial = features.to(torch.float32).nan_to_num(0.0), memory.initial_state().to(features.device)

        def reset(state: Tensor | None, starts: Tensor | None) -> Tensor:
            state = initial.expand((features if starts is None else starts).shape[0], -1) if state is None else state
            return state if starts is None else torch.where(starts.unsqueeze(-1), initial, state)

        if sequences is not None:
            assert starts is not None
            return run_sequences(memory, features, reset(state, starts), starts, sequences), None
        if starts is None or starts.ndim < 2:
            return memory.step(features, reset(state, starts))
        # Finding the sequences would make the host wait for a GPU, and change the rounding of a GRU's seeded runs.
        if isinstance(memory, CustomMemory) or (isinstance(memory, Lstm) and features.device.type == "cpu"):
            sequences = cut_at_starts(starts.cpu().numpy())
            firsts = upload(sequences.firsts, features.device)
            state, starts = None if state is None else state[firsts % sequences.stride], starts.flatten()[firsts]
            return run_sequences(memory, features, reset(state, starts), starts, sequences), None
        outputs = []
        for step, start in zip(torch.unflatten(features, 0, starts.shape), starts, strict=True):
            output, state = memory.step(step, reset(state, start))
            outputs.append(output)
        return torch.cat(outputs), state

    def compute_action_parameters(self, features: Tensor) -> Tensor:
        """Return the action-distribution parameters [..., A'] for the actor's features [..., H].

        The heads always run in float32: they cost almost nothing, and bfloat16 would round a value of 100 to the
        nearest 0.5.
        """
        with _disable_autocast(features.device.type):
            if self.policy_layers is not None:
                features = self.policy_layers(features.to(torch.float32))
            parameters: Tensor = self.policy_head(features.to(torch.float32))
            if isinstance(self.actions, StateDependentGaussian):
                return self.actions.make_parameters(parameters, features.to(torch.float32))
        if self.log_std is None:
            return parameters
        return torch.cat((parameters, self.log_std.expand(*parameters.shape[:-1], -1)), -1)

    def compute_values(self, features: Tensor) -> Tensor:
        """Return the float32 values [...] for the critic's features [..., H]; `EMPTY` without a value head."""
        return EMPTY

    @property
    def device(self) -> torch.device:
        """The device of the parameters."""
        return self.policy_head.weight.device

    def initial_state(self, batch_size: int) -> Tensor | None:
        """Return the initial recurrent state [B, S], or None for a feed-forward policy."""
        if self.memory is None:
            return None
        return self.memory.initial_state().detach().to(self.device).repeat(batch_size, 1)

    def restart_memory(self, state: Tensor | None, rows: Tensor) -> Tensor | None:
        """Return the recurrent state [B, S] with the initial one in these rows, bool [B]."""
        return (
            None if (initial := self.initial_state(1)) is None or state is None else initial.where(rows[:, None], state)
        )

    def observe(self, observations: Tensor, valid: Tensor | None = None) -> None:
        """Add observations [N, ...], or their rows where `valid` (bool [N]) is true, to the observation statistics.

        For training only. Does nothing if the policy does not normalise. Graphs of earlier forward passes stay valid.
        """
        if self.normalisation is not None and (vector := self.extract_vector(observations)) is not None:
            self.normalisation.update(vector, valid)

    @property
    def needs_calibration(self) -> bool:
        """Whether a newly initialised policy needs `measure_images`."""
        return any(isinstance(module, ImageNormalisation | FloatImageNormalisation) for module in self.modules())

    @property
    def needs_float32(self) -> bool:
        """Whether the policy has statistics in the environment's units, for which bfloat16 is too coarse."""
        return any(isinstance(module, RunningNormalisation | FloatImageNormalisation) for module in self.modules())

    def measure_images(self, batches: Iterable[Tensor]) -> None:
        """Set the image normalisation statistics from batches of observations [B, ...] on the CPU."""
        trunks = zip((self.trunk, self.critic_trunk), (self.feeds[0], self.feeds[-1]), strict=True)
        convolutional = [(trunk, feed) for trunk, feed in trunks if isinstance(trunk, Nature32 | MultiInputTrunk)]
        encoders = [module for trunk, _ in convolutional for module in trunk.modules() if isinstance(module, Nature32)]

        def list_images(observations: Tensor) -> list[Tensor]:
            images = []
            for _, feed in convolutional:
                part = feed.select(self._strip_mask(observations))
                images += [part] if feed.reader is None else feed.reader.input_images(part)
            return images

        measure_statistics([encoder.normalisation for encoder in encoders], map(list_images, batches))

    def gossiped_buffers(self) -> list[str]:
        """Return the names of the float buffers that neighbours average along with the parameters."""
        return [name for name, _ in self.named_buffers() if name not in self.frozen_tensors]


class ActorCritic(PolicyNetwork):
    """The actor with a value head, for A2C, PPO and their like. Each head may have hidden layers of its own.

    Both heads share an image trunk, a custom trunk, or the trunk of a recurrent policy. A feed-forward MLP policy has
    one trunk per head, as is usual, and so has any policy with `spec.policy.critic`.
    """

    def __init__(self, *args: Any, value_head_sizes: Sequence[int] = (), **kwargs: Any) -> None:
        self._value_shape = value_head_sizes, kwargs.get("activation", "tanh")
        super().__init__(*args, **kwargs)

    def _add_heads(self, size: int, critic_size: int) -> None:
        sizes, activation = self._value_shape
        self.value_layers = Mlp(critic_size, sizes, activation) if sizes else None
        self.policy_head = init_orthogonal(nn.Linear(size, self.actions.num_outputs), POLICY_GAIN)
        self.value_head = init_orthogonal(nn.Linear((critic_size, *sizes)[-1], 1), VALUE_GAIN)

    def compute_values(self, features: Tensor) -> Tensor:
        with _disable_autocast(features.device.type):
            if self.value_layers is not None:
                features = self.value_layers(features.to(torch.float32))
            values: Tensor = self.value_head(features.to(torch.float32))
        return values.squeeze(-1)


class SquashedActor(PolicyNetwork):
    """The actor of the replay learners, whose standard deviations depend on the state. An observation has no value.

    Its `critic_trunk` has no layers for an MLP.
    """

    actions: SquashedGaussian
    critic_trunk: Trunk

    def _add_heads(self, size: int, critic_size: int) -> None:
        self.policy_head = init_orthogonal(nn.Linear(size, 2 * self.actions.num_outputs), POLICY_GAIN)

    def _add_noise(self, log_std: float, noise_steps: int | None) -> None:
        self.log_std = None
        self.set_initial_log_std(log_std)

    def set_initial_log_std(self, log_std: float) -> None:
        """Set the bias of the head's standard deviations."""
        self.policy_head.bias.data[self.actions.num_outputs :] = self.actions.encode_log_std(log_std)

    def forward(self, observations: Tensor, state: Tensor | None = None, starts: Tensor | None = None) -> PolicyOutput:
        """Run the actor."""
        return self.run(self.prepare_inputs(observations), state, starts, with_value=False)


class SoftActorCritic(SquashedActor):
    """GALA-SAC's policy: the actor, and two critics of its actions."""

    def __init__(self, *args: Any, critic_sizes: Sequence[int], **kwargs: Any) -> None:
        """`critic_sizes` are the widths of the critics' hidden layers. The other arguments are those of the base."""
        super().__init__(*args, **kwargs)
        self.critics = Critics(self.critic_trunk.num_features + self.actions.num_outputs, critic_sizes)

    def run_critic_trunk(self, inputs: Tensor, compute_type: torch.dtype = torch.float32) -> Tensor:
        """Return the float32 features [N, F] that the critics take, for their prepared inputs [N, ...]."""
        with self._autocast(compute_type):
            features: Tensor = self.critic_trunk(inputs)
        return features.to(torch.float32)


class ModelBasedActor(SquashedActor):
    """GALA-MB's policy: the actor, and a model of the simulator. Its noise is set."""

    def __init__(self, *args: Any, initial_log_std: float, **kwargs: Any) -> None:
        super().__init__(*args, initial_log_std=initial_log_std, **kwargs)
        self.world = World(self.critic_trunk.num_features, self.actions.num_outputs)
        self.initial_noise = math.exp(initial_log_std)

    def set_noise(self, noise: float) -> None:
        """Give the actions this standard deviation before the tanh, in every state."""
        self.policy_head.weight.data[self.actions.num_outputs :] = 0
        self.set_initial_log_std(math.log(noise))

    def compute_means(self, states: Tensor) -> Tensor:
        """Return the means [..., D] before the tanh, for prepared inputs [..., S]."""
        parameters = self.compute_action_parameters(self.trunk(states.flatten(0, -2)))
        return parameters[:, : self.actions.num_outputs].view(*states.shape[:-1], -1)


def make_run_policy(
    spec: RunSpec, observations: gymnasium.Space[Any], actions: gymnasium.Space[Any], **options: Any
) -> PolicyNetwork:
    """Call `make_policy` with a run's settings, unless `options` replace them."""
    own: dict[str, Any] = {"policy": spec.policy, "seed": spec.seed, "algorithm": spec.algorithm}
    own |= {"conventions": spec.environment.conventions, "rollout_length": spec.hyperparameters.rollout_length}
    policy = make_policy(observations, actions, **own | options)
    if (found := getattr(observations, OWN_SPACES, None)) is not None:
        if spec.environment.corrected:
            found = EnvironmentSpaces(*restore_spaces(found.observation), found.has_masks)
        policy.model_description = replace(policy.model_description, spaces=found.to_json())
    return policy


def make_policy(
    observation_space: gymnasium.Space[Any],
    action_space: gymnasium.Space[Any],
    policy: Policy,
    *,
    seed: int,
    conventions: int = CURRENT,
    rollout_length: int = 1,
    algorithm: str = GALA_A2C,
    adjust: Callable[[PolicyNetwork], None] = lambda policy: None,
) -> PolicyNetwork:
    """Build the policy for the spaces of one simulator. Equal seeds give equal parameters.

    Under `conventions` 1, small images get no convolutions, and all finite action bounds are scaled to. `adjust`
    may change which tensors are frozen, before the policy is described. `rollout_length` is the default interval of
    state-dependent exploration. An `algorithm` with the trait `soft_policy` gets a `SquashedActor`.

    Raises:
        SimulatorError: no policy supports these spaces, or the environment's module has changed torch's default dtype.
        SpecError: the requested network does not suit the observations, or the exploration the actions.
    """
    if unwraps(conventions) and policy.normalize_observations is False:  # it was left to the bypassed wrapper
        policy = policy.model_copy(update={"normalize_observations": None})
    if (dtype := torch.get_default_dtype()) is not torch.float32:
        raise SimulatorError(
            f"the environment has called torch.set_default_dtype({dtype}), but policies must be float32; "
            "pass dtype= where the environment creates its tensors instead"
        )
    traits = ALGORITHMS.get(algorithm, UNKNOWN)
    if (is_soft := traits.soft_policy) and (problem := describe_unsquashable(action_space)):
        raise SimulatorError(f"spec.algorithm: {algorithm} {problem}")
    actions = make_distribution(action_space, conventions, squashed=is_soft)
    assert isinstance(observation_space, gymnasium.spaces.Box)  # a `SpaceAdapter` has converted it
    encoders = None
    if policy.encoders:
        encoders = _build_seeded(partial(Encoders, observation_space, policy, conventions), seed)
        observation_space = encoders.space
    masked_space = observation_space if isinstance(observation_space, MaskedSpace) else None
    space = observation_space if masked_space is None else masked_space.inner
    if masked_space is not None and masked_space.mask_size != count_mask_flags(action_space):
        raise SimulatorError(
            f"an action mask of {masked_space.mask_size} entries does not fit the actions {action_space}; return one "
            "entry for each value of a Discrete or MultiDiscrete action space"
        )
    exploration = policy.state_dependent_exploration
    if exploration is not None and not isinstance(actions, DiagonalGaussian):
        path, message = "spec.policy.stateDependentExploration", f"needs Box actions, but they are {action_space}"
        raise SpecError([Problem(path=path, value=exploration.model_dump(), message=message, remedy="remove it")])
    critic = policy.critic or Critic()
    plans = plan_trunks(space, policy.model_copy(update={"critic": critic}) if is_soft else policy, conventions)
    actor = plans[0]
    if traits.learns_model and (len(space.shape) > 1 or actor.feed.reader is not None or actor.network != "mlp"):
        raise SimulatorError(
            f"{NEEDS_VECTORS} and the built-in mlp, but they are {space} and the network is {actor.network}; "
            "use GALA-SAC"
        )
    distinct = plans[:1] if plans[-1].has_inputs_of(actor) else plans
    vector_size = sum(plan.vector_size for plan in distinct)
    normalises = vector_size > 0 and policy.normalize_observations is not False

    def build() -> PolicyNetwork:
        value_head_sizes = (policy.head_sizes or ()) if policy.value_head_sizes is None else policy.value_head_sizes
        make: Callable[..., PolicyNetwork] = partial(ActorCritic, value_head_sizes=value_head_sizes)
        if is_soft:
            is_mlp = plans[1].network == "mlp"
            trunks = [actor.build(), Mlp(plans[1].vector_size, ()) if is_mlp else plans[1].build()]
            wider = [max(size, MIN_CRITIC_WIDTH) for size in policy.hidden_sizes]
            sizes = (*(critic.hidden_sizes or wider), *value_head_sizes) if is_mlp else value_head_sizes or wider
            make = ModelBasedActor if traits.learns_model else partial(SoftActorCritic, critic_sizes=sizes)
        else:
            trunks = [plan.build() for plan in plans]
        model = make(
            trunks[0],
            actions,
            critic_trunk=trunks[1] if len(trunks) > 1 else None,
            feeds=[plan.feed for plan in distinct],
            memory=policy.chosen_memory,
            head_sizes=policy.head_sizes or (),
            activation=policy.activation,
            initial_log_std=policy.initial_log_std,
            noise_steps=None if exploration is None else exploration.sample_every_steps or rollout_length,
            normalisation=RunningNormalisation(vector_size, is_relative=is_soft) if normalises else None,
            masked_space=masked_space,
            conventions=conventions,
            encoders=encoders,
        )
        if policy.initialization == "torch":
            _reset_built_in_layers(model)
            if isinstance(model, SquashedActor):
                model.set_initial_log_std(policy.initial_log_std)
        return model

    model, network = _build_seeded(build, seed), actor.network
    adjust(model)
    unsent = model.frozen_tensors - model.sent_tensors
    num_frozen = sum(each.numel() for name, each in model.named_parameters() if name in unsent)
    model.summary = summarise_network(
        network,
        sum(parameter.numel() for parameter in model.parameters()),
        actor.space if masked_space is None else MaskedSpace(actor.space, masked_space.mask_size),
        action_space,
        memory=None if policy.chosen_memory is None else policy.chosen_memory.id,
        smallest=actor.smallest,
        further_notes=([f"{num_frozen:,} are frozen and not sent"] if num_frozen else [])
        + ([f"the policy head has the hidden layers {list(policy.head_sizes)}"] if policy.head_sizes else [])
        + ([] if encoders is None else encoders.notes)
        + describe_trunks(plans, policy),
    )
    low = high = None
    if isinstance(action_space, gymnasium.spaces.Box):
        low, high = (tuple(map(float, bound.flat)) for bound in (action_space.low, action_space.high))
    shapes = {name: entry.space.shape for name, entry in list_entries(actor.space).items()}
    model.vector_sizes = {name: shape[0] for name, shape in shapes.items() if len(shape) == 1}
    described = {"name": network, "parameters": model.summary.parameters, "description": model.summary.text}
    privileged = policy.critic.privileged if policy.critic else None
    observed = actor.space if encoders is None else hide_entries(encoders.raw_space, privileged, PRIVILEGED)
    model.model_description = ModelDescription(
        network=described,
        action_low=low,
        action_high=high,
        observations=describe_layout(observed),
        actions=describe_action_layout(action_space),
    )
    return model


def _disable_autocast(device: str) -> AbstractContextManager[object]:
    """Entering torch's context costs as much as a small layer does, so it is skipped where autocast is off."""
    return torch.autocast(device, enabled=False) if torch.is_autocast_enabled(device) else nullcontext()


def _build_seeded[Built](build: Callable[[], Built], seed: int) -> Built:
    """Call `build` with the given seed, leaving the global RNG state unchanged."""
    # torch.manual_seed would also seed every GPU, where all learners' simulators would then draw the same numbers.
    gpus = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []  # type: ignore[no-untyped-call]
    with torch.random.fork_rng(devices=gpus):
        torch.default_generator.manual_seed(seed)
        if gpus:
            torch.cuda.manual_seed(seed)
        return build()


def _reset_built_in_layers(module: nn.Module) -> None:
    """Give the layers torch's default initial weights, except those of a custom network."""
    if isinstance(module, nn.Linear | nn.Conv2d | nn.RNNCellBase):
        module.reset_parameters()
    elif not isinstance(module, CustomTrunk | CustomMemory | Encoders):
        for child in module.children():
            _reset_built_in_layers(child)
