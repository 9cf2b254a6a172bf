"""The model of a split run is the same for the final model, `gala evaluate` and `gala.load`."""

import json

import pytest
import torch

import gala
from ended_run import Run, make_plan, write_learner
from gala_worker import evaluate
from gala_worker.checkpointing import model_file
from gala_worker.finalize import finalize, select_models
from gala_worker.players import Player, load_newest

pytestmark = pytest.mark.usefixtures("one_compute_thread")


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path, make_plan(learners=2, totalSteps=40_000))


def write(run, rank, history, score, is_finished=False):
    """The learner's parameters are the initial ones plus its rank."""
    write_learner(run.learner(rank), run, rank, rank, history, score, is_finished)


def load_offset(run):
    with Player(run.plan.spec, 1) as player:
        words = load_newest(player, run.directory, run.plan).words
        return round(float((player._flat.vector - run.start).mean()), 3), words


@pytest.mark.parametrize("is_old", [False, True], ids=["this release", "0.6.0"])
@pytest.mark.parametrize(
    ("histories", "offset"),
    [
        pytest.param([{0: 20_000}, {1: 18_000}], 1, id="split"),
        pytest.param([{0: 20_000}, {1: 9_000}], 0, id="too young to compare"),
        pytest.param([{0: 9_000, 1: 8_950}, {0: 5_000, 1: 5_050}], 0.5, id="whole"),
    ],
)
def test_checkpoints_that_trained_apart_are_not_averaged(tmp_path, caplog, histories, offset, is_old):
    run = Run(tmp_path, make_plan(learners=2, checkpoint={"everySteps": 5000}))
    for rank, score in enumerate((-420.0, -251.0)):
        write(run, rank, histories[rank], score)
    for file in tmp_path.glob("*/checkpoints/*/state.json") if is_old else ():
        record = json.loads(file.read_text())
        del record["counters"]["model"], record["counters"]["tensorNames"]
        file.write_text(json.dumps(record))
    assert load_offset(run)[0] == offset
    assert ("trained apart" in caplog.text) == (offset != 0.5)


@pytest.mark.slow
def test_evaluate_and_load_take_the_best_checkpoint_of_a_split_run(run, capsys, caplog):
    write(run, 0, {0: 20_000}, -420.0)
    write(run, 1, {1: 18_000}, -251.0)
    assert evaluate.main([str(run.directory), "--episodes", "1", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["source"] == "average of 1 of 2 learners' checkpoints at 18,000 steps"
    assert "warning: learner 0 (training return -420) trained apart from learner 1" in caplog.text
    loaded = dict(gala.load(run.directory).policy.named_parameters())
    assert all(torch.equal(each, run.flat.tensors(run.start + 1)[name]) for name, each in loaded.items())


@pytest.mark.slow
@pytest.mark.parametrize(("score", "best", "discarded"), [(-251.0, 1, 40_000), (-900.0, 0, 37_760)])
def test_a_straggler_that_trained_apart_competes_with_its_checkpoint(run, score, best, discarded):
    write(run, 0, {0: 40_000}, -420.0, is_finished=True)
    write(run, 1, {1: 37_760}, score)
    card = finalize(run.directory)
    assert (card["averaged"], card["trainedApart"], card["globalSteps"]) == ([best], [1 - best], 40_000)
    assert (card["madeSteps"], card["discardedSteps"]) == (77_760, discarded)
    assert "LearnersTrainedApart" in card["noticeKinds"]
    assert load_offset(run) == (best, "final model")


def test_a_late_learner_is_not_outdated_by_another_that_it_trained_apart_from(tmp_path):
    run = Run(tmp_path, make_plan(learners=3, totalSteps=40_000))
    for rank, (steps, score) in enumerate([(40_000, 10.0), (36_000, 20.0), (24_000, 200.0)]):
        write(run, rank, {rank: steps}, score, is_finished=rank == 0)
    assert (list(select_models(run.directory, run.plan, run.flat.schema, print)[1].kept), load_offset(run)[0]) == (
        [2],
        2,
    )


def test_a_straggler_of_a_whole_ring_is_left_out_however_good(run):
    write(run, 0, {0: 20_100, 1: 19_900}, -420.0, is_finished=True)
    write(run, 1, {0: 19_000, 1: 19_900}, -251.0)
    assert list(select_models(run.directory, run.plan, run.flat.schema, print)[1].kept) == [0]


def test_a_final_model_is_outdated_once_its_learner_has_trained_on(tmp_path):
    """The run was extended and then ended by `finishAtSteps`, which both final models have reached."""
    run = Run(tmp_path, make_plan(learners=2, totalSteps=1000))
    write(run, 1, {0: 500, 1: 500}, 0.0, is_finished=True)
    write(run, 1, {0: 900, 1: 900}, 0.0)
    write(run, 0, {0: 2000, 1: 900}, 0.0, is_finished=True)
    assert model_file.read_model(run.learner(1) / "final/model.safetensors").record["globalSteps"] == 1000
    assert list(select_models(run.directory, run.plan, run.flat.schema, print)[1].kept) == [0]
