"""The action distributions of `distributions` in NumPy, with their gradients, for `numpy_mlp`.

Shapes: samples are columns. Parameters are float32 [A', N], log-probabilities and entropies [N]. Actions are rows,
[N, *event], as everywhere else.

Sampling draws from torch's generator exactly as `distributions` does, so seeds and the RNG states in checkpoints mean
the same on both paths.
"""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from gymnasium.spaces import Discrete
from torch import Generator, Tensor

from gala_worker.model.distributions import (
    HALF_LOG_TAU,
    ActionDistribution,
    Bernoulli,
    Categorical,
    DiagonalGaussian,
    MultiCategorical,
)

Array = npt.NDArray[Any]


class Likelihoods(NamedTuple):
    """The log-probabilities of N actions and the entropies of their distributions."""

    log_prob: Array
    entropy: Array
    backward: Callable[[Array, float], Array]
    """Maps a loss's gradients by `log_prob` [N] and by every entropy (one number) to that by the parameters [A', N]."""


class NumpyDistribution(ABC):
    """A family of action distributions. Sampling is not thread-safe."""

    def __init__(self, original: ActionDistribution) -> None:
        self._original = original

    def to_environment(self, actions: Array) -> Array:
        """Return a new array of the actions as the environment takes them."""
        return self._original.to_environment(torch.from_numpy(actions))

    @abstractmethod
    def sample(self, parameters: Array, generator: Generator) -> Array:
        """Sample actions."""

    @abstractmethod
    def evaluate(self, parameters: Array, actions: Array) -> Likelihoods:
        """Return the log-probabilities of the actions, the entropies, and their backward pass."""


class _Noise:
    """A buffer for torch's random numbers with a NumPy view, since making either costs more than the numbers do."""

    def __init__(self, draw: Callable[..., Tensor]) -> None:
        self._draw = draw
        self._tensor = torch.empty(0, 0, dtype=torch.float32)
        self._columns = self._tensor.numpy()

    def draw(self, shape: tuple[int, ...], generator: Generator) -> Array:
        """Return random numbers [A, N], drawn in the order [N, A]. The next call overwrites them."""
        if self._columns.shape != shape:
            self._tensor = self._tensor.new_empty(shape[::-1])
            self._columns = self._tensor.numpy().T
        self._draw(self._tensor, generator=generator)
        return self._columns


class _Categorical(NumpyDistribution):
    def __init__(self, original: Categorical) -> None:
        super().__init__(original)
        self._start = original.start
        self._choices = np.arange(original.num_outputs)[:, None]
        self._noise = _Noise(Tensor.exponential_)

    def to_environment(self, actions: Array) -> Array:
        return actions + self._start if self._start else actions.copy()

    def sample(self, parameters: Array, generator: Generator) -> Array:
        actions: Array = (parameters - np.log(self._noise.draw(parameters.shape, generator))).argmax(0)
        return actions

    def evaluate(self, parameters: Array, actions: Array) -> Likelihoods:
        log_probs = parameters - np.maximum.reduce(parameters)
        probs = np.exp(log_probs)
        total = np.add.reduce(probs)
        probs /= total
        log_probs -= np.log(total)
        is_chosen = self._choices == actions
        entropy = -np.add.reduce(probs * log_probs)

        def backward(by_log_prob: Array, by_entropy: float) -> Array:
            gradient: Array = (is_chosen - probs) * by_log_prob
            if by_entropy:
                gradient -= by_entropy * probs * (log_probs + entropy)
            return gradient

        return Likelihoods(np.add.reduce(log_probs * is_chosen), entropy, backward)


class _MultiCategorical(NumpyDistribution):
    def __init__(self, original: MultiCategorical) -> None:
        super().__init__(original)
        bounds = itertools.pairwise(itertools.accumulate(original.sizes, initial=0))
        self._choices = [
            (_Categorical(Categorical(Discrete(stop - start))), slice(start, stop)) for start, stop in bounds
        ]

    def sample(self, parameters: Array, generator: Generator) -> Array:
        return np.stack([choice.sample(parameters[rows], generator) for choice, rows in self._choices], -1)

    def evaluate(self, parameters: Array, actions: Array) -> Likelihoods:
        pairs = zip(self._choices, actions.T, strict=True)
        parts = [choice.evaluate(parameters[rows], chosen) for (choice, rows), chosen in pairs]
        return Likelihoods(
            np.add.reduce([part.log_prob for part in parts]),
            np.add.reduce([part.entropy for part in parts]),
            lambda by_log_prob, by_entropy: np.concatenate([part.backward(by_log_prob, by_entropy) for part in parts]),
        )


class _DiagonalGaussian(NumpyDistribution):
    def __init__(self, original: DiagonalGaussian) -> None:
        super().__init__(original)
        self._size = original.num_outputs
        self._noise = _Noise(Tensor.normal_)

    def sample(self, parameters: Array, generator: Generator) -> Array:
        mean, log_std = parameters[: self._size], parameters[self._size :]
        return np.ascontiguousarray((self._noise.draw(mean.shape, generator) * np.exp(log_std) + mean).T)

    def evaluate(self, parameters: Array, actions: Array) -> Likelihoods:
        mean, log_std = parameters[: self._size], parameters[self._size :]
        precision = np.exp(-log_std)
        distance = (actions.T - mean) * precision
        squared = np.square(distance)

        def backward(by_log_prob: Array, by_entropy: float) -> Array:
            return np.concatenate((by_log_prob * distance * precision, by_log_prob * (squared - 1.0) + by_entropy))

        log_prob = -np.add.reduce(0.5 * squared + log_std + HALF_LOG_TAU)
        return Likelihoods(log_prob, np.add.reduce(log_std + (0.5 + HALF_LOG_TAU)), backward)


class _Bernoulli(NumpyDistribution):
    def sample(self, parameters: Array, generator: Generator) -> Array:
        return self._original.sample(torch.from_numpy(np.ascontiguousarray(parameters.T)), generator).numpy()

    def evaluate(self, parameters: Array, actions: Array) -> Likelihoods:
        softplus = np.logaddexp(0.0, parameters)
        probs = np.exp(parameters - softplus)

        def backward(by_log_prob: Array, by_entropy: float) -> Array:
            gradient: Array = by_log_prob * (actions.T - probs) - by_entropy * parameters * probs * (1.0 - probs)
            return gradient

        log_prob = np.add.reduce(actions.T * parameters - softplus)
        return Likelihoods(log_prob, np.add.reduce(softplus - parameters * probs), backward)


NUMPY_FORMS: Final[Mapping[type[ActionDistribution], Callable[[Any], NumpyDistribution]]] = {
    Categorical: _Categorical,
    MultiCategorical: _MultiCategorical,
    DiagonalGaussian: _DiagonalGaussian,
    Bernoulli: _Bernoulli,
}
"""By exact type, since a subclass has other formulas."""
