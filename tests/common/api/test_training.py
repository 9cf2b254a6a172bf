"""`gala.train` with real learners: in a Jupyter kernel, and in a script without a `__main__` guard."""

import json
import subprocess
import sys

import pytest
from jupyter_client.manager import start_new_kernel
from rich.text import Text

import gala

pytestmark = [pytest.mark.processes, pytest.mark.slow]

ENVIRONMENT = """
import gala, gymnasium, numpy as np

PRIZE = 2.0

class Echo(gymnasium.Env):
    observation_space = action_space = gymnasium.spaces.Discrete(2, start=5)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.shown = 5 + int(self.np_random.integers(2))
        return self.shown, {}

    def step(self, action):
        return self.shown, PRIZE * (action == self.shown), True, False, {}

SETTINGS = dict(learners=1, hyperparameters={"learning_rate": 0.01}, evaluation={"episodes": 4})
"""


@pytest.fixture
def execute(tmp_path, monkeypatch):
    """A function that runs a cell in a real kernel, and returns its reply and its output messages."""
    for variable in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(variable, str(tmp_path / "jupyter"))
    manager, client = start_new_kernel(cwd=tmp_path, startup_timeout=120)

    def run(cell, interrupt_at=None):
        messages = []

        def receive(message):
            messages.append(message)
            if interrupt_at and interrupt_at in message["content"].get("text", ""):
                manager.interrupt_kernel()

        return client.execute_interactive(cell, output_hook=receive, timeout=240)["content"], messages

    yield run
    client.stop_channels()
    manager.shutdown_kernel(now=True)


def test_a_notebook_trains_its_own_class_is_interrupted_and_resumes(execute, tmp_path):
    execute(ENVIRONMENT)
    reply, _ = execute(
        "seen = []\n"
        "def watch(run):\n"
        "    if run.steps and not seen:\n"
        "        seen.append(print('under way', flush=True))\n"
        "environment = {'id': Echo, 'simulators': 4}\n"
        "gala.train(name='echo', environment=environment, total_steps=10**9, callback=watch, **SETTINGS)",
        interrupt_at="under way",
    )
    stopped = gala.TrainingRun(tmp_path / "runs/echo")
    assert (reply["ename"], stopped.state, stopped.score) == ("KeyboardInterrupt", "stopped", None)

    total = stopped.steps + 2000
    reply, messages = execute(
        f"run = gala.train(name='echo', environment=environment, total_steps={total}, **SETTINGS)\n"
        "assert run.model.predict(np.array([6, 5]))[0].tolist() == [6, 5]"
    )
    assert reply["status"] == "ok", reply
    assert "echo resumes" in "".join(message["content"].get("text", "") for message in messages)
    kinds = [message["msg_type"] for message in messages]
    assert kinds.count("display_data") == 1  # one table, updated in place
    *_, last = (each["content"]["data"] for each in messages if each["msg_type"] == "update_display_data")
    assert last["text/html"].index("per second") < last["text/html"].index("<polyline")
    [result] = (each["content"]["data"] for each in execute("run")[1] if each["msg_type"] == "execute_result")
    assert all(part in result["text/html"] for part in ("<polyline", "<circle", "sampled actions", "2.00 ± 0.00"))
    run = gala.TrainingRun(tmp_path / "runs/echo")
    assert (run.state, run.score, run.evaluations[-1]["meanReturn"]) == ("finished", 2.0, 2.0)
    assert run.metrics[-1]["globalSteps"] == run.steps >= total
    # The table that stays has the learner's last figures, although its training may have fitted between two polls.
    table = " ".join(Text.from_ansi(last["text/plain"]).plain.split())
    assert f"0 finished {run.steps:,} - 2.00 " in table
    assert table.endswith("; succeeded")


@pytest.mark.smoke
def test_a_script_needs_no_guard_and_its_run_outlives_it(tmp_path, monkeypatch):
    script = tmp_path / "train.py"
    script.write_text(
        ENVIRONMENT + "print('script ran')\n"
        "environment = {'id': Echo, 'simulators': 2, 'kwargs': {'vectorization_mode': 'async'},\n"
        "    'wrappers': [lambda env: gymnasium.wrappers.TransformReward(env, lambda reward: 3 * reward)]}\n"
        "print(gala.train(name='echo', environment=environment, total_steps=1500, **SETTINGS).score)"
    )
    done = subprocess.run([sys.executable, script], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert (done.stdout.count("script ran"), done.stdout.splitlines()[-1]) == (1, "6.0")
    assert "echo starts" in done.stdout

    script.unlink()
    moved = (tmp_path / "runs/echo").rename(tmp_path / "moved")
    command = [sys.executable, "-m", "gala_worker.evaluate", moved, "--json", "--episodes=2"]
    assert json.loads(subprocess.run(command, capture_output=True, check=True).stdout)["returns"] == [6, 6]
    monkeypatch.setenv("GALA_CODE_FILE", "")  # restored after the test
    assert gala.load(moved / "final/model.safetensors").predict(6) == (6, None)
