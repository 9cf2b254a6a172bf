"""The decision to end a run before its total steps."""

import pytest

from gala import early_end
from gala.early_end import EarlyEnd
from gala.formats.worker_status import EndSignals, FinishRequest, Score
from local_run import a_run


def find(learners, **fields):
    return early_end.find_signalled_end(a_run(totalSteps=10**7, **fields).spec, learners)


def take_turns(returns, learners=2):
    """Return the signals of learners that evaluate in turn, every 100 steps."""
    scores = [Score(value, 100 * (index + 1)) for index, value in enumerate(returns)]
    shares = [scores[rank::learners] for rank in range(learners)]
    return [EndSignals(max(share, key=lambda score: score.mean_return), tuple(share)) for share in shares]


@pytest.mark.parametrize(
    ("returns", "steps"),
    [
        pytest.param([1, 2, 3, 4, 5], None, id="rising"),
        pytest.param([1, 5, 4, 4], None, id="one short"),
        pytest.param([1, 5, 4, 4, 4, 4], 500, id="the third after the best"),
        pytest.param([5, 5, 5, 5], 400, id="a tie is no improvement"),
        pytest.param([5, 4, 4, 6, 4, 4], None, id="another learner's improvement counts"),
    ],
)
def test_patience_counts_the_evaluations_of_all_learners(returns, steps):
    assert find(take_turns(returns), evaluation={"patience": 3}) == (steps and EarlyEnd(steps, patience=3))
    assert find(take_turns(returns)) is None


def test_a_best_score_that_has_left_the_recent_ones_still_counts():
    learner = EndSignals(Score(9, 100), (Score(1, 800), Score(2, 900)))
    assert find([learner], evaluation={"patience": 2}) == EarlyEnd(900, patience=2)


def test_the_earliest_cause_wins_and_a_removed_callback_has_no_say():
    learners = [EndSignals(Score(9, 300)), EndSignals(request=FinishRequest("my:Stop", 200))]
    evaluation = {"stopAtReturn": 9}
    assert find(learners, evaluation=evaluation, callbacks=[{"id": "my:Stop"}]) == EarlyEnd(200, callback="my:Stop")
    assert find(learners, evaluation=evaluation) == EarlyEnd(300, stop_at_return=9)


@pytest.mark.parametrize(("steps", "expected"), [(None, None), (999, EarlyEnd(999)), (1000, None)])
def test_a_planned_end_is_before_the_total(steps, expected):
    assert early_end.find_planned_end(a_run(totalSteps=1000, runPolicy={"finishAtSteps": steps}).spec) == expected


@pytest.mark.parametrize(
    ("before", "after", "is_lifted"),
    [
        ({"evaluation": {"patience": 3}}, {"evaluation": {"patience": 2, "stopAtReturn": 5}}, False),
        ({"evaluation": {"patience": 3}}, {"evaluation": {"patience": 4}}, True),
        ({"runPolicy": {"finishAtSteps": 9}}, {}, True),
        ({}, {"callbacks": [{"id": "a:B"}]}, False),
        ({"callbacks": [{"id": "a:B"}]}, {"callbacks": [{"id": "a:B", "kwargs": {"goal": 2}}]}, True),
    ],
)
def test_only_a_lifted_limit_continues_the_training(before, after, is_lifted):
    assert early_end.lifts_a_limit(before, after) is is_lifted
