"""The best setting of a sweep, and whether its seeds can show that."""

import pytest

from gala.report.comparison import Scores, name_best


@pytest.mark.parametrize(
    ("best", "other", "doubt"),
    [
        (([10, 11], [9, 9]), ([1, 2], [9, 9]), "its lead"),
        (([10, 14], [9, 12]), ([8, 11], [7, 10]), "cannot tell it from other"),
        (([10], [9]), ([1], [0]), "cannot tell it from other"),
        (([1, 1], [0.66, 0.70]), ([1, 1], [-1.4, -1.46]), "only its sampled score"),
        (([5, 5], []), ([4, 4], []), "its lead"),
        # Welch's t is 2.9 and 2.7 with four degrees of freedom, for which the critical value is 2.78.
        (([2.37, 3.37, 4.37], []), ([0, 1, 2], []), "its lead"),
        (([2.2, 3.2, 4.2], []), ([0, 1, 2], []), "cannot tell"),
    ],
)
def test_the_best_is_named_with_the_doubts_about_it(best, other, doubt):
    named, doubts = name_best([Scores("other", *other), Scores("unscored", [], []), Scores("best", *best)])
    assert named.startswith("best: ")
    assert ("sampled" in named, doubt in doubts) == (bool(best[1]), True)


def test_one_setting_is_no_choice():
    assert name_best([Scores("only", [1, 2], [1, 2]), Scores("unscored", [], [])]) == []
