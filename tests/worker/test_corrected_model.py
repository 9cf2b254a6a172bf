"""`gala.load` and `gala export` of a policy that corrects a controller."""

import shutil

import numpy as np
import onnxruntime
import pytest
import torch
from gymnasium.spaces import Box
from gymnasium.vector import SyncVectorEnv
from gymnasium.wrappers import RescaleAction
from safetensors import safe_open

import gala
from controlled_plants import DictOven, Oven
from corrected_run import make_run, record_training
from gala.errors import GalaError, UsageError
from gala_worker import export
from gala_worker.checkpointing.model_file import load_pretrained
from gala_worker.environments import make_simulators
from gala_worker.evaluation.episodes import make_evaluation_policy
from gala_worker.model.flat import FlatState

pytestmark = pytest.mark.usefixtures("one_compute_thread")


def load(path, env):
    return gala.load(path, env, trained=True)


def play_as_in_training(run):
    """Return the powers of two episodes of the run's policy in its simulators."""
    simulators = make_simulators(run.plan.spec.environment, 1, resets_at_once=True)
    policy = make_evaluation_policy(run.plan.spec, simulators)
    FlatState(policy, policy.gossiped_buffers()).vector.copy_(run.start)
    rows, state = simulators.reset(3), None
    Oven.calls.clear()
    for step in range(8):
        with torch.no_grad():
            output = policy(torch.from_numpy(rows), state if step % 4 else policy.initial_state(1))
        actions, state = policy.actions.to_environment(policy.actions.mode(output.parameters)), output.state
        rows = simulators.step(np.asarray(actions)).observations
    simulators.close()
    return [power for call, power in Oven.calls if call == "step"]


@pytest.mark.parametrize(
    ("controller", "plant", "fields"),
    [
        ("Schedule", Oven, {}),
        ("peek", DictOven, {}),
        ("ResetSchedule", Oven, {"algorithm": "GALA-PPO", "policy": {"recurrent": True}}),
    ],
)
def test_a_loaded_model_acts_as_in_the_training(tmp_path, controller, plant, fields):
    run, env = make_run(tmp_path, controller, plant.__name__, **fields), plant()
    record_training(run)
    expected, model, powers = play_as_in_training(run), load(run.file, env), []
    assert (model.observation_space, model.action_space) == (env.observation_space, env.action_space)
    for seed in (3, None):
        (observation, _), state = env.reset(seed=seed), None
        for _ in range(4):
            action, state = model.predict(observation, state)
            observation = env.step(action)[0]
            powers.append(float(action[0]))
    assert powers == pytest.approx(expected, abs=0.01)
    assert powers[:4] != pytest.approx([100, 200, 300, 400], abs=1)
    with safe_open(run.file, "pt") as file:
        assert file.metadata()["format"] == "gala-model/8"


def test_each_row_of_a_batch_has_its_own_controller(tmp_path):
    model = load(make_run(tmp_path, "Schedule", noise=0).file, Oven())
    starts = [True, True], [False, False], [False, True], [False, False]
    powers = [model.predict(np.zeros((2, 1)), episode_start=each)[0].ravel().tolist() for each in starts]
    assert powers == [[100, 100], [200, 200], [300, 100], [400, 200]]


def test_a_controller_reads_its_own_simulator_or_asks_for_it(tmp_path):
    run, envs = make_run(tmp_path, "peek", noise=0), SyncVectorEnv([Oven] * 3)
    observations, _ = envs.reset(seed=0)
    assert load(run.file, envs).predict(observations)[0] == pytest.approx(1000 + 400 * observations)
    with pytest.raises(UsageError, match=r"peek reads its simulator.*gala.load\(path, env\)"):
        load(run.file, Oven()).predict(observations)


def test_an_environment_with_other_action_bounds_is_refused(tmp_path):
    with pytest.raises(GalaError, match="corrects a controller within other action bounds"):
        load(make_run(tmp_path, "proportional").file, RescaleAction(Oven(), np.float32(-1), np.float32(1)))


def test_a_pretrained_correction_needs_its_own_reach(tmp_path):
    trained, same, other = (
        make_run(tmp_path / str(index), "proportional", reach=reach) for index, reach in enumerate((0.1, 0.1, 0.3))
    )
    load_pretrained(str(trained.file), same.flat, same.plan.spec)
    with pytest.raises(UsageError, match=r"controller.reach 0.1, .* with 0.3; set it to 0.1"):
        load_pretrained(str(trained.file), other.flat, other.plan.spec)


def test_a_state_that_never_comes_back_gets_a_warning(tmp_path):
    model = load(make_run(tmp_path, "Schedule").file, Oven())
    model.predict([0.0])
    with pytest.warns(UserWarning, match="Schedule starts anew at each call"):
        model.predict([0.0])


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["GALA-SAC", "GALA-PPO"])
def test_an_onnx_model_takes_the_controllers_action(tmp_path, monkeypatch, algorithm):
    monkeypatch.chdir(tmp_path)
    run = make_run(tmp_path, "proportional", kwargs={"gain": 1500}, algorithm=algorithm)
    assert export.main([".", "oven.onnx", "--trained"]) == 0
    observations = np.linspace(-1, 1, 9, dtype=np.float32)[:, None]
    inputs = {"observation": observations, "controller_action": 1000 + 1500 * observations}  # some are out of bounds
    (actions,) = onnxruntime.InferenceSession("oven.onnx").run(["action"], inputs)
    assert actions == pytest.approx(load(run.file, Oven()).predict(observations)[0], abs=0.05)
    assert np.abs(actions - inputs["controller_action"].clip(0, 2000)).max() > 10


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.int16, np.uint16])
def test_an_onnx_model_corrects_short_integers(tmp_path, monkeypatch, dtype):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Oven, "action_space", Box(0, 2000, (1,), dtype))
    run = make_run(tmp_path, "proportional", kwargs={"gain": 2000})
    shutil.copytree(run.file.parent, "final")
    assert export.main([".", "oven.onnx", "--trained"]) == 0
    observations = np.linspace(-0.5, 1, 7, dtype=np.float32)[:, None]
    inputs = {"observation": observations, "controller_action": (1000 + 2000 * observations).astype(dtype)}
    (actions,) = onnxruntime.InferenceSession("oven.onnx").run(["action"], inputs)
    assert (actions.dtype, actions.tolist()) == (dtype, load(run.file, Oven()).predict(observations)[0].tolist())
    assert (actions != inputs["controller_action"].clip(0, 2000)).any()
