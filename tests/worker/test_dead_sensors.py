"""A correction acts only on those missing readings that its training has seen."""

import dataclasses

import numpy as np
import onnxruntime
import pytest

import gala
from controlled_plants import Oven
from corrected_run import FlakyOven, Rig, evaluate_as_json, make_run, make_stacked, record_training
from gala_worker import export

pytestmark = pytest.mark.usefixtures("one_compute_thread")

NAN, INF, POWER = np.nan, np.inf, 1000
STEADY = {"controller": "constant", "kwargs": {"action": POWER}, "policy": {}}
UNSEEN = "a reading is missing, or far outside"


def flag_corrected(model, observations, **options):
    with pytest.warns(UserWarning, match=UNSEEN):
        return (model.predict(observations, **options)[0] != POWER).ravel().tolist()


def run_onnx(outputs, **inputs):
    session = onnxruntime.InferenceSession("model.onnx")
    actions = np.full((len(next(iter(inputs.values()))), 1), POWER, np.float32)
    return session.run(outputs, {**inputs, "controller_action": actions})


@pytest.fixture
def flaky(tmp_path):
    """A run of which one learner has seen NaN in the second sensor, and another inf in the third."""
    run = make_run(tmp_path, plant="corrected_run:FlakyOven", **STEADY)
    record_training(run, [0, NAN, 0], [-1, 0, 0], [1, 1, 1])
    record_training(run, [0, 0, INF], rank=5, steps=600)
    return run


READINGS = {
    (0, 0, 0): True,
    (0, NAN, 0): True,
    (0, NAN, INF): True,
    (NAN, 0, 0): False,
    (NAN, NAN, 0): False,
    (0, INF, 0): False,
    (0, 0, -INF): False,
    (0, 0, NAN): False,
    (1e20, 0, 0): False,
}


@pytest.mark.parametrize("deterministic", [True, False])
def test_each_position_and_kind_counts_by_itself(flaky, deterministic):
    for path in (flaky.directory, flaky.file):
        model = gala.load(path, FlakyOven(), trained=True)
        assert flag_corrected(model, np.float32([*READINGS]), deterministic=deterministic) == [*READINGS.values()]


def test_a_best_model_lacks_the_readings_that_came_later(flaky):
    flaky.keep_best(0, 0.0, 1.0)
    with pytest.warns(UserWarning, match="is the controller itself.*it has no verdict"):
        assert gala.load(flaky.directory, FlakyOven(), best=True).is_controller
    model = gala.load(flaky.directory, FlakyOven(), best=True, trained=True)
    assert flag_corrected(model, np.float32([[0, NAN, 0], [0, 0, INF]])) == [True, False]


def test_an_earlier_run_of_the_same_name_does_not_count(flaky):
    flaky.plan = dataclasses.replace(flaky.plan, run_uid="uid-2")
    record_training(flaky)
    assert flag_corrected(gala.load(flaky.export(0), FlakyOven(), trained=True), np.float32([0, NAN, 0])) == [False]


def test_a_stack_is_not_corrected_until_the_reading_has_left_it(tmp_path):
    run = make_run(
        tmp_path, plant="corrected_run:make_stacked", **STEADY | {"policy": {"normalizeObservations": False}}
    )
    record_training(run)
    stacks = np.float32([[0, 0, NAN], [0, NAN, 0], [NAN, 0, 0], [0, 0, 0]])[..., None]
    assert flag_corrected(gala.load(run.file, make_stacked(), trained=True), stacks) == [False, False, False, True]


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_model_without_a_record_hands_over_on_a_missing_reading(tmp_path, is_resumed):
    run = make_run(tmp_path, **STEADY | {"policy": {"normalizeObservations": False}})
    record_training(run, is_recorded=False)
    if is_resumed:
        record_training(run)
    assert flag_corrected(gala.load(run.file, Oven(), trained=True), np.float32([[0], [NAN]])) == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize(("dead", "is_corrected"), [(1, True), (2, False)])
def test_an_evaluation_with_a_dead_sensor_scores_the_same_actions(flaky, capsys, dead, is_corrected):
    found, _ = evaluate_as_json(flaky.directory, capsys, "--trained", f"--set=spec.evaluation.kwargs.dead=[{dead}]")
    assert (found["returns"] != found["controller"]["returns"]) == is_corrected


@pytest.mark.slow
def test_an_onnx_model_knows_the_same_readings(flaky, monkeypatch):
    monkeypatch.chdir(flaky.directory)
    assert export.main([".", "model.onnx", "--trained"]) == 0
    actions, deviations = run_onnx(["action", "unsquashed_std"], observation=np.float32([*READINGS]))
    assert (actions != POWER).ravel().tolist() == (deviations > 0).ravel().tolist() == [*READINGS.values()]


@pytest.mark.slow
def test_entries_images_and_a_memory_are_guarded_in_both_forms(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    fields = STEADY | {"algorithm": "GALA-PPO", "policy": {"recurrent": True}, "noise": 0.02}
    run = make_run(tmp_path, plant="corrected_run:Rig", **fields)
    batch = {"lidar": np.ones((4, 3)), "depth": np.full((4, 24, 20, 2), 0.5, np.float32)}
    batch["lidar"][1, 0], batch["lidar"][2, 1], batch["depth"][3, 5, 7, 1] = INF, INF, NAN
    record_training(run, {key: each[1] for key, each in batch.items()})
    with pytest.warns(UserWarning, match=UNSEEN):
        loaded = gala.load(run.file, Rig(), trained=True).predict(batch)
    assert export.main([".", "model.onnx", "--trained"]) == 0
    memory = {"state": np.zeros_like(loaded[1]), "episode_start": np.ones(4, np.bool_)}
    for actions, state in (loaded, run_onnx(["action", "next_state"], **batch, **memory)):
        assert (actions != POWER).ravel().tolist() == state.any(1).tolist() == [True, True, False, False]
        assert np.isfinite(actions).all()


@pytest.mark.slow
def test_an_entry_that_only_the_critic_sees_does_not_count(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = make_run(tmp_path, plant="corrected_run:Rig", **STEADY | {"policy": {"critic": {"privileged": ["depth"]}}})
    record_training(run)
    lidar = np.float64([[1, 1, 1], [1, NAN, 1]])
    batch = {"lidar": lidar, "depth": np.full((2, 24, 20, 2), NAN, np.float32)}
    assert flag_corrected(gala.load(run.file, Rig(), trained=True), batch) == [True, False]
    assert export.main([".", "model.onnx", "--trained"]) == 0
    assert (run_onnx(["action"], lidar=lidar)[0] != POWER).ravel().tolist() == [True, False]
