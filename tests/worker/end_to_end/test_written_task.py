"""With default settings, a run learns the task as it is written now, and its score is true."""

import subprocess
import sys

import numpy as np
import pytest

import gala
import written_tasks
from gala.errors import SimulatorError
from gala.support.safe_json import json_file

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

AIM = """
import runpy
import gymnasium
import numpy as np

TARGET = 0.5


class Aim(gymnasium.Env):
    observation_space = action_space = gymnasium.spaces.Box(-1, 1, (1,))

    def __init__(self):
        self.target = {target}

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return np.zeros(1, np.float32), {{}}

    def step(self, action):
        return np.zeros(1, np.float32), -abs(float(action[0]) - self.target), True, False, {{}}
"""


def train(folder, task, steps, environment=(), **fields):
    environment = {"id": f"written_tasks:{task}", **dict(environment)}
    return gala.train(name="t", environment=environment, total_steps=steps, output=folder, progress=False, **fields)


def read_card(run):
    return json_file(run.path / "final/card.json")


def run_script(folder, text):
    (folder / "train.py").write_text(f"import gala\n{text}\n")
    command = [sys.executable, "-c", "import runpy, sys; sys.path.insert(0, '.'); runpy.run_path('train.py')"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("file", "text", "target", "settings", "least"),
    [
        ("target.csv", "{}", "float(np.loadtxt('target.csv'))", "'aim:Aim'", -0.1),
        (
            "plugin.py",
            "TARGET = {}",
            "runpy.run_path('plugin.py')['TARGET']",
            "{'id': 'aim:Aim', 'controller': {'id': 'zero', 'correction': True}}",
            -0.29,
        ),
    ],
    ids=["data", "code that is loaded by its path"],
)
def test_a_resume_learns_from_the_edited_file_alone(tmp_path, file, text, target, settings, least):
    (tmp_path / "aim.py").write_text(AIM.format(target=target))
    for value, steps in ((0.3, 800), (-0.3, 1600)):
        (tmp_path / file).write_text(text.format(value))
        done = run_script(tmp_path, f"print(gala.train(name='t', environment={settings}, total_steps={steps}).score)")
        assert done.returncode == 0, done.stderr
    assert f"before a change of {file}" in " ".join((done.stdout + done.stderr).split())
    assert float(done.stdout.split()[-1]) > least, "the action 0 earns -0.3, as does the mean of both files' targets"


def test_a_scripts_setting_in_a_module_is_refused(tmp_path):
    (tmp_path / "aim.py").write_text(AIM.format(target="TARGET"))
    done = run_script(tmp_path, "import aim\naim.TARGET = 1\ngala.train(environment='aim:Aim', total_steps=100)")
    assert done.returncode
    assert "aim.TARGET" in done.stderr
    assert not [*tmp_path.rglob("checkpoints")]


def test_fractions_in_a_space_of_integers_are_refused(tmp_path):
    with pytest.raises(SimulatorError, match="fraction"):
        train(tmp_path, "Gauge", 20_480)
    assert not (tmp_path / "t").exists()


@pytest.mark.learning
def test_a_late_reward_among_dense_ones_is_learned_by_learners_with_many_simulators(tmp_path):
    run = train(tmp_path, "Orchard", 100_000, {"simulators": 16}, learners=4)
    firsts = [written_tasks.Orchard().reset(seed=seed)[0] for seed in range(50)]
    assert np.mean([run.model.predict(each)[0] for each in firsts]) >= 0.9
    assert run.score > 46


def test_the_score_is_true_whether_or_not_the_policy_waits_for_a_late_reward(tmp_path):
    run = train(tmp_path, "Patience", 100_000)
    assert run.score == pytest.approx(1 if run.model.predict(np.float32([1, 0]))[0] else 0.1)


@pytest.mark.parametrize("seed", [0, 2, 3])
def test_the_score_of_a_gamble_at_long_odds_covers_its_worth(tmp_path, seed):
    run = train(tmp_path, "Inspection", 60_000, seed=seed)
    worth = -2 * sum(run.model.predict(np.float32([age / 20]))[0] for age in range(20))
    score = read_card(run)["evaluation"]["greedy"]
    margin = 3 * score["stdReturn"] / score["episodes"] ** 0.5
    assert score.get("leastMeanReturn", score["meanReturn"] - margin) <= worth <= score["meanReturn"] + margin


def test_a_small_budget_is_enough_with_sac(tmp_path, capsys):
    run = gala.train(environment="written_tasks:Mixer", total_steps=2000, output=tmp_path)
    assert "spec.totalSteps is too small for GALA-PPO, so the run gets GALA-SAC" in "".join(capsys.readouterr())
    assert run.score > -0.2
    assert not read_card(run).get("notices")


@pytest.mark.parametrize(
    ("task", "fields", "algorithm"),
    [
        ("Mixer", {"debug": True}, "GALA-SAC"),
        ("Mixer", {"algorithm": "GALA-PPO"}, "GALA-PPO"),
        ("UnboundedMixer", {}, "GALA-PPO"),
    ],
)
def test_only_an_open_choice_and_bounded_actions_give_sac(tmp_path, task, fields, algorithm):
    run = train(tmp_path, task, 64, evaluation={"episodes": 1}, **fields)
    assert read_card(run)["spec"]["algorithm"] == algorithm


def test_a_small_run_of_ppo_resumes_with_ppo(tmp_path):
    train(tmp_path, "Mixer", 64, algorithm="GALA-PPO", evaluation={"episodes": 1})
    assert read_card(train(tmp_path, "Mixer", 4096, evaluation={"episodes": 1}))["spec"]["algorithm"] == "GALA-PPO"
