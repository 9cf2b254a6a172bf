"""The mathematics of slow momentum."""

import math

import pytest
import torch

from gala_worker.algorithms.optimizers.momentum import DECAY, WARM_UP_UPDATES, SlowMomentum
from gala_worker.algorithms.optimizers.rmsprop import RMSprop, Step
from gala_worker.backends.cpu.numpy_optimizers import BLOCK, NumpyRMSprop

both_forms = pytest.mark.parametrize("form", [RMSprop, NumpyRMSprop], ids=["torch", "numpy"])


class Learner:
    def __init__(self, size, weight=None, form=RMSprop):
        self.x, self.weight, self.updates = torch.zeros(size), weight, 0
        self.optimizer = form(self.x, decay=0.99, epsilon=1e-5)
        if weight is not None:
            self.optimizer.momentum = SlowMomentum(self.x)

    def step(self, gradient, *, rate=1e-3, max_norm=1e9, measure=False):
        if (momentum := self.optimizer.momentum) is not None:
            momentum.set_weight(self.weight, self.updates)
        self.updates += 1
        options = {"blend": momentum and momentum.blend, "measure_update": measure}
        norm, length = self.optimizer.step(gradient, learning_rate=rate, max_gradient_norm=max_norm, **options)
        return Step(float(norm), float(length) if measure else None)


def torch_directions(gradients, max_norm):
    """Return the steps [K, P] of torch's RMSprop at a learning rate of 1, in float64."""
    x = torch.nn.Parameter(torch.zeros(gradients.shape[1], dtype=torch.float64))
    optimizer, directions = torch.optim.RMSprop([x], lr=1.0, alpha=0.99, eps=1e-5), []
    for gradient in gradients:
        before, x.grad = x.detach().clone(), gradient.double()
        torch.nn.utils.clip_grad_norm_([x], max_norm)
        optimizer.step()
        directions.append(before - x.detach())
    return torch.stack(directions)


@both_forms
@pytest.mark.parametrize(("size", "updates"), [(200, WARM_UP_UPDATES + 30), (BLOCK + 7, 5)])
@pytest.mark.parametrize(("is_damped", "own", "averaged"), [(True, 0.25, 7.75), (False, 1, 7)])
def test_updates_equal_the_closed_form_over_torchs_directions(form, size, updates, is_damped, own, averaged):
    generator = torch.Generator().manual_seed(1)
    lengths = torch.tensor([0.1, 3.0] * updates)[:updates, None]  # every second gradient is clipped
    gradients = torch.randn(updates, size, generator=generator) * lengths / math.sqrt(size)
    directions, k = torch_directions(gradients, 0.5), torch.arange(updates, dtype=torch.float64)
    kernel = ((1 - DECAY) * DECAY ** (k[:, None] - k) * ((k + 1) / WARM_UP_UPDATES).clamp(max=1)).tril()
    rates = 1e-3 * (1 - k / updates)
    expected = -rates[:, None] * (own * directions + averaged * kernel @ directions)

    learner = Learner(size, 7, form)
    learner.optimizer.momentum.is_damped = is_damped
    for gradient, rate, change in zip(gradients, rates.tolist(), expected, strict=True):
        before = learner.x.clone()
        step = learner.step(gradient, rate=rate, max_norm=0.5, measure=True)
        torch.testing.assert_close((learner.x - before).double(), change, rtol=1e-4, atol=2e-8)
        assert step.update_norm == pytest.approx(float(change.norm()), rel=1e-4)


@both_forms
def test_a_weight_of_zero_is_rmsprop_to_the_last_bit(form):
    plain, idle = Learner(100, None, form), Learner(100, 0.0, form)
    for gradient in torch.randn(20, 100, generator=torch.Generator().manual_seed(1)):
        plain.step(gradient, max_norm=0.5)
        idle.step(gradient, max_norm=0.5)
    assert torch.equal(plain.x, idle.x)


@both_forms
@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_non_finite_gradient_changes_neither_parameters_nor_average(form, bad):
    learner = Learner(10, 2.0, form)
    learner.step(torch.ones(10))
    x, average = learner.x.clone(), learner.optimizer.momentum.average.clone()
    learner.step(torch.tensor([bad, *[1.0] * 9]))
    assert average.all()
    assert torch.equal(learner.x, x)
    assert torch.equal(learner.optimizer.momentum.average, average)


@pytest.mark.slow
@pytest.mark.parametrize("n", [4, 16])
def test_the_mean_of_n_learners_moves_as_far_as_one_learner_with_their_batches(n):
    """Gradients are a weak constant signal plus noise. The mean of all learners is what gossip preserves."""
    size, settled, generator = 2000, 400, torch.Generator().manual_seed(n)
    synchronous = Learner(size)
    rings = {"plain": Learner(n * size), "momentum": Learner(n * size, math.sqrt(n) - 1)}  # n learners side by side
    for update in range(settled + 300):
        if update == settled:
            for learner in (synchronous, *rings.values()):
                learner.x.zero_()
        gradients = 0.03 + torch.randn(n, size, generator=generator)
        synchronous.step(gradients.mean(0))
        lengths = {name: ring.step(gradients.flatten(), measure=True).update_norm for name, ring in rings.items()}
    distance = {name: float(ring.x.mean() / synchronous.x.mean()) for name, ring in rings.items()}
    assert distance == pytest.approx({"plain": 1 / math.sqrt(n), "momentum": 1.0}, rel=0.04)
    # A learning rate that went as far would make every learner's own step sqrt(n) times as long.
    assert lengths["momentum"] / lengths["plain"] < 0.85


def test_the_largest_default_weight_converges_at_every_curvature_where_the_plain_step_does():
    """Gradient descent on x^2 / 2 with the step s converges for s < 2. With a weight of 7 the limit is 5.4."""
    steps = torch.tensor([1e-3, 1e-2, 0.1, 0.5, 2.0, 5.3, 5.6])
    x, momentum = torch.ones_like(steps), SlowMomentum(steps)
    for update in range(3000):
        momentum.set_weight(7.0, update)
        direction = x.clone()
        momentum.extend_(direction, momentum.blend, torch.tensor(True))
        x = (x - steps * direction).clamp(-1e6, 1e6)
    assert (x.abs() < 1e-3).tolist() == [True] * 6 + [False]


def test_a_run_that_shrinks_to_one_learner_forgets_its_average():
    learner = Learner(3, weight=1)
    learner.step(torch.ones(3))
    assert learner.optimizer.momentum.average.all()
    learner.weight = 0
    learner.step(torch.ones(3))
    assert not learner.optimizer.momentum.average.any()
