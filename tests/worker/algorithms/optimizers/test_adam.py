"""Both forms of the flat Adam against torch.optim.Adam with torch.nn.utils.clip_grad_norm_."""

from __future__ import annotations

import math

import pytest
import torch

from gala_worker.algorithms.optimizers.adam import STEPS, Adam
from gala_worker.backends.cpu.numpy_optimizers import NumpyAdam

SIZE = 1000
EPSILON = 1e-5


@pytest.fixture(params=[Adam, NumpyAdam], ids=["torch", "numpy"])
def form(request: pytest.FixtureRequest) -> type[Adam]:
    return request.param


def start(seed: int = 0) -> torch.Tensor:
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("max_norm", [0.5, 3.0, 1e9])
def test_a_hundred_steps_equal_torch_adam_with_norm_clipping(form: type[Adam], max_norm: float) -> None:
    ours, theirs = start(), torch.nn.Parameter(start())
    reference = torch.optim.Adam([theirs], lr=2.5e-4, eps=EPSILON)
    optimizer = form(ours, epsilon=EPSILON)
    generator = torch.Generator().manual_seed(1)
    for k in range(100):
        # Lengths from 0.03 to 30: some are clipped, some are not.
        gradient = torch.randn(SIZE, generator=generator) * 10.0 ** (-3 + 3 * (k % 4) / 3)
        rate = 2.5e-4 * (1.0 - k / 100)
        theirs.grad = gradient.clone()
        norm = torch.nn.utils.clip_grad_norm_([theirs], max_norm)
        reference.param_groups[0]["lr"] = rate
        reference.step()
        found = optimizer.step(gradient, learning_rate=rate, max_gradient_norm=max_norm)
        assert float(found) == pytest.approx(float(norm), rel=1e-5)
    torch.testing.assert_close(ours, theirs.detach(), rtol=1e-5, atol=1e-6)
    expected = reference.state[theirs]
    torch.testing.assert_close(optimizer.state["optimizer.average"], expected["exp_avg"], rtol=1e-4, atol=1e-8)
    torch.testing.assert_close(optimizer.state["optimizer.square_average"], expected["exp_avg_sq"], rtol=1e-4, atol=0)
    assert int(optimizer.state[STEPS]) == int(expected["step"]) == 100


def test_epsilon_is_added_after_the_correction_of_the_bias(form: type[Adam]) -> None:
    parameters = torch.zeros(1)
    # In the first step the corrected moments are g and g^2, so the step is rate * g / (|g| + epsilon).
    form(parameters, epsilon=1.0).step(torch.ones(1), learning_rate=1.0, max_gradient_norm=10.0)
    assert float(parameters) == pytest.approx(-0.5)


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_non_finite_gradient_changes_nothing_and_shows_in_the_norm(form: type[Adam], bad: float) -> None:
    parameters = start()
    optimizer = form(parameters, epsilon=EPSILON)
    for seed in (1, 3):
        optimizer.step(start(seed), learning_rate=1e-3, max_gradient_norm=0.5)
    before, state = parameters.clone(), {name: tensor.clone() for name, tensor in optimizer.state.items()}
    gradient = start(2)
    gradient[17] = bad
    found = optimizer.step(gradient, learning_rate=1e-3, max_gradient_norm=0.5)
    assert not math.isfinite(found)
    assert torch.equal(parameters, before)
    assert all(torch.equal(tensor, state[name]) for name, tensor in optimizer.state.items())


def test_restoring_the_state_resumes_exactly(form: type[Adam]) -> None:
    first = start()
    optimizer = form(first, epsilon=EPSILON)
    for seed in (1, 2, 3):
        optimizer.step(start(seed), learning_rate=1e-3, max_gradient_norm=0.5)
    second = first.clone()
    resumed = form(second, epsilon=EPSILON)
    for name, tensor in resumed.state.items():
        tensor.copy_(optimizer.state[name])
    for each in (optimizer, resumed):
        each.step(start(4), learning_rate=1e-3, max_gradient_norm=0.5)
    assert torch.equal(first, second)
