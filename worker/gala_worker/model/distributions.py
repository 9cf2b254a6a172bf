"""Action distributions: sampling, log-probabilities and entropies from the outputs of the policy head.

Shapes: parameters [..., A'], actions [..., *event] where event is () for Discrete and (D,) otherwise; log_prob and
entropy [...]. The leading dimensions are [B] while acting and [T, B] while learning. Parameters are float32.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any

import gymnasium
import numpy as np
import torch
from torch import Generator, Tensor
from torch.nn import functional

from gala.formats.conventions import CURRENT, ORIGINAL
from gala_worker.environments.spaces.actions import MixedSpace
from gala_worker.model.scaling import compute_action_scaling
from gala_worker.old_pickles import Migrated
from gala_worker.system.hardware.transfer import upload

MASKED_LOGIT = -1e30
"""The logit of an illegal action. Its probability is exactly 0, and unlike -inf it keeps entropies and gradients
finite."""
HALF_LOG_TAU = 0.5 * math.log(2.0 * math.pi)
MIN_LOG_STD, MAX_LOG_STD = -5.0, 2.0
MIN_VARIANCE = 1e-6
"""Added to a state-dependent variance, as in Stable-Baselines3, since all features may be 0."""


def mask_logits(logits: Tensor, mask: Tensor, switches: int = 0) -> Tensor:
    """Return float32 logits [..., A] that give no probability and no gradient to actions where bool `mask` is false.

    A choice without any legal action has a constant log-probability, and its first action is taken, as in Gymnasium's
    `sample(mask)`. Parameters beyond the mask's length, those of the other parts of a mixed action, are kept.
    The mask ends with two flags for each of the `switches`, the binary actions, which have one logit each.
    """
    if switches:
        first = mask.shape[-1] - 2 * switches
        own = torch.where(mask[..., first::2], logits[..., first : first + switches], -MASKED_LOGIT)
        own = torch.where(mask[..., first + 1 :: 2], own, MASKED_LOGIT)
        choices = [mask_logits(logits[..., :first], mask[..., :first])] if first else []
        return torch.cat((*choices, own, logits[..., first + switches :]), -1)
    if (size := mask.shape[-1]) < logits.shape[-1]:
        return torch.cat((mask_logits(logits[..., :size], mask), logits[..., size:]), -1)
    # The clamp keeps legal actions ahead even if the network has diverged.
    return torch.where(mask, logits.clamp(min=MASKED_LOGIT / 2), MASKED_LOGIT)


class ActionDistribution(ABC):
    """A family of action distributions. The parameters are passed to each method."""

    num_outputs: int
    """Width of the policy head."""
    num_parameters: int
    """A', the number of parameters: the head's outputs, plus one log standard deviation per dimension for Box."""
    event_shape: tuple[int, ...]
    """Shape of one action as a tensor."""
    action_dtype: torch.dtype
    num_switches = 0
    """The number of binary actions."""
    is_muted = False
    """Whether `to_environment` gives zeros: a correction that leaves its controller alone."""

    @abstractmethod
    def sample(self, parameters: Tensor, generator: Generator | None = None) -> Tensor:
        """Sample actions. Not differentiable."""

    def advance_noise(self, rows: np.ndarray, num: int, generator: Generator) -> Tensor | None:
        """Return the noise that some `rows` [K] of `num` simulators keep from earlier steps; None if they keep none."""
        return None

    def sample_with(self, parameters: Tensor, noise: Tensor | None, generator: Generator | None) -> Tensor:
        """Sample the next step of simulators from their parameters [K, A'] and the result of `advance_noise`."""
        return self.sample(parameters, generator)

    def sample_independently(self, parameters: Tensor, generator: Generator | None = None) -> Tensor:
        """Sample actions outside any sequence of steps, without an effect on later calls of `sample`."""
        return self.sample(parameters, generator)

    @abstractmethod
    def mode(self, parameters: Tensor) -> Tensor:
        """Return the most likely actions."""

    @abstractmethod
    def log_prob(self, parameters: Tensor, actions: Tensor) -> Tensor:
        """Return the log-probability (log-density for Box) of the actions as sampled, before `to_environment`."""

    @abstractmethod
    def entropy(self, parameters: Tensor) -> Tensor:
        """Return the entropy in nats (the differential entropy for Box)."""

    @abstractmethod
    def to_space(self, actions: Tensor) -> Tensor:
        """Convert CPU actions [B, *event] to the shape, dtype, units and bounds of the action space."""

    def to_environment(self, actions: Tensor) -> np.ndarray:
        """Convert actions [B, *event] on any device to a NumPy array for the environment; see `to_space`."""
        converted = self.to_space(actions.cpu()).numpy()
        return np.zeros_like(converted) if self.is_muted else converted

    def describe_parameters(self, parameters: Tensor) -> dict[str, Tensor]:
        """Return the CPU parameters [B, A'] as named tensors in the environment's units, for exported models."""
        return {"logits": parameters}

    def contains(self, actions: np.ndarray) -> bool:
        """Return whether this distribution can produce the finite actions [..., *event] received from a peer."""
        return True


class Categorical(Migrated, ActionDistribution):
    """One of n choices (Discrete); the parameters are logits."""

    event_shape = ()
    action_dtype = torch.int64

    def __init__(self, space: gymnasium.spaces.Discrete) -> None:
        self.num_outputs = self.num_parameters = int(space.n)
        self.start, self._dtype = int(space.start), getattr(torch, str(space.dtype))

    @torch.no_grad()
    def sample(self, parameters: Tensor, generator: Generator | None = None) -> Tensor:
        # Gumbel-max: argmax(logits - log(Exp(1))) samples softmax(logits) with few kernels and no normalisation.
        noise = torch.empty_like(parameters).exponential_(generator=generator)
        return (parameters - noise.log_()).argmax(-1)

    @torch.no_grad()
    def mode(self, parameters: Tensor) -> Tensor:
        return parameters.argmax(-1)

    def log_prob(self, parameters: Tensor, actions: Tensor) -> Tensor:
        return functional.log_softmax(parameters, -1).gather(-1, actions.unsqueeze(-1)).squeeze(-1)

    def entropy(self, parameters: Tensor) -> Tensor:
        log_probs = functional.log_softmax(parameters, -1)
        return -(log_probs.exp() * log_probs).sum(-1)

    def to_space(self, actions: Tensor) -> Tensor:
        return (actions if self.start == 0 else actions + self.start).to(self._dtype)

    def contains(self, actions: np.ndarray) -> bool:
        return bool(actions.min() >= 0 and actions.max() < self.num_parameters)


class MultiCategorical(ActionDistribution):
    """Independent choices (MultiDiscrete); the parameters are the concatenated logits of all choices."""

    action_dtype = torch.int64

    def __init__(self, space: gymnasium.spaces.MultiDiscrete) -> None:
        self._choices = [Categorical(gymnasium.spaces.Discrete(int(n))) for n in space.nvec.flat]
        self.sizes = [choice.num_parameters for choice in self._choices]
        self.num_outputs = self.num_parameters = sum(self.sizes)
        self.event_shape = (len(self._choices),)
        start = torch.as_tensor(space.start)
        self._start, self._dtype = start.to(torch.int64), start.dtype  # torch cannot add unsigned to signed integers

    def sample(self, parameters: Tensor, generator: Generator | None = None) -> Tensor:
        return torch.stack([choice.sample(logits, generator) for choice, logits in self._split(parameters)], -1)

    def mode(self, parameters: Tensor) -> Tensor:
        return torch.stack([choice.mode(logits) for choice, logits in self._split(parameters)], -1)

    def log_prob(self, parameters: Tensor, actions: Tensor) -> Tensor:
        pairs = zip(self._split(parameters), actions.unbind(-1), strict=True)
        return torch.stack([choice.log_prob(logits, chosen) for (choice, logits), chosen in pairs]).sum(0)

    def entropy(self, parameters: Tensor) -> Tensor:
        return torch.stack([choice.entropy(logits) for choice, logits in self._split(parameters)]).sum(0)

    def to_space(self, actions: Tensor) -> Tensor:
        return (actions.reshape(-1, *self._start.shape) + self._start).to(self._dtype)

    def contains(self, actions: np.ndarray) -> bool:
        return bool(actions.min() >= 0 and (actions < np.array(self.sizes)).all())

    def _split(self, parameters: Tensor) -> Iterator[tuple[Categorical, Tensor]]:
        return zip(self._choices, torch.split(parameters, self.sizes, -1), strict=True)


class DiagonalGaussian(ActionDistribution):
    """Independent normal distributions (Box); the parameters are D means, then D log standard deviations.

    In a bounded dimension, -1 and 1 map to the bounds, so a new policy starts in the middle of the range whatever the
    environment's units; see `scaling`. The environment receives clipped actions, rounded for a Box of integers;
    log-probabilities refer to the unclipped samples.
    """

    action_dtype = torch.float32

    def __init__(self, space: gymnasium.spaces.Box, conventions: int = CURRENT) -> None:
        self.num_outputs = int(np.prod(space.shape))
        self.num_parameters = 2 * self.num_outputs
        self.event_shape = (self.num_outputs,)
        low, high = space.low, space.high
        self._dtype = torch.as_tensor(low).dtype
        self._limits: tuple[Tensor, Tensor] | None = None
        if not self._dtype.is_floating_point:
            # float32 rounds the extremes of int32 and int64 outwards, where they would overflow.
            inner_low, inner_high = (
                np.asarray(bound.astype(np.float64).clip(-(2.0**62), 2.0**62)) for bound in (low, high)
            )
            self._limits = torch.as_tensor(inner_low), torch.as_tensor(inner_high)
            low, high = low.astype(np.float32), high.astype(np.float32)
        self._low, self._high = torch.as_tensor(low), torch.as_tensor(high)
        self._middle, self._scale = map(torch.as_tensor, compute_action_scaling(low, high, conventions))

    @torch.no_grad()
    def sample(self, parameters: Tensor, generator: Generator | None = None) -> Tensor:
        mean, log_std = self._split(parameters)
        noise = torch.empty_like(mean).normal_(generator=generator)
        return noise.mul_(log_std.exp()).add_(mean)

    @torch.no_grad()
    def mode(self, parameters: Tensor) -> Tensor:
        return self._split(parameters)[0].clone()

    def log_prob(self, parameters: Tensor, actions: Tensor) -> Tensor:
        mean, log_std = self._split(parameters)
        distance = (actions - mean) * torch.exp(-log_std)
        return -(0.5 * distance.square() + log_std + HALF_LOG_TAU).sum(-1)

    def entropy(self, parameters: Tensor) -> Tensor:
        log_std = self._split(parameters)[1]
        return (log_std + (0.5 + HALF_LOG_TAU)).sum(-1)

    def to_space(self, actions: Tensor) -> Tensor:
        clipped = self._to_env_units(actions).clamp(self._low, self._high)
        if self._limits is not None:
            clipped = clipped.round().to(torch.float64).clamp(*self._limits)
        return clipped.to(self._dtype)

    def describe_parameters(self, parameters: Tensor) -> dict[str, Tensor]:
        mean, log_std = self._split(parameters)
        return {"mean": self._to_env_units(mean), "std": self._scale * self._reshape(log_std.exp())}

    def _split(self, parameters: Tensor) -> tuple[Tensor, Tensor]:
        """Return the means and the log standard deviations, without any further parameters."""
        size = self.num_outputs
        mean, log_std, _ = parameters.split([size, size, parameters.shape[-1] - 2 * size], -1)  # type: ignore[no-untyped-call]
        return mean, log_std

    def _to_env_units(self, actions: Tensor) -> Tensor:
        """Convert actions to the units and shape of the action space."""
        return self._middle + self._scale * self._reshape(actions)

    def _reshape(self, numbers: Tensor) -> Tensor:
        """Reshape [B, D] to the action space's shape, and promote it to the space's dtype if that is wider.

        torch would promote implicitly, except for a space with shape ().
        """
        return numbers.reshape(-1, *self._scale.shape).to(torch.promote_types(numbers.dtype, self._scale.dtype))


class SquashedGaussian(DiagonalGaussian):
    """The tanh of independent normal distributions (Haarnoja et al. 2018, arXiv 1801.01290, appendix C).

    The parameters are D means, then D numbers that a tanh maps to log standard deviations between `MIN_LOG_STD` and
    `MAX_LOG_STD`. Actions are in [-1, 1], and densities refer to that range whatever the environment's units.
    """

    def __init__(self, space: gymnasium.spaces.Box) -> None:
        super().__init__(space, conventions=ORIGINAL)  # every finite range is scaled

    @staticmethod
    def encode_log_std(log_std: float) -> float:
        """Return the parameter that gives this log standard deviation, or one near the end of their range."""
        return math.atanh(min(0.99, max(-0.99, 2 * (log_std - MIN_LOG_STD) / (MAX_LOG_STD - MIN_LOG_STD) - 1)))

    def reparameterise(self, parameters: Tensor, noise: Tensor) -> tuple[Tensor, Tensor]:
        """Return differentiable actions [..., D] for standard normal `noise` [..., D], and their log-densities."""
        mean, log_std = self._split(parameters)
        normal = mean + log_std.exp() * noise
        log_slope = 2 * (math.log(2) - normal - functional.softplus(-2 * normal))  # of the tanh; stable if it saturates
        return normal.tanh(), -(0.5 * noise.square() + log_std + HALF_LOG_TAU + log_slope).sum(-1)

    def sample(self, parameters: Tensor, generator: Generator | None = None) -> Tensor:
        return super().sample(parameters, generator).tanh_()

    def mode(self, parameters: Tensor) -> Tensor:
        """Return the tanh of the means, which is the median action."""
        return super().mode(parameters).tanh()

    def log_prob(self, parameters: Tensor, actions: Tensor) -> Tensor:
        mean, log_std = self._split(parameters)
        return self.reparameterise(parameters, (actions.clamp(-1 + 1e-6, 1 - 1e-6).atanh() - mean) / log_std.exp())[1]

    def entropy(self, parameters: Tensor) -> Tensor:
        """Return the entropy before the tanh. The actions' own has no closed form."""
        return super().entropy(parameters)

    def describe_parameters(self, parameters: Tensor) -> dict[str, Tensor]:
        mean, log_std = self._split(parameters)
        return {"unsquashed_mean": self._reshape(mean), "unsquashed_std": self._reshape(log_std.exp())}

    def _split(self, parameters: Tensor) -> tuple[Tensor, Tensor]:
        mean, encoded = super()._split(parameters)
        return mean, MIN_LOG_STD + (MAX_LOG_STD - MIN_LOG_STD) / 2 * (encoded.tanh() + 1)


class StateDependentGaussian(DiagonalGaussian):
    """Generalised state-dependent exploration (gSDE; Raffin, Kober and Stulp 2021, arXiv 2005.05719).

    The noise is `features @ W`, for the policy head's inputs [H] and normally distributed weights W [H, D] that each
    simulator keeps for several steps. One step's action is still normal, with a variance that depends on the features.
    The parameters are D means, D log standard deviations, and the H features, which only `sample` reads.
    """

    def __init__(self, plain: DiagonalGaussian, log_std: Tensor, sample_every_steps: int) -> None:
        """Extend `plain`. `log_std` [H, D] is the policy's parameter for the standard deviations of W."""
        vars(self).update(vars(plain))
        self.num_parameters += len(log_std)
        self._log_std, self._sample_every_steps = log_std, sample_every_steps
        self._noise = torch.empty(0)
        """[B, H, D], W in units of its standard deviations."""
        self._generator: Generator | None = None
        self._steps_left = np.zeros(0, np.int64)
        """[B]"""

    def make_parameters(self, mean: Tensor, features: Tensor) -> Tensor:
        """Return the parameters [..., A'] for means [..., D] and features [..., H].

        As in Stable-Baselines3's PPO, the variance passes no gradient to the features.
        """
        features = features.detach()
        variance = features.square() @ (2 * self._log_std).exp() + MIN_VARIANCE
        return torch.cat((mean, 0.5 * variance.log(), features), -1)

    @torch.no_grad()
    def sample(self, parameters: Tensor, generator: Generator | None = None) -> Tensor:
        """Sample the next step of B simulators. Another B or `generator` begins a new sequence, with new weights."""
        rows = parameters.flatten(0, -2)
        noise = self.advance_noise(np.arange(len(rows)), len(rows), generator)
        return self.sample_with(rows, noise, generator).view(*parameters.shape[:-1], -1)

    def advance_noise(self, rows: np.ndarray, num: int, generator: Generator | None) -> Tensor:
        shape, device = (num, *self._log_std.shape), self._log_std.device
        if self._noise.shape != shape or generator is not self._generator:
            self._noise, self._generator = self._log_std.new_empty(shape), generator
            self._steps_left = np.zeros(num, np.int64)
        if len(due := rows[self._steps_left[rows] == 0]):
            drawn = self._noise.new_empty(len(due), *shape[1:]).normal_(generator=generator)
            self._noise.index_copy_(0, upload(due, device), drawn)
            self._steps_left[due] = self._sample_every_steps
        self._steps_left[rows] -= 1
        return self._noise if len(rows) == num else self._noise[upload(rows, device)]

    @torch.no_grad()
    def sample_with(self, parameters: Tensor, noise: Tensor | None, generator: Generator | None) -> Tensor:
        assert noise is not None
        mean, features = parameters[..., : self.num_outputs], parameters[..., 2 * self.num_outputs :]
        return mean + (features.unsqueeze(-1) * noise * self._log_std.exp()).sum(-2)

    def sample_independently(self, parameters: Tensor, generator: Generator | None = None) -> Tensor:
        return super().sample(parameters, generator)


class Bernoulli(ActionDistribution):
    """Independent binary actions (MultiBinary); the parameters are their logits."""

    action_dtype = torch.float32

    def __init__(self, space: gymnasium.spaces.MultiBinary) -> None:
        self.num_outputs = self.num_parameters = self.num_switches = int(np.prod(space.shape))
        self.event_shape = (self.num_outputs,)
        self._shape = space.shape

    @torch.no_grad()
    def sample(self, parameters: Tensor, generator: Generator | None = None) -> Tensor:
        # Only this sampler raises on NaN. NaN comes from non-finite observations, which are handled elsewhere.
        return torch.bernoulli(torch.sigmoid(parameters).nan_to_num_(0.5), generator=generator)

    @torch.no_grad()
    def mode(self, parameters: Tensor) -> Tensor:
        return (parameters > 0).to(torch.float32)

    def log_prob(self, parameters: Tensor, actions: Tensor) -> Tensor:
        return -functional.binary_cross_entropy_with_logits(parameters, actions, reduction="none").sum(-1)

    def entropy(self, parameters: Tensor) -> Tensor:
        # H = softplus(l) - l * sigmoid(l), finite for any logit.
        return (functional.softplus(parameters) - parameters * torch.sigmoid(parameters)).sum(-1)

    def to_space(self, actions: Tensor) -> Tensor:
        return actions.reshape(-1, *self._shape).to(torch.int8)

    def contains(self, actions: np.ndarray) -> bool:
        return bool(((actions == 0.0) | (actions == 1.0)).all())


class Product(ActionDistribution):
    """Independent distributions side by side. An action is a float32 row with those of all `parts`.

    The parameters are the head's outputs for all parts, and then the log standard deviations of the Gaussian ones.
    """

    action_dtype = torch.float32

    def __init__(self, parts: Sequence[ActionDistribution]) -> None:
        self.parts = tuple(parts)
        self._widths = [math.prod(part.event_shape) for part in parts]
        self.num_outputs = sum(part.num_outputs for part in parts)
        self.num_parameters = sum(part.num_parameters for part in parts)
        self.num_switches = sum(part.num_switches for part in parts)
        self.event_shape = (sum(self._widths),)

    def split(self, parameters: Tensor) -> Iterator[tuple[ActionDistribution, Tensor]]:
        """Yield each part with its own parameters."""
        first, first_std = 0, self.num_outputs
        for part in self.parts:
            own = parameters[..., first : (first := first + part.num_outputs)]
            if size := part.num_parameters - part.num_outputs:
                own = torch.cat((own, parameters[..., first_std : (first_std := first_std + size)]), -1)
            yield part, own

    def sample(self, parameters: Tensor, generator: Generator | None = None) -> Tensor:
        return self._join([part.sample(own, generator) for part, own in self.split(parameters)], parameters)

    def mode(self, parameters: Tensor) -> Tensor:
        return self._join([part.mode(own) for part, own in self.split(parameters)], parameters)

    def log_prob(self, parameters: Tensor, actions: Tensor) -> Tensor:
        pairs = zip(self.split(parameters), self._split_actions(actions), strict=True)
        return torch.stack([part.log_prob(own, chosen) for (part, own), chosen in pairs]).sum(0)

    def entropy(self, parameters: Tensor) -> Tensor:
        return torch.stack([part.entropy(own) for part, own in self.split(parameters)]).sum(0)

    def to_space(self, actions: Tensor) -> Tensor:
        pairs = zip(self.parts, self._split_actions(actions), strict=True)
        return self._join([part.to_space(own) for part, own in pairs], actions)

    def contains(self, actions: np.ndarray) -> bool:
        pairs = zip(self.parts, np.split(actions, np.cumsum(self._widths)[:-1], -1), strict=True)
        return all(part.contains(own) for part, own in pairs)

    def _split_actions(self, actions: Tensor) -> Iterator[Tensor]:
        for part, own in zip(self.parts, torch.split(actions, self._widths, -1), strict=True):
            yield own.reshape(*own.shape[:-1], *part.event_shape).to(part.action_dtype)

    @staticmethod
    def _join(actions: Sequence[Tensor], like: Tensor) -> Tensor:
        return torch.cat([each.reshape(*like.shape[:-1], -1).to(torch.float32) for each in actions], -1)


def make_distribution(
    space: gymnasium.Space[Any], conventions: int = CURRENT, *, squashed: bool = False
) -> ActionDistribution:
    """Return the distribution for a space that `adapt_actions` accepts. `conventions` selects the scaling of a Box.

    GALA-SAC's is `squashed`; see `describe_unsquashable`.
    """
    if squashed:
        assert isinstance(space, gymnasium.spaces.Box)
        return SquashedGaussian(space)
    if isinstance(space, gymnasium.spaces.Discrete):
        return Categorical(space)
    if isinstance(space, MixedSpace):
        return Product([make_distribution(group, conventions) for group in space.groups])
    if isinstance(space, gymnasium.spaces.Box):
        return DiagonalGaussian(space, conventions)
    if isinstance(space, gymnasium.spaces.MultiBinary):
        return Bernoulli(space)
    assert isinstance(space, gymnasium.spaces.MultiDiscrete)
    return MultiCategorical(space)
