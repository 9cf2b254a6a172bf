"""Real runs of a new user's tasks. Those with `debug=True` need no processes of their own for training."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import gymnasium
import numpy as np
import pytest

import composite_actions
import gala
from gala.formats.notices import Kind, read_notices
from run_documents import lasting

pytestmark = [pytest.mark.processes, pytest.mark.learning, pytest.mark.timeout(600)]

QUICK = {"rollout_length": 32, "epochs": 4, "minibatches": 4, "discount": 0.5, "learning_rate": 3e-3}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(environment, steps, **fields):
    usual = {"algorithm": "GALA-PPO", "learners": 1, "hyperparameters": QUICK, "worker": {"gpus": 0}, "debug": True}
    return gala.train(environment={"simulators": 8, **environment}, total_steps=steps, **usual | fields)


def list_notices(run):
    return read_notices(json.loads((run.path / "final/card.json").read_text()))


def test_mixed_actions_with_masks_are_learned_by_a_ring_of_independent_simulators_and_by_a2c(live_run):
    shutil.copy(composite_actions.__file__, ".")
    environment = {"id": "composite_actions:Gearbox", "simulators": 8}
    fields = {"learners": 1, "evaluation": {"everySteps": 0, "episodes": 20}}
    settings = {"learningRate": 3e-3, "rolloutLength": 4, "entropyCoefficient": 0}
    a2c = live_run(lasting("a2c", environment=environment, totalSteps=12_000, hyperparameters=settings, **fields))
    environment |= {"independent": True, "processes": 2}
    settings = {"learningRate": 3e-3, "rolloutLength": 32, "epochs": 4, "minibatches": 4}
    fields |= {"algorithm": "GALA-PPO", "learners": 2}
    ppo = live_run(lasting("ppo", environment=environment, totalSteps=8_000, hyperparameters=settings, **fields))
    for run in (a2c, ppo):
        assert run.process.wait(500) == 0, run.log.read_text()
        assert run.card()["evaluation"]["greedy"]["meanReturn"] > 0.65, "one part alone earns at most 0.5"
        assert len(run.card()["noticeKinds"]) == len(run.card()["notices"])
    model = gala.load(ppo.directory, env := composite_actions.Gearbox())
    observation = env.reset(seed=1)[0]
    assert env.step(model.predict(observation, action_masks=env.action_masks())[0])[1] > 0.4
    batch = model.predict([observation] * 3, action_masks={"gear": [0, 0, 1]})[0]
    assert (batch["gear"].tolist(), batch["throttle"].shape) == ([3] * 3, (3, 1))


def test_a_goal_detector_sees_the_goal_and_one_that_cannot_is_told():
    run = train({"id": "first_hour:Doors"}, 3000, callbacks=["first_hour:Detector"])
    assert (run.score, list_notices(run)) == (1, ())
    # It also asks for a process for each simulator, which the debugger cannot give.
    environment = {"id": "first_hour:Doors", "kwargs": {"vectorization_mode": "async"}}
    run = train(environment, 3000, callbacks=["first_hour:BlindDetector"])
    notices = dict(list_notices(run))
    assert (run.score, "real_next_observations" in notices["General"], Kind.SHARED_PROCESS in notices) == (
        0,
        True,
        True,
    )


def test_a_state_estimator_learns_a_privileged_entry():
    policy = {"network": "first_hour:Estimating", "raw_observations": True, "critic": {"privileged": ["velocity"]}}
    run = train({"id": "first_hour:Walker"}, 4000, policy=policy, hyperparameters=QUICK | {"auxiliary_coefficient": 1})
    losses = [record["measures"]["auxiliaryLoss"] for record in run.metrics]
    assert (run.score > 9, losses[-1] < losses[0] / 10) == (True, True), losses


def test_the_debugger_meets_the_error_of_the_rings_update():
    with pytest.raises(RuntimeError, match=r"\[64, 4\]"):
        train(
            {"id": "CartPole-v1", "simulators": 4},
            2000,
            learners=2,
            hyperparameters={"rollout_length": 64},
            callbacks=["first_hour:WholeRollouts"],
        )


def test_a_line_breakpoint_stops_in_a_class_of_the_script_with_its_source():
    Path("script.py").write_text(
        "import gala\n"
        "from gymnasium.envs.classic_control import CartPoleEnv\n"
        "class Pole(CartPoleEnv):\n"
        "    def step(self, action):\n"
        "        return super().step(action)  # the fifth line\n"
        "gala.train(environment=Pole, total_steps=100, debug=True)\n"
    )
    command = [sys.executable, "-u", "-m", "pdb", "script.py"]
    done = subprocess.run(
        command, input="break 5\ncontinue\nimport os; os._exit(0)\n", capture_output=True, text=True, check=False
    )
    assert "script.py(5)step()\n-> return super().step(action)  # the fifth line" in done.stdout, done.stdout


def test_loading_refuses_other_observations_than_those_of_the_training():
    wrappers = ["FlattenObservation"]
    run = train({"id": "first_hour:Walker", "wrappers": wrappers}, 256, evaluation={"episodes": 1})
    env = gymnasium.make(gymnasium.envs.registration.EnvSpec("Walker", "first_hour:Walker"))
    gala.load(run.path, flat := gymnasium.wrappers.FlattenObservation(env))  # warnings are errors
    with pytest.raises(gala.GalaError, match=r"were Box\[3\], and are sensors Box\[2\], velocity.*FlattenObservation"):
        gala.load(run.path, env)
    with pytest.raises(gala.GalaError, match="bounds"):
        gala.load(run.model_file, gymnasium.wrappers.RescaleObservation(flat, np.float32(0), np.float32(1)))
