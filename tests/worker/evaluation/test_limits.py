"""From a run's final evaluation to its gates: limits that a mean would hide, and a storm among lost episodes."""

import json

import pytest
import torch

from ended_run import Run
from gala.api.runs import TrainingRun
from gala.formats import comparison
from gala.plan import plan
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory
from gala.spec import parse
from gala_worker import finalize
from gala_worker.results import pipeline
from run_documents import lasting

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]

LIMITS = [{"key": "level", "atMost": 0.95}]
TANK = {"id": "judged_plants:Tank", "simulators": 2, "infoKeys": ["level"]}


def describe(environment, **evaluation):
    return plan(
        parse(lasting("t", environment=environment, evaluation=evaluation, learners=1, totalSteps=1000)), uid="u"
    )


def finish(folder, described):
    """Return the card of an untrained model, which always pumps in a `Tank`, and the error of the run's gates."""
    run = Run(folder, described)
    if "Tank" in described.spec.environment.id:
        run.flat.load(run.flat.tensors() | {"policy_head.bias": torch.tensor([0.0, 30.0])})
    run.start = run.flat.vector.clone()
    run.export(0)
    pipeline.write_run(folder, run.plan)
    card = json.loads(json.dumps(finalize.finalize(folder)))
    return card, summaries.check_gates(RunDirectory(folder), described.spec.evaluation, "again")


def test_a_limit_that_is_broken_in_the_middle_of_a_few_episodes_overrules_a_gain(tmp_path):
    described = describe(TANK | {"controller": {"id": "zero"}}, episodes=20, limits=LIMITS, failIfWorse=True)
    card, error = finish(tmp_path, described)
    found, [limit] = card["controller"], card["limits"]
    assert (found["verdict"], found["differenceLow"], found["brokenLimits"]) == ("breaks limits", 4, ["level"])
    assert list(card["evaluation"]["greedy"]["info"]) == ["level"]
    assert card["evaluation"]["greedy"]["info"]["level"] < 0.6, "neither the mean nor the last step shows it"
    assert limit["model"]["worst"] == pytest.approx(limit["controller"]["worst"] + 0.5)
    assert (0 < limit["model"]["broken"] < 10, limit["controller"]["broken"]) == (True, 0)
    assert "failIfWorse: the final model breaks limits more than the controller (level)" in error
    assert any("level at most 0.95: model worst 1." in line for line in summaries.format_models(RunDirectory(tmp_path)))


@pytest.mark.parametrize(("rain", "is_kept"), [(0.4, True), (0.6, False)])
@pytest.mark.parametrize("processes", [None, pytest.param(2, marks=pytest.mark.processes)])
def test_limits_need_no_controller(tmp_path, rain, is_kept, processes):
    evaluation = {"episodes": 20, "failIfLimitBroken": True, "kwargs": {"rain": rain}, "parallel": bool(processes)}
    environment = TANK | {"processes": processes}
    card, error = finish(tmp_path, described := describe(environment, limits=LIMITS, **evaluation))
    [limit] = TrainingRun(tmp_path).limits
    assert ("controller" in card, "controller" in limit, limit["model"]["unmeasured"]) == (False, False, 0)
    assert [not each for each in (limit["model"]["broken"], error, card["notices"])] == [is_kept] * 3
    assert pipeline._has_same_comparison(card, described)
    stricter = describe(environment, limits=[{"key": "level", "atMost": 0.5}], **evaluation)
    assert not pipeline._has_same_comparison(card, stricter)


def test_a_value_that_is_no_number_leaves_the_comparison_incomplete(tmp_path):
    environment = TANK | {"controller": {"id": "zero"}}
    card, error = finish(tmp_path, describe(environment, limits=LIMITS, failIfWorse=True, kwargs={"value": "nan"}))
    assert (card["controller"]["verdict"], card["limits"][0]["model"]["unmeasured"]) == ("incomplete", 10)
    assert "incomplete: info has no finite number for level in 10 of the model's episodes" in error


def test_episodes_that_never_end_leave_it_incomplete_and_the_controller_in_place(tmp_path):
    controller = {"id": "judged_plants:follow", "correction": True}
    described = describe({"id": "judged_plants:Room", "kwargs": {"steps": -1}, "controller": controller})
    (metrics := tmp_path / "learner-0/metrics.jsonl").parent.mkdir()
    metrics.write_text(json.dumps({"kind": "train", "steps": 100, "episodes": 0}) + "\n")
    found = finish(tmp_path, described)[0]["controller"]
    assert (found["verdict"], found[comparison.DELIVERED]) == ("incomplete", True)
    assert "max_episode_steps" in comparison.describe(found)
    assert "evaluation.episodes" not in comparison.describe(found)


def test_a_model_that_loses_every_episode_is_worse_also_with_a_storm(tmp_path):
    environment = {"id": "judged_plants:Room", "kwargs": {"storms": True}, "controller": {"id": "judged_plants:follow"}}
    card, error = finish(tmp_path, describe(environment, episodes=12, failIfWorse=True))
    returns = sorted(own for own, _ in card["controller"]["pairs"])
    assert returns[0] < 20 * returns[6] < 0, "there was a storm"
    assert (card["controller"]["verdict"], "is worse than the controller" in error) == ("worse", True)
