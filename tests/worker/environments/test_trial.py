"""What is refused before the training because the verdict would be false, and what is not."""

from contextlib import closing
from unittest.mock import Mock

import numpy as np
import pytest

from gala.errors import SimulatorError
from gala.formats.limits import is_extreme
from gala.spec import RunSpec
from gala_worker.environments import make_simulators
from gala_worker.environments.check import _play_controller, check_controller, check_run
from gala_worker.environments.creation.control.controller import RunningController
from gala_worker.environments.infos import InfoTally
from gala_worker.system.notices import Channel

pytestmark = pytest.mark.filterwarnings("ignore:.*precision lowered")  # by RescaleAction

RESCALED = [{"id": "RescaleAction", "kwargs": {"min_action": -1.0, "max_action": 1.0}}]
UNIT = {"wishes": [-1, 1], "bounds": [-1, 1], "steps": 100}


def describe(plant, controller=None, options=(), wrappers=None, evaluation=(), **kwargs):
    declared = controller and {"id": f"judged_plants:{controller}", "kwargs": dict(options)}
    environment = {"id": f"judged_plants:{plant}", "kwargs": kwargs, "wrappers": wrappers, "controller": declared}
    return RunSpec.model_validate({"environment": environment, "evaluation": dict(evaluation)})


@pytest.fixture
def play(monkeypatch):
    """Return the error and the notices of a controller's trial, in this process."""
    monkeypatch.setattr(RunningController, "listener", None)
    monkeypatch.setattr(RunningController, "on_reset", None)
    monkeypatch.setattr("gala_worker.environments.creation.control.leaks.gc", Mock(get_objects=list))  # spares pytest's
    monkeypatch.setattr("logging.disable", lambda level: None)
    return lambda *arguments, **options: _play_controller(describe(*arguments, **options))


@pytest.mark.slow
def test_a_controller_in_degrees_outside_a_wrapper_that_rescales_is_refused():
    with Channel(), pytest.raises(SimulatorError, match=r"100% of .* from 18.* are -1 to 1.*wrapper RescaleAction"):
        check_run(describe("Room", "follow", wrappers=RESCALED))


@pytest.mark.parametrize(
    ("controller", "options", "cause"),
    [
        pytest.param("follow", {"bounds": [0, 1]}, "other units", id="percent for a share"),
        pytest.param("follow", {"wishes": [-1, 1]}, "other units", id="a share for degrees"),
        pytest.param("follow", {"wishes": [-9, 9], "bounds": [-9, 9], "wrappers": RESCALED}, "wrapper", id="a torque"),
        pytest.param("follow", {"wishes": [-3, 3], "bounds": [-9, 9], "wrappers": RESCALED}, "wrapper", id="a third"),
        pytest.param("late_start", {"steps": 30, "wrappers": RESCALED}, "wrapper", id="mostly idle"),
        pytest.param("follow", {"bounds": [0, 1], "wrappers": [{"id": "ClipAction"}]}, "other units", id="hidden"),
    ],
)
def test_other_units_are_refused(play, controller, options, cause):
    error, _ = play("Room", controller, **options)
    assert ("far outside the action space" in error, cause in error) == (True, True)


@pytest.mark.parametrize(
    ("controller", "options", "is_refused"),
    [
        pytest.param("follow", UNIT | {"options": {"gain": 1.2}}, False, id="now and then"),
        pytest.param("follow", UNIT | {"options": {"gain": 2.2}}, False, id="in every second step"),
        pytest.param("follow", UNIT | {"bounds": [-9, 9], "wrappers": RESCALED}, False, id="wrapped"),
        pytest.param("follow", UNIT | {"bounds": [0, 1], "wrappers": RESCALED}, False, id="wrapped share"),
        pytest.param("follow", UNIT | {"options": {"gain": 2.2}, "wrappers": [{"id": "ClipAction"}]}, False, id="clip"),
        pytest.param("follow", {"bounds": [15, 22]}, False, id="at one bound"),
        pytest.param("follow", {"bounds": [-np.finfo(np.float32).max.item(), 0]}, False, id="without a range"),
        pytest.param("follow", UNIT | {"options": {"gain": 4}}, True, id="far in every second step"),
        pytest.param("follow", UNIT | {"options": {"gain": 10}, "steps": 20}, True, id="in nine of ten steps"),
        pytest.param("cold_start", {"steps": 45}, True, id="for the first 30 steps"),
    ],
)
def test_a_controller_may_saturate_unless_it_is_often_far_outside(play, controller, options, is_refused):
    error, notices = play("Room", controller, **options)
    assert ("let it clip its actions itself" in (error or ""), bool(error), notices) == (is_refused, is_refused, [])


@pytest.mark.parametrize(("wishes", "bounds"), [([0, 1], [0, 1]), ([-2, 2], [-2, 2])])
def test_the_simulators_units_get_a_notice_also_if_they_are_near_those_of_the_wrapper(play, wishes, bounds):
    """In its own units the controller is optimal. One in the wrapper's units could give the same actions."""
    error, [notice] = play("Room", "follow", wrappers=RESCALED, wishes=wishes, bounds=bounds, steps=100)
    assert (error, "score is false, since it acts outside the wrapper RescaleAction" in notice) == (None, True)


@pytest.mark.parametrize("controller", [None, {"id": "zero", "correction": True}])
def test_an_evaluation_with_other_action_bounds_is_refused(controller):
    def check(**kwargs):
        environment = {"id": "judged_plants:Room", "controller": controller}
        check_run(RunSpec.model_validate({"environment": environment, "evaluation": {"kwargs": kwargs}}))

    check(wishes=[20, 21])
    with pytest.raises(SimulatorError, match=r"^spec.evaluation.kwargs: .*15.0, 60.0.* training has .*15.0, 30.0"):
        check(bounds=[15, 60])


@pytest.mark.parametrize("controller", ["Integral", "Forgetful"])
def test_a_state_that_outlasts_its_episode_is_found_in_a_controller_that_reads_the_simulator(play, controller):
    assert "other actions for the same observations in a new episode" in play("Leaky", controller)[0]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["own", "shared", "global"])
@pytest.mark.parametrize("leaks", [False, True])
def test_a_random_controller_is_refused_only_if_it_also_keeps_a_state(source, leaks):
    controller = {"id": "plants_at_risk:Dithering", "kwargs": {"source": source, "leaks": leaks}}
    spec = RunSpec.model_validate({"environment": {"id": "plants_at_risk:Basin", "controller": controller}})
    assert ("other actions for the same observations" in (check_controller(spec) or "")) == leaks


@pytest.mark.parametrize(
    ("controller", "options"),
    [("Integral", {"options": {"clears": True}}), ("oracle", {}), ("oracle", {"is_seeded": False})],
)
def test_a_sound_controller_that_reads_the_simulator_gets_no_notice(play, controller, options):
    assert play("Leaky", controller, **options) == (None, [])


def limit(key="level", **evaluation):
    return {"limits": [{"key": key, "atMost": 0.95}], **evaluation}


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"evaluation": limit("levl")}, "had levl in its info, which has level, pump/speed; check the spelling"),
        ({"evaluation": limit(kwargs={"name": "height"})}, "had level in its info, which has .*height"),
        ({"evaluation": limit(), "value": "nan"}, "first value of level .* is NaN"),
        ({"evaluation": limit(), "value": "0.5"}, "first value of level .* no number"),
    ],
)
def test_a_limit_that_cannot_be_measured_is_refused(options, words):
    with pytest.raises(SimulatorError, match=f"spec.evaluation.limits: .*{words}"):
        check_run(describe("Tank", **options))


@pytest.mark.parametrize(
    ("key", "only_last"), [("level", False), ("level", True), ("pump", False), ("pump.speed", True)]
)
def test_a_limit_that_can_be_measured_passes(key, only_last):
    check_run(describe("Tank", evaluation=limit(key), only_last=only_last))


def test_each_episode_has_its_own_extremes_and_breaches():
    spec, found = describe("Tank", evaluation={"limits": [{"key": "level", "atMost": 0.4}]}, rain=0), []
    for environment in (spec.evaluation_environment, spec.training_environment):
        with closing(make_simulators(environment, 1)) as simulators:
            simulators.reset(0)
            for step in range(9):
                simulators.step(np.array([int(step < 4)]))
            found += [episode.info for episode in simulators.pop_episodes()]
    names = "min(level)", "max(level)", "steps(level)", "excess(level)"
    assert [[each[name] for name in names] for each in found] == [[0, 0.5, 1, pytest.approx(0.1)], [0] * 4] * 2


@pytest.mark.parametrize(
    ("steps", "extremes"),
    [
        ([[{"v": [1, 5]}, {}], [{"v": {"a": 0, "b": True}}, {"v": 2}]], [(0, 5), (2, 2)]),
        ([[{"v": np.nan}, {"v": None}], [{"v": 1}, {"v": 1}]], [(-np.inf, np.inf)] * 2),
        ([{"v": np.array([[1, 2], [3, np.nan]])}, {"v": 0}], [(0, 2), (-np.inf, np.inf)]),
        ([{"v": np.array([4.0, 0.0]), "_v": np.array([True, False])}], [(4, 4), ()]),
    ],
)
def test_extremes_cover_arrays_and_batches_and_do_not_forget_a_nan(steps, extremes):
    tally = InfoTally(2, describe("Tank", evaluation=limit("v")).evaluation_environment)
    for infos in steps:
        tally.add(infos)
    assert [
        tuple(value for name, value in numbers if is_extreme(name)) for numbers in tally.finish(steps[-1], [0, 1])
    ] == extremes
