"""The Python API in environments with one extra or none. tests/api_server/test_python_api.py has `[cluster]`."""

import pytest

from bare_environment import create_environment, run_script

pytestmark = pytest.mark.processes

GAME = '''
import gymnasium, numpy as np

class Game(gymnasium.Env):
    """Choose the action `target` ten times; 10 at best."""

    observation_space = gymnasium.spaces.Box(0.0, 1.0, (1,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)
    target = 0

    def reset(self, *, seed=None, options=None):
        self.time = 0
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.time += 1
        return np.zeros(1, np.float32), float(action == self.target), self.time == 10, False, {}
'''


def test_without_an_extra_every_entry_point_names_its_own(tmp_path):
    script = """
import importlib.util, gala
print(importlib.util.find_spec("numpy"))
for call in (gala.train, gala.load, gala.submit, gala.ClusterRun):
    try:
        call("name")
    except gala.GalaError as error:
        print(error.exit_code, error)
"""
    numpy, *errors = run_script(create_environment(tmp_path / "venv", None), tmp_path, script).stdout.splitlines()
    assert numpy == "None"
    assert [error.partition(" extra")[0] for error in errors] == [
        "2 gala.train needs the [worker]",
        "2 gala.load needs the [worker]",
        "2 gala.submit needs the [cluster]",
        "2 cluster commands need the [cluster]",
    ]


@pytest.mark.slow
def test_with_the_worker_extra_a_script_is_refused_trains_finishes_early_and_loads(tmp_path):
    (tmp_path / "game.py").write_text(GAME)
    script = """
import gala
from game import Game

class Updates:
    def on_update(self, learner):
        learner.log("updates", learner.updates)

def stop_when_solved(run):
    if any((record["meanReturn"] or 0) > 9 for record in run.metrics):
        run.finish()
    return False

settings = dict(environment={"id": Game, "simulators": 4}, algorithm="GALA-PPO", learners=1, total_steps=10**9)
try:
    gala.train(**settings, tracking={"wandb": {}})
except gala.GalaError as error:
    print(str(error).partition(" (")[0])

Game.target = 1
try:
    gala.train(**settings)
except gala.GalaError as error:
    print(str(error).partition("in them: ")[2].partition(";")[0])
Game.target = 0
run = gala.train(
    **settings, callbacks=[Updates], callback=stop_when_solved, progress=False, evaluation={"episodes": 1},
    hyperparameters={"rollout_length": 32, "learning_rate": 1e-3, "discount": 0.5},
)
print(run.state, run.score, run.metrics[-1]["measures"] == {"updates": run.metrics[-1]["updates"]})
(run.path / "code.pkl").unlink()  # only the callback is in it
print(gala.load(run.path, Game()).predict([0.0])[0])
"""
    done = run_script(create_environment(tmp_path / "venv", "worker"), tmp_path, script)
    assert done.stdout.splitlines() == [
        "spec.tracking needs the [wandb] extra",
        "game.Game.target (1 here, 0 for them)",
        "finished 10.0 True",
        "0",
    ]
    assert done.stderr.count("returned False, which has no effect; call run.finish()") == 1
