"""Action distributions against torch.distributions, and samples against their expected statistics."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from gymnasium import spaces
from torch import Tensor, distributions

from gala_worker.model.distributions import (
    ActionDistribution,
    Bernoulli,
    Categorical,
    DiagonalGaussian,
    MultiCategorical,
    make_distribution,
)

DISCRETE = spaces.Discrete(5)
BOX = spaces.Box(np.float32([-1.0, -2.0, -math.inf]), np.float32([1.0, 0.5, math.inf]))
SWITCHES = spaces.MultiBinary(4)
CHOICES = spaces.MultiDiscrete([3, 1, 5])
SPACES = [DISCRETE, BOX, SWITCHES, CHOICES]


class Choices(distributions.Distribution):
    """Independent categorical distributions, one for each size."""

    def __init__(self, logits: Tensor, sizes: list[int]) -> None:
        super().__init__(validate_args=False)
        self._each = [distributions.Categorical(logits=part) for part in logits.split(sizes, -1)]

    def log_prob(self, value: Tensor) -> Tensor:
        return sum(one.log_prob(value[..., i]) for i, one in enumerate(self._each))

    def entropy(self) -> Tensor:
        return sum(one.entropy() for one in self._each)


def parameters_of(distribution: ActionDistribution, *leading: int, seed: int = 0) -> Tensor:
    return torch.randn(*leading, distribution.num_parameters, generator=torch.Generator().manual_seed(seed))


def reference(distribution: ActionDistribution, parameters: Tensor) -> distributions.Distribution:
    if isinstance(distribution, Categorical):
        return distributions.Categorical(logits=parameters)
    if isinstance(distribution, Bernoulli):
        return distributions.Independent(distributions.Bernoulli(logits=parameters), 1)
    if isinstance(distribution, MultiCategorical):
        return Choices(parameters, CHOICES.nvec.tolist())
    mean, log_std = parameters.chunk(2, -1)
    return distributions.Independent(distributions.Normal(mean, log_std.exp()), 1)


@pytest.mark.parametrize("space", SPACES, ids=str)
@pytest.mark.parametrize("leading", [(1,), (7,), (5, 3)])
def test_log_prob_and_entropy_are_those_of_torch_distributions(space: spaces.Space, leading: tuple[int, ...]) -> None:
    distribution = make_distribution(space)
    parameters = parameters_of(distribution, *leading)
    actions = distribution.sample(parameters, torch.Generator().manual_seed(1))
    assert actions.shape == (*leading, *distribution.event_shape)
    assert actions.dtype == distribution.action_dtype
    expected = reference(distribution, parameters)
    torch.testing.assert_close(distribution.log_prob(parameters, actions), expected.log_prob(actions))
    torch.testing.assert_close(distribution.entropy(parameters), expected.entropy())


@pytest.mark.parametrize("space", SPACES, ids=str)
def test_gradients_are_those_of_torch_distributions(space: spaces.Space) -> None:
    distribution = make_distribution(space)
    ours = parameters_of(distribution, 6).requires_grad_()
    theirs = ours.detach().clone().requires_grad_()
    actions = distribution.sample(ours)
    (distribution.log_prob(ours, actions) + distribution.entropy(ours)).sum().backward()
    expected = reference(distribution, theirs)
    (expected.log_prob(actions) + expected.entropy()).sum().backward()
    torch.testing.assert_close(ours.grad, theirs.grad, rtol=1e-4, atol=1e-5)


def test_categorical_samples_have_the_softmax_frequencies() -> None:
    distribution = Categorical(DISCRETE)
    logits = torch.tensor([2.0, 0.0, -1.0, 1.0, -3.0])
    samples = distribution.sample(logits.expand(200_000, 5), torch.Generator().manual_seed(2))
    frequencies = torch.bincount(samples, minlength=5) / len(samples)
    torch.testing.assert_close(frequencies, logits.softmax(0), rtol=0.0, atol=0.005)


def test_gaussian_samples_have_the_mean_and_deviation() -> None:
    distribution = DiagonalGaussian(BOX)
    parameters = torch.tensor([1.0, -2.0, 0.0, math.log(0.5), math.log(2.0), 0.0])
    samples = distribution.sample(parameters.expand(100_000, 6), torch.Generator().manual_seed(3))
    torch.testing.assert_close(samples.mean(0), parameters[:3], rtol=0.0, atol=0.03)
    torch.testing.assert_close(samples.std(0), parameters[3:].exp(), rtol=0.02, atol=0.0)


def test_bernoulli_samples_have_the_sigmoid_frequencies() -> None:
    logits = torch.tensor([3.0, 0.0, -1.0, -4.0])
    samples = Bernoulli(SWITCHES).sample(logits.expand(100_000, 4), torch.Generator().manual_seed(4))
    torch.testing.assert_close(samples.mean(0), logits.sigmoid(), rtol=0.0, atol=0.01)


@pytest.mark.parametrize("space", SPACES, ids=str)
def test_equal_generators_give_equal_samples(space: spaces.Space) -> None:
    distribution = make_distribution(space)
    parameters = parameters_of(distribution, 32)
    first, second, other = (distribution.sample(parameters, torch.Generator().manual_seed(seed)) for seed in (5, 5, 6))
    assert torch.equal(first, second)
    assert not torch.equal(first, other)


@pytest.mark.parametrize("space", SPACES, ids=str)
def test_sampling_from_nan_parameters_does_not_raise(space: spaces.Space) -> None:
    distribution = make_distribution(space)
    parameters = parameters_of(distribution, 2)
    parameters[0] = math.nan
    actions = distribution.sample(parameters, torch.Generator().manual_seed(1))
    assert actions.shape[0] == 2
    assert actions[1].isfinite().all()


@pytest.mark.parametrize("space", SPACES, ids=str)
def test_the_mode_is_at_least_as_likely_as_any_sample(space: spaces.Space) -> None:
    distribution = make_distribution(space)
    parameters = parameters_of(distribution, 1)
    best = distribution.log_prob(parameters, distribution.mode(parameters))
    many = parameters.expand(500, -1)
    assert (distribution.log_prob(many, distribution.sample(many)) <= best + 1e-5).all()


@pytest.mark.parametrize(
    "space",
    [
        *SPACES,
        spaces.Discrete(3, start=-1),
        spaces.Box(-1, 1, (2, 3), np.float64),
        spaces.MultiBinary((2, 3)),
        spaces.MultiDiscrete([[2, 3], [4, 1]], start=[[0, 1], [-1, 5]]),
        spaces.Box(-1, 1, (2,), np.float16),
        spaces.MultiDiscrete([2, 3], dtype=np.uint32),
    ],
    ids=str,
)
def test_the_environment_gets_members_of_its_space(space: spaces.Space) -> None:
    distribution = make_distribution(space)
    batch = distribution.to_environment(distribution.sample(10.0 * parameters_of(distribution, 64)))
    assert len(batch) == 64
    assert all(space.contains(action) for action in batch)


def test_minus_one_and_one_map_to_the_bounds_of_the_action_space() -> None:
    largest = np.finfo(np.float32).max
    low, high = np.float32([15.0, -1.0, -0.01, 2.0, -largest]), np.float32([30.0, 1.0, 0.01, math.inf, largest])
    distribution = DiagonalGaussian(spaces.Box(low, high), conventions=1)
    actions = torch.tensor([[-1.0] * 5, [0.0] * 5, [0.5] * 5, [3.0] * 5])
    expected = [
        [15.0, -1.0, -0.01, 2.0, -1.0],
        [22.5, 0.0, 0.0, 2.0, 0.0],
        [26.25, 0.5, 0.005, 2.0, 0.5],
        [30.0, 1.0, 0.01, 3.0, 3.0],
    ]
    assert np.allclose(distribution.to_environment(actions), expected)


@pytest.mark.parametrize("shape", [(3,), (1, 3)])
def test_random_actions_can_be_drawn_from_the_described_mean_and_deviation(shape: tuple[int, ...]) -> None:
    box = spaces.Box(BOX.low.reshape(shape), BOX.high.reshape(shape))
    distribution = DiagonalGaussian(box)
    parameters = parameters_of(distribution, 50)
    actions = distribution.sample(parameters)
    mean, log_std = parameters.chunk(2, -1)
    noise = ((actions - mean) / log_std.exp()).reshape(-1, *shape)
    described = distribution.describe_parameters(parameters)
    drawn = (described["mean"] + described["std"] * noise).numpy().clip(box.low, box.high)
    assert np.allclose(drawn, distribution.to_environment(actions), atol=1e-5)


def test_actions_beyond_the_bounds_are_clipped_for_the_environment_only() -> None:
    distribution = DiagonalGaussian(BOX)
    actions = torch.tensor([[5.0, -5.0, 5.0]])
    assert distribution.to_environment(actions).tolist() == [[1.0, -2.0, 5.0]]
    assert actions.tolist() == [[5.0, -5.0, 5.0]]
    parameters = torch.zeros(1, 6)
    inside = torch.tensor([[1.0, -2.0, 5.0]])
    assert distribution.log_prob(parameters, actions) < distribution.log_prob(parameters, inside)


@pytest.mark.parametrize("shape", [(), (1,)])
def test_clipped_actions_are_within_bounds_that_float32_would_round(shape: tuple[int, ...]) -> None:
    space = spaces.Box(-0.1, 0.1, shape, np.float64)  # float32's nearest number is beyond 0.1
    actions = DiagonalGaussian(space).to_environment(torch.tensor([[-5.0], [5.0]]))
    assert all(space.contains(np.asarray(action)) for action in actions)


@pytest.mark.parametrize("logit", [-1e4, 1e4])
def test_extreme_logits_stay_finite(logit: float) -> None:
    for distribution in (Categorical(DISCRETE), Bernoulli(SWITCHES)):
        parameters = torch.zeros(1, distribution.num_parameters)
        parameters[0, 0] = logit
        parameters.requires_grad_()
        total = distribution.log_prob(parameters, distribution.mode(parameters)) + distribution.entropy(parameters)
        total.backward()
        assert total.isfinite().all()
        assert parameters.grad is not None
        assert parameters.grad.isfinite().all()
