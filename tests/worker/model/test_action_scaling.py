"""The scaling of Box actions: bounds that stand for "no limit", and integers."""

import math

import numpy as np
import pytest
import torch
from gymnasium import spaces

from gala.errors import SimulatorError
from gala.formats.conventions import WIDE
from gala.spec import Policy
from gala_worker.environments.spaces.actions import adapt_actions
from gala_worker.model import make_policy
from gala_worker.model.distributions import make_distribution
from gala_worker.model.scaling import has_wide_range

LARGEST = float(np.finfo(np.float32).max)
OUTPUTS = torch.tensor([[-1.0], [0.0], [0.5]])


def box(low, high, dtype=np.float32):
    return spaces.Box(np.array(low, dtype, ndmin=1), np.array(high, dtype, ndmin=1), dtype=dtype)


def policy_for(space, conventions=2):
    return make_policy(box(0, 1), space, Policy(), seed=1, conventions=conventions)


@pytest.mark.parametrize(
    ("low", "high", "expected"),
    [
        *((-bound, bound, [-1, 0, 0.5]) for bound in (999, 1e3, 1e6, 1e30, LARGEST, math.inf)),
        *((0, bound, [0, 0, 0.5]) for bound in (1e4, 1e6, LARGEST, math.inf)),
        *((5, bound, [5, 5, 5.5]) for bound in (1e6, math.inf)),
        (-1e6, 2, [-1, 0, 0.5]),
        (-1e6, -3, [-4, -3, -3]),
        (-500, 500, [-500, 0, 250]),
        (0, 1000, [0, 500, 750]),
        (2000, 8000, [2000, 5000, 6500]),
        (3, 3, [3, 3, 3]),
    ],
)
def test_conventions_2_scale_only_narrow_ranges(low, high, expected):
    assert policy_for(box(low, high)).actions.to_environment(OUTPUTS).ravel().tolist() == expected


def test_each_dimension_is_judged_alone_and_clipped_to_its_true_bounds():
    policy = policy_for(box([-1e6, -2], [1e6, 2]))
    assert policy.actions.to_environment(torch.tensor([[0.5, 0.5], [1e7, 9.0]])).tolist() == [[0.5, 1], [1e6, 2]]


@pytest.mark.parametrize(("low", "high"), [(0, 1200), (-600, 600), (0, 500_000), (-999_999, 5)])
def test_a_new_run_scales_a_wide_range(low, high):
    space = spaces.Dict(gear=spaces.Discrete(2), power=box(low, high))
    assert has_wide_range(adapt_actions("", space)[0])
    actions = policy_for(space["power"], WIDE).actions.to_environment(OUTPUTS).ravel().tolist()
    assert actions == [low, (low + high) / 2, (low + 3 * high) / 4]


@pytest.mark.parametrize(
    "space", [box(-1, 1), box(2e6, 3e6), box(0, math.inf), box(-math.inf, 1e6), spaces.Discrete(5000)]
)
def test_other_actions_need_no_newer_conventions(space):
    assert not has_wide_range(space)


@pytest.mark.parametrize(
    "space",
    [
        box(-1e6, 1e6),
        box([0, 0], [1, 1e9]),
        box(-LARGEST, LARGEST),
        box(0, 1e300, np.float64),
        box(0, 2**31 - 1, np.int32),
    ],
)
def test_a_doubtful_range_is_refused_with_both_choices(space):
    with pytest.raises(SimulatorError, match=r"action bounds.*RescaleAction.*np\.inf"):
        has_wide_range(space)


@pytest.mark.parametrize("dtype", [np.int32, np.int64])
def test_integers_may_be_declared_without_a_limit(dtype):
    endless = spaces.Box(0, np.inf, (2,), dtype)
    for space in (endless, spaces.Dict(count=endless, gear=spaces.Discrete(2))):
        assert not has_wide_range(adapt_actions("Test", space)[0])
    with pytest.raises(SimulatorError, match="0 to 2000000 may be meant"):
        has_wide_range(adapt_actions("Test", spaces.Dict(count=endless, size=box(0, 2e6, dtype)))[0])


@pytest.mark.parametrize(("low", "high", "expected"), [(-1e6, 1e6, [-1e6, 0, 5e5]), (5, math.inf, [5, 5, 5])])
def test_conventions_1_keep_their_scaling(low, high, expected):
    assert policy_for(box(low, high), 1).actions.to_environment(OUTPUTS).ravel().tolist() == expected


def test_integer_actions_are_rounded():
    actions = make_distribution(box(0, 3, np.int32)).to_environment(torch.tensor([[-9.0], [-0.4], [0.1], [0.7]]))
    assert (actions.dtype, actions.ravel().tolist()) == (np.int32, [0, 1, 2, 3])


@pytest.mark.parametrize("dtype", [np.uint8, np.int32, np.int64])
def test_integer_actions_do_not_overflow_at_the_extremes_of_their_dtype(dtype):
    limits = np.iinfo(dtype)
    distribution = make_distribution(box(limits.min, limits.max, dtype))
    lowest, highest = distribution.to_environment(torch.tensor([[-1e30], [1e30]])).ravel().tolist()
    assert limits.min <= lowest <= limits.min // 2
    assert limits.max // 2 <= highest <= limits.max


def test_the_model_description_has_the_true_bounds():
    description = policy_for(box([-1e6, 0], [math.inf, 2])).model_description
    assert (description.action_low, description.action_high) == ((-1e6, 0), (math.inf, 2))
