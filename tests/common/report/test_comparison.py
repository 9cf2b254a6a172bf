"""The ranking of a sweep's settings, and whether their seeds can show a difference."""

from types import SimpleNamespace

import pytest

from gala.dashboard.history import build_comparison
from gala.report.comparison import Scores, rank_settings, tabulate


@pytest.mark.parametrize(
    ("best", "other", "standing"),
    [
        (([10, 11], [9, 9]), ([1, 2], [9, 9]), "lower"),
        (([10, 14], [9, 12]), ([8, 11], [7, 10]), "level"),
        (([10], [9]), ([1], [0]), "level"),
        (([1, 1], [0.66, 0.70]), ([1, 1], [-1.4, -1.46]), "sampled"),
        (([5, 5], []), ([4, 4], []), "lower"),
        # Welch's t is 2.9 and 2.7 with four degrees of freedom, for which the critical value is 2.78.
        (([2.37, 3.37, 4.37], []), ([0, 1, 2], []), "lower"),
        (([2.2, 3.2, 4.2], []), ([0, 1, 2], []), "level"),
    ],
)
def test_a_setting_is_lower_only_if_the_seeds_show_it(best, other, standing):
    ranks = rank_settings([Scores("other", *other), Scores("unscored", [], []), Scores("best", *best)])
    assert [(*each[:2], each.scores.label) for each in ranks] == [(1, "best", "best"), (2, standing, "other")]


def test_the_table_has_each_settings_mean_and_deviation():
    _, first, second = tabulate(rank_settings([Scores("low", [10], []), Scores("high", [20, 40], [30, 30])]))
    assert (first[:5], second[:5]) == (("1", "high", "30.0 ± 14.1", "30.0 ± 0.0", "2"), ("2", "low", "10.0", "", "1"))


def test_one_setting_is_no_choice():
    assert rank_settings([Scores("only", [1, 2], [1, 2]), Scores("unscored", [], [])]) == []


def test_the_dashboards_comparison_has_the_same_ranking():
    def make_run(rate, seed, score):
        row = SimpleNamespace(name="run", environment="Pole", score=score, sampled_score=score / 2)
        return SimpleNamespace(detail=SimpleNamespace(row=row, settings={"rate": rate, "seed": seed}), records=None)

    runs = [make_run("low", "1", 10), make_run("low", "2", 11), make_run("high", "1", 99), make_run("high", "2", 101)]
    low, high = build_comparison(runs, "meanReturn", "globalSteps").settings
    assert (high.label, high.score, high.rank, high.standing) == ("rate high", 100, 1, "best")
    assert (low.rank, low.standing) == (2, "lower")
