"""The choice of the final models that are averaged."""

import pytest
import torch

from gala import spec
from gala.plan import plan
from gala_worker.checkpointing.model_file import export_model
from gala_worker.checkpointing.related_models import RelatedModels
from gala_worker.checkpointing.state import Counters
from gala_worker.finalize import finalize
from gala_worker.model.flat import FlatState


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


TRAINER = """
import torch

class Trainer:
    def __init__(self, task, goal):
        self.model, self.goal = torch.nn.Linear(1, 1, bias=False), goal

    def update(self, progress):
        return {"steps": 1}

    def evaluate(self):
        return 1 - abs(abs(self.model.weight.item()) - self.goal)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("one_compute_thread")
@pytest.mark.parametrize(("goal", "averaged"), [(0, [0, 1]), (1, [0])])
def test_a_trainers_evaluation_decides_between_the_best_group_and_all(tmp_path, monkeypatch, goal, averaged):
    """The learners have the weights -1 and 1, which are two shards' optima or two solutions of one task."""
    (tmp_path / "two_weights.py").write_text(TRAINER)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    trainer = {"id": "two_weights:Trainer", "kwargs": {"goal": goal}}
    fields = {"algorithm": "GALA", "trainer": trainer, "learners": 2, "totalSteps": 900, "worker": {"gpus": 0}}
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "apart"}, "spec": fields}
    planned = plan(spec.parse(document))
    (tmp_path / "plan.json").write_text(planned.to_json())
    for rank, weight in enumerate((-1, 1)):
        torch.nn.init.constant_((model := torch.nn.Linear(1, 1, bias=False)).weight, weight)
        counters = Counters(steps=900, progress={rank: 900}, history={rank: 900})
        export_model(tmp_path / f"learner-{rank}", FlatState(model), planned, rank, counters)
    card = finalize(tmp_path)
    assert (card["averaged"], card["trainedApart"], card["evaluation"]["greedy"]["meanReturn"]) == (averaged, [1], 1)
    assert ("both are averaged" in card["notices"][0]) == (goal == 0)
