"""How a stored comparison and stored limits are read, shown and gated."""

import pytest

from gala.formats import comparison
from gala.run_folder.summaries import describe_judgement
from gala.scores import find_critical_t
from gala.spec import Evaluation

BETTER = {"verdict": "better", "difference": 4.03, "differenceLow": 1.2, "differenceHigh": 16.0, "pairedEpisodes": 10}
FIGURES = "difference +4.03, 95 % interval +1.20 to +16.0, over the same 10 episodes"
KEPT = {"worst": 0.9, "broken": 0, "unmeasured": 0, "episodes": 10}


@pytest.mark.parametrize(("freedom", "tabulated"), [(1, 12.706), (9, 2.262), (11, 2.201), (30, 2.042), (120, 1.98)])
def test_the_critical_values_are_students(freedom, tabulated):
    assert find_critical_t(freedom) == pytest.approx(tabulated, abs=0.001)


@pytest.mark.parametrize(
    ("changes", "summary", "line", "passes"),
    [
        ({}, "better +4.03 (+1.20 to +16.0)", f"better than the controller: {FIGURES}", True),
        (
            {"verdict": "breaks limits", "brokenLimits": ["peak", "flow"]},
            "breaks limits +4.03 (+1.20 to +16.0)",
            f"breaks limits more than the controller (peak, flow): {FIGURES}",
            False,
        ),
        ({"verdict": "incomplete", "error": "it\nraised."}, "incomplete", f"incomplete: it raised; {FIGURES}", False),
        ({"error": "as in card 9"}, "incomplete", f"incomplete: as in card 9; {FIGURES}", False),
    ],
)
def test_a_comparison_in_words(changes, summary, line, passes):
    found = BETTER | changes
    assert (comparison.summarise(found), comparison.describe(found)) == (summary, line)
    assert comparison.passes(found) == passes


def test_a_stored_verdict_is_not_computed_again():
    """Student's interval gave a verdict on two episodes."""
    found = {"verdict": "worse", "difference": -2, "differenceLow": -2, "differenceHigh": -2, "pairedEpisodes": 2}
    assert comparison.summarise(found | {"pairs": [[1, 3], [2, 4]]}) == "worse -2.00 (-2.00 to -2.00)"


@pytest.mark.parametrize("found", [{}, {"verdict": 7}, {"error": "it raised"}])
def test_a_missing_comparison_is_incomplete_and_does_not_pass(found):
    assert (comparison.get_verdict(found), comparison.passes(found)) == ("incomplete", False)
    assert "is incomplete" in Evaluation(failIfWorse=True).describe_unmet({"controller": found})


@pytest.mark.parametrize(
    ("tally", "words", "is_kept"),
    [
        (KEPT, "worst 0.9, broken in 0 of 10 episodes (a rate of up to 26 % is possible)", True),
        (KEPT | {"worst": 0.95004, "broken": 8}, "worst 0.95004, broken in 8 of 10 episodes", False),
        (KEPT | {"unmeasured": 1}, "worst 0.9, broken in 0 and not measured in 1 of 10 episodes", False),
        ({"broken": 0, "unmeasured": 10, "episodes": 10}, "not measured in 10 of 10 episodes", False),
    ],
)
def test_limits_are_shown_and_gated_without_a_controller(tally, words, is_kept):
    limit = {"key": "peak", "atMost": 0.95}
    card = {"limits": [limit | {"model": tally}]}
    assert describe_judgement(card) == [("limit", f"peak at most 0.95: model {words}")]
    gate = Evaluation(limits=[limit], failIfLimitBroken=True)
    unmet = f"evaluation.failIfLimitBroken: the final model does not keep peak at most 0.95 ({words})"
    assert gate.describe_unmet(card) == ("" if is_kept else unmet)
    assert "not measured" in gate.describe_unmet({})
    assert Evaluation(limits=[limit]).describe_unmet(card) == ""


def test_a_key_has_one_limit():
    with pytest.raises(ValueError, match="must not repeat"):
        Evaluation(limits=[{"key": "peak", "atMost": 1}, {"key": "peak", "atLeast": 0}])
