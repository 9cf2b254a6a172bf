"""`spec.environment.controller` beside its simulator: how it is called, plays and is corrected."""

from contextlib import closing

import numpy as np
import pytest
from gymnasium import spaces

from cells import run_cell
from controlled_plants import OnlyOven, Oven, Schedule
from gala.errors import SimulatorError
from gala.pickled import code_file
from gala.spec import Controller, Environment, RunSpec
from gala_worker.environments import make_simulators
from gala_worker.environments.check import check_run
from gala_worker.environments.creation.control.controller import DeclaredController, RunningController
from gala_worker.environments.creation.control.correction import Correction
from gala_worker.environments.creation.registry import make_env
from gala_worker.system.notices import Channel


@pytest.fixture(autouse=True)
def no_calls():
    Oven.calls.clear()
    Schedule.made = 0


def describe(controller, plant="controlled_plants:Oven", plant_kwargs=(), **fields):
    name = controller if controller in ("zero", "random") else f"controlled_plants:{controller}"
    return Environment(id=plant, kwargs=dict(plant_kwargs), controller=Controller(id=name, **fields))


def play(environment, steps, num=1, action=0.0, seed=7):
    """Return the rewards [T, B] of a constant action."""
    with closing(make_simulators(environment, num, seed=seed)) as simulators:
        simulators.reset(seed)
        return np.array([simulators.step(np.full((num, 1), action, np.float32)).rewards.copy() for _ in range(steps)])


def let_controller_play(environment, steps, num=1, seed=7):
    """Return the rewards [T, B] of the controller."""
    with closing(make_simulators(environment, num, seed=seed)) as simulators:
        simulators.reset(seed)
        return np.array([simulators.step(None, np.ones(num, np.bool_)).rewards.copy() for _ in range(steps)])


def list_powers():
    return [value for call, value in Oven.calls if call == "step"]


@pytest.mark.parametrize("controller", ["proportional", "peek", "peek_later", "heuristic"])
@pytest.mark.parametrize("correction", [False, True])
def test_a_controller_that_plays_earns_its_own_score(controller, correction):
    rewards = let_controller_play(describe(controller, correction=correction), 30)
    assert len(list_powers()) == 24
    assert np.abs(rewards).max() < 1e-5


def test_annotations_may_name_types_that_only_a_type_checker_imports(tmp_path, monkeypatch):
    source = """
import dataclasses
UNUSED = "private"
@dataclasses.dataclass
class Constant:
    table: NDArray = None
    def reset(self, *, seed: NDArray = None): pass
    def __call__(self, observation: NDArray) -> NDArray: return [500]
"""
    (tmp_path / "annotated.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    script = run_cell(source, {"__name__": "__main__"})
    (file := tmp_path / code_file.FILE).write_bytes(code_file.pack([{"Constant": script["Constant"]}]))
    assert b"private" not in file.read_bytes()
    monkeypatch.setenv(code_file.ENV_CODE_FILE, str(file))
    for module in ("annotated", code_file.MODULE):
        let_controller_play(Environment(id="controlled_plants:Oven", controller=Controller(id=f"{module}:Constant")), 1)
    assert list_powers() == [500, 500]


def test_a_controller_that_is_only_compared_changes_no_call_of_the_training():
    play(Environment(id="controlled_plants:Oven"), 10, num=2, action=500)
    without, Oven.calls = Oven.calls, []
    play(describe("Schedule"), 10, num=2, action=500)
    assert Oven.calls == without
    assert Schedule.made == 0


@pytest.mark.parametrize(
    ("controller", "made"), [("Schedule", 6), ("ResetSchedule", 2), ("shared_schedule", 0), ("schedule_method", 0)]
)
@pytest.mark.parametrize("ends", ["terminated", "truncated"])
def test_each_episode_of_each_simulator_has_its_own_state(controller, made, ends):
    play(describe(controller, plant_kwargs={"ends": ends}, correction=True), 10, num=2)
    assert list_powers() == [100, 100, 200, 200, 300, 300, 400, 400] * 2
    assert Schedule.made == made


@pytest.mark.parametrize("mode", ["NEXT_STEP", "SAME_STEP"])
def test_a_batched_environment_stays_whole_and_has_a_controller_for_each_row(mode):
    environment = describe("Schedule", "controlled_plants:make_ovens", {"mode": mode})
    with closing(make_simulators(environment, 2)) as simulators:
        assert simulators.is_batched
    let_controller_play(environment, 9, num=2)
    assert list_powers()[:16] == [100, 100, 200, 200, 300, 300, 400, 400] * 2
    Oven.calls.clear()
    play(describe("Schedule", "controlled_plants:make_ovens", {"mode": mode}, correction=True), 9, num=2)
    assert list_powers() == [100, 100, 200, 200, 300, 300, 400, 400] * 2


@pytest.mark.parametrize(
    ("output", "power"), [(0.0, 1000), (0.125, 1000 + 500 * (0.2 + 0.075)), (-0.25, 500), (0.25, 1500), (9.0, 1500)]
)
def test_a_correction_follows_its_formula(output, power):
    env = make_env(describe("vandal", correction=True, reach=0.25))
    assert env.action_space == spaces.Box(-0.25, 0.25, (1,))
    observation, _ = env.reset(seed=1)
    assert observation["controller_action"] == 1000
    assert observation["observation"] == np.float32(env.unwrapped.demand)
    env.step(np.float32([output]))
    assert list_powers() == [pytest.approx(power)]


def test_a_correction_starts_from_the_clipped_action_and_stays_within_the_bounds():
    env = make_env(describe("constant", kwargs={"action": 1e9}, correction=True, reach=0.25))
    env.reset(seed=1)
    for output in (0.25, -0.25):
        env.step(np.float32([output]))
    assert list_powers() == [2000, 1500]


def test_the_last_observation_before_a_time_limit_has_the_controllers_action():
    env = make_env(describe("proportional", correction=True))
    env.reset(seed=1)
    *_, (last, _, _, truncated, _) = (env.step(np.float32([0])) for _ in range(4))
    assert truncated
    assert last["controller_action"] == pytest.approx(1000 + 400 * last["observation"])


def test_random_actions_follow_the_seed_and_leave_the_episodes_as_they_are():
    environment, powers = describe("random"), []
    for seed in (1, 1, 2):
        Oven.calls.clear()
        let_controller_play(environment, 4, seed=seed)
        powers.append(list_powers())
    assert powers[0] == powers[1] != powers[2]
    played, plain = make_env(environment), Oven()
    for env in (played, plain):
        env.reset(seed=3)
    assert played.step(played.choose(None, None)[0])[0] == plain.step(np.float32([0]))[0]


def start(name, space, **kwargs):
    controller = RunningController(DeclaredController(Controller(id=name, kwargs=kwargs)), space, None)
    controller.reset(0)
    return controller


def test_the_built_in_controllers_take_legal_actions():
    space = spaces.Dict(
        gear=spaces.Discrete(3, start=-1), lane=spaces.Discrete(2, start=4), heat=spaces.Box(15, 30, (1,))
    )
    assert start("zero", space)(None) == {"gear": 0, "lane": 4, "heat": 15}
    draw = start("random", spaces.Discrete(4, start=1))
    assert {int(draw(None, {"action_mask": [0, 1, 0, 1]})) for _ in range(40)} == {2, 4}


@pytest.mark.parametrize(
    ("space", "action"),
    [
        (Oven.action_space, [1, 2]),
        (Oven.action_space, "full"),
        (Oven.action_space, [[5.0], None]),
        (spaces.Discrete(2), 2),
        (spaces.Discrete(2), 0.5),
        (spaces.Dict(a=spaces.Discrete(2)), {"b": 1}),
    ],
)
def test_an_action_outside_the_space_is_refused(space, action):
    with pytest.raises(SimulatorError, match=r"controller\.id: controlled_plants:constant returned .* not in"):
        start("controlled_plants:constant", space, action=action)(None)


def test_a_solver_that_fails_is_a_crash():
    with pytest.raises(RuntimeError, match="not_a_number returned nan"):
        start("controlled_plants:not_a_number", Oven.action_space)(None)


@pytest.mark.parametrize(
    ("environment", "words"),
    [
        (describe("proportionl"), "controller.id: there is no proportionl"),
        (describe("proportional", kwargs={"gian": 1}), "controller.kwargs: .*gian"),
        (describe("constant"), "controller.kwargs: .*action"),
        (describe("Uncallable", correction=True), "__call__"),
        (describe("WarmStart", correction=True), "WarmStart.reset is called without arguments .* needs observation"),
        (describe("solver", correction=True), "controlled_plants:solver, which cannot be copied: .*name its class"),
        (describe("zero", "CartPole-v1", correction=True), r"correction: needs a Box .* got Discrete\(2\)"),
        (describe("peek", "controlled_plants:make_ovens"), "holds all simulators in one instance"),
        (describe("zero", "ALE/Pong-v5"), "controller: must be unset for ALE/Pong-v5"),
        (describe("zero", "replay_runs:make_game"), "controller: must be unset for a game"),
    ],
)
def test_a_controller_that_cannot_work_is_refused_before_the_first_step(environment, words):
    with pytest.raises(SimulatorError, match=words):
        play(environment, 0)


def test_a_number_named_reset_is_no_method():
    play(describe("Integrator", correction=True), 9)
    assert list_powers() == [100, 200, 300, 400] * 2


def check(environment):
    """Return the notices of the check before training."""
    with Channel() as channel:
        check_run(RunSpec(environment=environment))
    return [each.message for each in channel.pending if "controller" in each.message]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("environment", "words"),
    [
        (describe("second_sensor"), "^spec.environment.controller: .* under .*second_sensor failed .*IndexError"),
        (describe("second_sensor", "controlled_plants:make_ovens"), "^spec.environment.controller: .*IndexError"),
        (describe("Uncallable"), "__call__"),
        (describe("constant", kwargs={"action": [1, 2]}), "which is not in Box"),
        (describe("proportional", plant_kwargs={"colour": 1}), "^spec.environment: .*colour"),
    ],
)
def test_a_controller_that_is_only_compared_is_tried_before_the_training(environment, words):
    with pytest.raises(SimulatorError, match=words):
        check(environment)


@pytest.mark.slow
def test_a_controller_that_fails_later_in_its_check_gets_a_notice():
    (notice,) = check(describe("ShortSchedule"))
    assert "ShortSchedule failed in a step: IndexError" in notice


@pytest.mark.slow
@pytest.mark.parametrize(
    "environment",
    [describe("leak"), describe("Forgetful", correction=True), describe("Forgetful", "controlled_plants:make_ovens")],
)
def test_a_state_that_outlasts_its_episode_is_refused(environment):
    with pytest.raises(SimulatorError, match="other actions for the same observations in a new episode"):
        check(environment)


@pytest.mark.slow
@pytest.mark.parametrize("controller", ["proportional", "peek", "ResetSchedule", "Integrator"])
def test_a_sound_controller_passes_its_check_in_a_process_of_its_own(controller, monkeypatch):
    monkeypatch.setattr(OnlyOven, "exists", False)
    assert check(describe(controller, "controlled_plants:OnlyOven")) == []


def test_a_dict_keeps_its_keys_and_integer_actions_are_rounded():
    own = spaces.Dict([("z", Oven.observation_space), ("a", Oven.observation_space)])
    correction = Correction(own, spaces.Box(0, 10, (1,), np.int64), 1.0)
    assert list(correction.observation_space.keys()) == ["z", "a", "controller_action"]
    assert correction.apply(np.array([5]), [0.2]).tolist() == [6]  # 5 + 10 * (0.08 + 0.0048)
