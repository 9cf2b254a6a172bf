"""Both forms of the flat RMSprop against torch.optim.RMSprop with torch.nn.utils.clip_grad_norm_."""

from __future__ import annotations

import math

import pytest
import torch

from gala_worker.algorithms.optimizers.rmsprop import RMSprop
from gala_worker.backends.cpu.numpy_optimizers import BLOCK, NumpyRMSprop

SIZE = 1000
DECAY, EPSILON = 0.99, 1e-5


@pytest.fixture(params=[RMSprop, NumpyRMSprop], ids=["torch", "numpy"])
def form(request: pytest.FixtureRequest) -> type[RMSprop]:
    return request.param


def start(seed: int = 0) -> torch.Tensor:
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("max_norm", [0.5, 3.0, 1e9])
@pytest.mark.parametrize("measure", [False, True])
def test_a_hundred_steps_equal_torch_rmsprop_with_norm_clipping(
    form: type[RMSprop], max_norm: float, measure: bool
) -> None:
    ours, theirs = start(), torch.nn.Parameter(start())
    reference = torch.optim.RMSprop([theirs], lr=7e-4, alpha=DECAY, eps=EPSILON)
    optimizer = form(ours, decay=DECAY, epsilon=EPSILON)
    generator = torch.Generator().manual_seed(1)
    for k in range(100):
        # Lengths from 0.03 to 30: some are clipped, some are not.
        gradient = torch.randn(SIZE, generator=generator) * 10.0 ** (-3 + 3 * (k % 4) / 3)
        rate = 7e-4 * (1.0 - k / 100)
        theirs.grad = gradient.clone()
        norm = torch.nn.utils.clip_grad_norm_([theirs], max_norm)
        reference.param_groups[0]["lr"] = rate
        reference.step()
        found, _ = optimizer.step(gradient, learning_rate=rate, max_gradient_norm=max_norm, measure_update=measure)
        assert float(found) == pytest.approx(float(norm), rel=1e-5)
    torch.testing.assert_close(ours, theirs.detach(), rtol=1e-5, atol=1e-6)
    torch.testing.assert_close(optimizer.square_average, reference.state[theirs]["square_avg"], rtol=1e-4, atol=1e-12)


@pytest.mark.parametrize("size", [BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK + 7])
def test_blocks_cover_every_parameter_once(size: int) -> None:
    parameters, gradient = torch.zeros(size), torch.ones(size)
    optimizer = NumpyRMSprop(parameters, decay=0.0, epsilon=1.0)
    norms = optimizer.step(gradient, learning_rate=1.0, max_gradient_norm=1e9, measure_update=True)
    assert torch.equal(parameters, torch.full((size,), -0.5))
    assert norms == pytest.approx((math.sqrt(size), 0.5 * math.sqrt(size)), rel=1e-5)


def test_zero_tiny_and_large_gradients_are_divided_by_their_own_size(form: type[RMSprop]) -> None:
    gradient = torch.tensor([0.0, 1e-19, 1e-6, 0.5, 1.0, 1e17] * 100)
    parameters = torch.zeros_like(gradient)
    form(parameters, decay=0.0, epsilon=1e-10).step(gradient, learning_rate=1.0, max_gradient_norm=1e30)
    torch.testing.assert_close(parameters, -gradient / (gradient + 1e-10), rtol=1e-6, atol=0.0)


def test_epsilon_is_outside_of_the_square_root(form: type[RMSprop]) -> None:
    parameters = torch.zeros(1)
    # With decay 0 the average is the gradient's square: the step is rate * g / (|g| + epsilon).
    form(parameters, decay=0.0, epsilon=1.0).step(torch.ones(1), learning_rate=1.0, max_gradient_norm=10.0)
    assert float(parameters) == pytest.approx(-0.5)


def test_update_norm_is_the_length_of_the_change(form: type[RMSprop]) -> None:
    parameters = start()
    before = parameters.clone()
    optimizer = form(parameters, decay=DECAY, epsilon=EPSILON)
    _, length = optimizer.step(start(2), learning_rate=0.1, max_gradient_norm=0.5, measure_update=True)
    assert float(length) == pytest.approx(float((parameters - before).norm()), rel=1e-4)
    assert optimizer.step(start(3), learning_rate=0.1, max_gradient_norm=0.5)[1] is None


def test_the_parameters_given_change_in_place_and_the_gradient_does_not(form: type[RMSprop]) -> None:
    vector = torch.randn(SIZE + 10)
    beyond = vector[SIZE:].clone()
    gradient = start(4)
    kept, before = gradient.clone(), vector[:SIZE].clone()
    form(vector[:SIZE], decay=DECAY, epsilon=EPSILON).step(gradient, learning_rate=1e-2, max_gradient_norm=0.5)
    assert not torch.equal(vector[:SIZE], before)
    assert torch.equal(vector[SIZE:], beyond)
    assert torch.equal(gradient, kept)


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_non_finite_gradient_changes_nothing_and_shows_in_the_norm(form: type[RMSprop], bad: float) -> None:
    parameters = start()
    optimizer = form(parameters, decay=DECAY, epsilon=EPSILON)
    optimizer.step(start(1), learning_rate=1e-3, max_gradient_norm=0.5)
    before, average = parameters.clone(), optimizer.square_average.clone()
    gradient = start(2)
    gradient[17] = bad
    norm, length = optimizer.step(gradient, learning_rate=1e-3, max_gradient_norm=0.5, measure_update=True)
    assert not math.isfinite(norm)
    assert length == 0.0
    assert torch.equal(parameters, before)
    assert torch.equal(optimizer.square_average, average)


def test_a_zero_gradient_moves_nothing(form: type[RMSprop]) -> None:
    parameters = start()
    before = parameters.clone()
    step = form(parameters, decay=DECAY, epsilon=EPSILON).step(
        torch.zeros(SIZE), learning_rate=1e-3, max_gradient_norm=0.5, measure_update=True
    )
    assert step == (0.0, 0.0)
    assert torch.equal(parameters, before)


def test_restoring_the_average_resumes_exactly(form: type[RMSprop]) -> None:
    first = start()
    optimizer = form(first, decay=DECAY, epsilon=EPSILON)
    optimizer.step(start(1), learning_rate=1e-3, max_gradient_norm=0.5)
    second = first.clone()
    resumed = form(second, decay=DECAY, epsilon=EPSILON)
    resumed.square_average.copy_(optimizer.square_average)
    for each in (optimizer, resumed):
        each.step(start(2), learning_rate=1e-3, max_gradient_norm=0.5)
    assert torch.equal(first, second)
