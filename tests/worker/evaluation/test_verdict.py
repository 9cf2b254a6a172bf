"""The verdict from returns and limits: the permutation test, its interval, and what overrules them."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import stats

from gala.formats import comparison
from gala.spec import Limit, RunSpec
from gala_worker.environments.infos import InfoTally
from gala_worker.evaluation.final.verdict import judge, list_notices, measure_limits

PEAK = [Limit(key="peak", atMost=0.95)]
ORDER = ["worse", "not distinguishable", "better"]


def compare(differences, *arguments):
    return judge([(float(each), 0.0) for each in differences], *arguments)


def tally(declared, values):
    """Return the numbers of an episode of one step."""
    spec = RunSpec.model_validate({"environment": {"id": "a:B"}, "evaluation": {"limits": declared}})
    counter, infos = InfoTally(1, spec.evaluation_environment), [{declared[0].key: values}]
    counter.add(infos)
    return dict(counter.finish(infos, [0])[0])


def peaks(*values):
    return [{} if each is None else tally(PEAK, each) for each in values]


@pytest.mark.parametrize(
    ("differences", "verdict", "passes"),
    [
        pytest.param([-3] * 9 + [-300], "worse", False, id="a storm in one of ten lost episodes"),
        pytest.param([3] * 9 + [300], "better", True, id="the same for the controller"),
        pytest.param([1] * 9 + [-300], "not distinguishable", True, id="nine small wins and a large loss"),
        pytest.param([1] * 95 + [-20] * 5, "not distinguishable", True, id="a slightly lower mean"),
        pytest.param([1] * 90 + [-300] * 10, "worse", False, id="enough large losses"),
        pytest.param([-0.5] * 6, "worse", False, id="the fewest episodes"),
        pytest.param([0] * 10, "not distinguishable", True, id="only ties"),
        pytest.param([0] * 7 + [-1] * 6, "worse", False, id="ties hide no losses"),
        pytest.param([0] * 9 + [1], "not distinguishable", True, id="ties are no wins"),
        pytest.param([5] * 5, "not distinguishable", True, id="too few to win"),
        pytest.param([-5] * 5, "not distinguishable", False, id="too few to pass with a loss"),
        pytest.param([-5], "not distinguishable", False, id="one"),
    ],
)
def test_the_verdict_and_the_gate(differences, verdict, passes):
    found = compare(differences)
    assert (found["verdict"], comparison.passes(found)) == (verdict, passes)
    assert ("no interval" in comparison.describe(found)) == (len(differences) < 6)


def test_the_test_is_paired_and_ignores_rounding():
    returns = 100.0 * np.arange(1, 11)
    assert judge(list(zip(returns + 0.1, returns, strict=True)))["verdict"] == "better"
    assert comparison.passes(judge(list(zip(returns * (1 - 1e-7), returns, strict=True))))
    assert judge([(-1e9, -1e9)] + [(1.0, 2.0)] * 9)["verdict"] == "worse"


@pytest.mark.parametrize("episodes", [6, 10])
def test_the_interval_ends_where_the_test_of_the_shifted_mean_rejects(episodes):
    differences = np.random.default_rng(episodes).standard_t(2, episodes)
    found = compare(differences)
    for end, side, outwards in (("differenceLow", "greater", -1e-9), ("differenceHigh", "less", 1e-9)):
        inside, outside = (
            stats.permutation_test([differences - shift], np.mean, permutation_type="samples", alternative=side).pvalue
            for shift in (found[end] - outwards, found[end] + outwards)
        )
        assert outside <= 0.025 < inside


@pytest.mark.slow
@settings(max_examples=60, deadline=None, derandomize=True)
@given(
    st.lists(st.integers(-2, 2) | st.floats(-3, 3) | st.floats(-1e12, 1e12), min_size=1, max_size=15),
    st.sampled_from([-3, -2, 0, 2, 3]),
    st.integers(0, 14),
    st.floats(0, 1e15),
)
def test_a_larger_loss_never_improves_the_verdict(differences, shift, index, loss):
    differences = [each + shift for each in differences]
    before = compare(differences)
    differences[index % len(differences)] -= loss
    after = compare(differences)
    assert ORDER.index(after["verdict"]) <= ORDER.index(before["verdict"])
    assert comparison.passes(after) <= comparison.passes(before)
    for found in (before, after) if len(differences) >= 6 else ():
        low, high = found["differenceLow"], found["differenceHigh"]
        assert low <= found["difference"] <= high
        assert found["verdict"] == ORDER[1 + (low > 0) - (high < 0)]


@pytest.mark.slow
def test_many_episodes_give_the_normal_interval_every_time():
    differences = np.random.default_rng(0).normal(0.1, 1, 10_000)
    found = compare(differences)
    assert found == compare(differences)
    assert found["differenceHigh"] - found["differenceLow"] == pytest.approx(2 * 1.96 / 100, rel=0.1)
    assert (found["verdict"], len(found["pairs"])) == ("better", 1_000)


@pytest.mark.slow
@pytest.mark.parametrize("noise", ["standard_normal", "standard_cauchy"])
def test_it_seldom_errs_and_finds_a_difference(noise):
    """Of 200 comparisons of equal players, 10 are expected to err, and more than 18 with a chance below 1 %."""
    samples = getattr(np.random.default_rng(0), noise)((200, 10))
    assert sum(compare(each)["verdict"] != "not distinguishable" for each in samples) <= 18
    assert sum(compare(-np.abs(each))["verdict"] == "worse" for each in samples[:20]) == 20
    shift = 1.5 if noise == "standard_normal" else 10
    assert sum(compare(each + shift)["verdict"] == "better" for each in samples[:50]) >= 35


@pytest.mark.parametrize(
    ("own", "other", "difference", "verdict", "is_broken"),
    [
        ((0.9, 0.95), (0.5, 0.5), 1, "better", False),
        ((0.9, 0.984), (0.5, 0.5), 1, "breaks limits", True),
        ((0.9, 0.984), (0.5, 0.5), 0, "breaks limits", True),
        ((0.9, 0.984), (0.5, 0.5), -1, "worse", True),
        ((0.9, 0.984), (0.99, 0.5), 1, "better", False),
        ((0.9, 0.984), (0.96, 0.5), 1, "breaks limits", True),
        ((0.9, None), (0.5, 0.5), 1, "incomplete", False),
        ((0.9, 0.984), (0.5, None), 1, "incomplete", False),
        ((None, None), (None, None), 1, "incomplete", False),
    ],
)
def test_limits_overrule_the_returns(own, other, difference, verdict, is_broken):
    rows = measure_limits(PEAK, peaks(*own), peaks(*other))
    found = compare([difference] * 6, rows)
    assert (found["verdict"], "brokenLimits" in found) == (verdict, is_broken)
    assert comparison.passes(found) == (verdict == "better")
    notices = list_notices({"controller": found, "limits": rows})
    assert ["peak" in each.message for each in notices[:1]] == [True] * (own != (0.9, 0.95))


def test_the_worst_value_is_the_one_nearest_to_a_bound_or_furthest_beyond():
    def measure(*ranges):
        declared = [Limit(key="volts", atLeast=0.9, atMost=1.1)]
        [row] = measure_limits(declared, [tally(declared, each) for each in ranges])
        return row["model"]["worst"], row["model"]["broken"]

    assert measure((0.95, 1.0), (0.99, 1.08)) == (1.08, 0)
    assert measure((0.7, 1.2), (0.8, 1.0), (1.0, 1.0)) == (0.7, 2)
    assert measure((float(np.float32(0.9)), float(np.float32(1.1))))[1] == 0, "clipped to the bounds in float32"


def test_failed_episodes_leave_it_incomplete_whatever_the_others_say():
    found = compare([4] * 10, (), "16 of the controller's episodes failed")
    assert (found["verdict"], found["difference"], comparison.passes(found)) == ("incomplete", 4, False)
    unpaired = compare([4], measure_limits(PEAK, peaks(0.5, 0.99), peaks(0.5)), "the controller failed in the hard one")
    assert "more often" not in comparison.describe(unpaired)
    assert judge([])["verdict"] == "incomplete"
