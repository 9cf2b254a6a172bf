"""With default settings, a correction does no harm to the plants of `plants_at_risk`, and gains where it can."""

import contextlib

import numpy as np
import pytest

import gala
import plants_at_risk as plants
from gala.errors import GalaError
from gala.run_folder.summaries import describe_judgement
from gala.support.safe_json import json_file

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]


def train(folder, plant, controller, steps, *, correction=True, environment=(), **fields):
    declared = {"id": f"plants_at_risk:{controller}", "correction": correction}
    environment = {"id": f"plants_at_risk:{plant}", "controller": declared, **dict(environment)}
    return gala.train(name="t", environment=environment, total_steps=steps, output=folder, progress=False, **fields)


def read_card(run):
    return json_file(run.path / "final/card.json")


def play(env, model, seed):
    """Return the observations after each step, and the return."""
    observation, seen, total, is_over = env.reset(seed=seed)[0], [], 0.0, False
    while not is_over:
        observation, reward, terminated, truncated, _ = env.step(model.predict(observation)[0])
        seen, total, is_over = [*seen, observation], total + reward, terminated or truncated
    return np.array(seen), total


def test_an_end_that_is_the_goal_does_not_keep_the_exploration_quiet(tmp_path):
    run = train(tmp_path, "Hoist", "half", 2000)
    assert run.controller["verdict"] == "better"
    assert run.controller["difference"] > 1


def test_a_controller_with_a_global_integrator_is_refused(tmp_path):
    with pytest.raises(GalaError, match="other actions for the same observations in a new episode"):
        train(tmp_path, "Valve", "integrate_globally", 20_480, correction=False)


def test_a_controller_that_can_be_infeasible_is_corrected(tmp_path):
    run = train(tmp_path, "Basin", "plan", 1000)
    assert run.controller["verdict"] == "better"
    assert read_card(run)["training"]["controllerFailures"] <= 4


def test_a_motor_is_loaded_up_to_its_limit_and_cools_no_later(tmp_path):
    evaluation = {"limits": [{"key": "winding", "atMost": 80}], "failIfWorse": True}
    run = train(tmp_path, "Motor", "derate", 3000, evaluation=evaluation)
    assert run.controller["verdict"] == "better"
    degrees, _ = play(plants.Motor(), gala.load(run.path, plants.Motor()), 1)
    assert (degrees > 80).sum() <= 3
    assert 77 < degrees[-1] <= 80  # the controller ends at 74.8


def test_a_gain_that_rarely_cracks_the_press_is_not_delivered(tmp_path):
    run = train(tmp_path, "Press", "half", 3000)
    assert (run.controller["verdict"] != "better", run.controller["delivered"]) == (True, True)
    assert run.controller["pairedEpisodes"] >= 100
    with pytest.warns(UserWarning, match="is the controller itself"):
        assert play(plants.Press(), gala.load(run.path, plants.Press()), 0)[1] == 10


def test_an_error_code_gets_the_thermostats_action_and_a_colder_day_a_correction(tmp_path):
    run = train(tmp_path, "Room", "thermostat", 1000)
    model = gala.load(run.path, plants.Room())
    for code in (-127, -9999, -2147483648):
        with pytest.warns(UserWarning, match="far outside those of the training"):
            action, _ = model.predict(np.float32([19, code]))
        assert (action[0], model.handed_over) == (pytest.approx(0.55), True)
    assert model.predict(np.float32([19, -10]))[0][0] > 0.57
    assert not model.handed_over


def test_a_stopped_correction_is_the_controller(tmp_path):
    def stop(run):
        if run.steps >= 500:
            raise InterruptedError

    with contextlib.suppress(InterruptedError):
        train(tmp_path, "Trim", "trim", 10_000, callback=stop)
    with pytest.warns(UserWarning, match="is the controller itself, .*it has no verdict"):
        model = gala.load(tmp_path / "t", plants.Trim())
    assert model.predict([0.5])[0] == pytest.approx(0.499)
    assert gala.load(tmp_path / "t", plants.Trim(), trained=True).predict([0.5])[0] != pytest.approx(0.499)


def test_the_exploration_spares_a_reactor(tmp_path):
    limits = {"limits": [{"key": "degrees", "atMost": 358}]}
    run = train(tmp_path, "Reactor", "hold", 1000, environment={"infoKeys": ["tripped"]}, evaluation=limits)
    card = read_card(run)
    assert (run.controller["verdict"], card["training"]["brokenLimits"] <= 1) == ("better", True)
    assert dict(describe_judgement(card))["training"].startswith("of 2")
