"""The share of episodes that simulator failures cut off."""

import numpy as np
import pytest

from gala.formats.simulator_restarts import RestartTally, describe_rise, find_checked_return


@pytest.mark.parametrize(("first", "last", "least", "most"), [(0.2, 0.2, 0, 10), (0.3, 0.1, 0, 0), (0.1, 0.3, 95, 100)])
def test_a_rise_is_told_from_chance(first, last, least, most):
    rng = np.random.default_rng(0)

    def simulate():
        cut = rng.binomial(10, np.linspace(first, last, 50)).cumsum().tolist()
        return [RestartTally(each, each, 10 * record - each) for record, each in enumerate(cut, 1)]

    assert least <= sum(bool(describe_rise([simulate(), simulate()], 2.0)) for _ in range(100)) <= most


@pytest.mark.parametrize(
    ("cut", "interrupted", "earned", "expected"),
    [(30, 1, 0, 1.4), (30, 10, 1, 1.5), (9, 10, 0, None), (30, 1, 3, None), (30, None, None, 1.4)],
)
def test_min_return_counts_cut_episodes_only_if_they_are_many_and_the_actions_cause_them(
    cut, interrupted, earned, expected
):
    greedy = {"meanReturn": 2, "episodes": 10, "interruptedEpisodes": interrupted, "interruptedReturn": earned}
    card = {"evaluation": {"greedy": greedy}, "simulatorFailures": {"lateCutShare": cut / 100}}
    assert find_checked_return(card | {"notices": ["it rose"], "noticeKinds": ["CutEpisodesRise"]}) is None
    card |= {"notices": ["they do"], "noticeKinds": ["ActionsCauseFailures"]}
    assert find_checked_return(card) == pytest.approx(expected)
