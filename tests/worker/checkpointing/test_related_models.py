"""The choice of the final models that are averaged."""

import pytest

from gala_worker.checkpointing.related_models import RelatedModels


def record(*steps, score=None):
    history = {str(rank): each for rank, each in enumerate(steps)}
    return {"history": history, "progress": history, "toleratedSteps": 100, "meanReturn": score}


@pytest.mark.parametrize(
    ("records", "kept", "apart"),
    [
        pytest.param([record(900, 0, score=-400), record(0, 880, score=-250)], [1], [0], id="the better return"),
        pytest.param([record(880, 0, score=5), record(0, 900)], [1], [0], id="else more steps"),
        pytest.param([record(900, 700), record(700, 900), record(800, 800)], [0, 1, 2], [], id="a chain of neighbours"),
        pytest.param([record(900, 10), record(500, 20)], [0, 1], [], id="a slow learner"),
        pytest.param([{}, {}], [0, 1], [], id="an earlier release"),
        pytest.param([record(900, 900), {}], [0, 1], [], id="two releases"),
        pytest.param([record(900, 0), {}, record(0, 0, 800)], [0], [2], id="two releases, split"),
        pytest.param([record(9), {"history": {"x": 1, "0": "y"}, "toleratedSteps": []}], [0, 1], [], id="malformed"),
    ],
)
def test_the_best_group_is_kept(records, kept, apart):
    related = RelatedModels(dict(enumerate(records)), range(len(records)))
    assert (related.kept, related.to_json().get("trainedApart", [])) == (kept, apart)
    assert len(related.list_notices()) == bool(apart)


def test_an_outdated_model_neither_wins_nor_connects_the_groups():
    records = [record(900, 50, score=1), record(50, 900, score=2), record(50, 50, score=3)]
    related = RelatedModels(dict(enumerate(records)), {0, 1})
    assert (related.kept, related.to_json()) == ([1], {"trainedApart": [0], "madeSteps": 1800, "discardedSteps": 850})
