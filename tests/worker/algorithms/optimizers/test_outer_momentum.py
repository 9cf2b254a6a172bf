"""The mathematics of outer momentum."""

import math

import pytest
import torch

from gala.spec import RunSpec
from gala_worker.algorithms.optimizers.outer_momentum import MomentumRule, OuterMomentum
from gala_worker.checkpointing.checkpoint import OUTER_MOMENTUM, OUTER_RULE


def make(parameters, learners, rule=None):
    momentum = OuterMomentum(parameters, rule)
    momentum.prepare(RunSpec.model_validate({"environment": {"id": "Pendulum-v1"}, "learners": learners}))
    return momentum


def update(momentum, parameters, change):
    """Make an update that adds `change`, and return the whole step."""
    before = parameters.clone()
    momentum.extend_(parameters.add_(change), before)
    return parameters - before


def test_an_update_follows_the_formula():
    parameters, generator = torch.zeros(5, dtype=torch.float64), torch.Generator().manual_seed(1)
    momentum, rule, changes = make(parameters, 8), MomentumRule(), []
    own = math.sqrt(8) ** -rule.damping
    for _ in range(6):
        changes.append(torch.randn(5, generator=generator, dtype=torch.float64))
        average = sum((1 - rule.decay) * rule.decay**age * change for age, change in enumerate(reversed(changes)))
        torch.testing.assert_close(
            update(momentum, parameters, changes[-1]), own * changes[-1] + (math.sqrt(8) - own) * average
        )


@pytest.mark.parametrize("learners", [2, 8, 16])
def test_a_constant_change_goes_the_square_root_of_the_learners_times_as_far(learners):
    parameters = torch.zeros(1, dtype=torch.float64)
    momentum = make(parameters, learners)
    steps = [float(update(momentum, parameters, 1.0)) for _ in range(200)]
    assert steps[-1] == pytest.approx(math.sqrt(learners))


@pytest.mark.parametrize(("rule", "weight"), [(MomentumRule(), 3), (MomentumRule(decay=0.8, damping=2 / 3), 7)])
def test_the_default_weight_is_bounded_by_the_rule_that_a_run_began_with(rule, weight):
    momentum = make(torch.zeros(1), 100, rule)
    assert momentum.weight == pytest.approx(weight)


@pytest.mark.parametrize("learners", [2, 8, 16, 64])
@pytest.mark.parametrize("share", [0.05, 0.5, 1.0])
def test_a_directed_ring_converges_where_an_update_removes_any_share_of_the_error(learners, share):
    """PPO's critic may remove all of its error in one update. Each learner mixes its neighbour's previous message."""
    parameters = torch.randn(learners, generator=torch.Generator().manual_seed(1), dtype=torch.float64) + 1
    momentum, offered = make(parameters, learners), parameters.clone()
    for _ in range(1500):
        update(momentum, parameters, -share * parameters)
        received, offered = offered.roll(1), parameters.clone()
        parameters.lerp_(received, 0.5)
    assert float(parameters.abs().max()) < 1e-3


@pytest.mark.parametrize(
    "damage", [{OUTER_MOMENTUM: torch.ones(2)}, {OUTER_RULE: torch.ones(3)}, {OUTER_RULE: torch.full((4,), math.nan)}]
)
def test_a_state_that_does_not_fit_restarts_the_average_with_a_warning(damage, caplog):
    momentum = OuterMomentum(torch.zeros(3))
    assert momentum.resume(momentum.checkpoint_tensors() | {OUTER_MOMENTUM: torch.ones(3)} | damage)
    assert (momentum.rule, float(momentum.average.sum())) == (MomentumRule(), 0)
    assert "does not fit" in caplog.text
