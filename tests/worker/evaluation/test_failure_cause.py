"""Failures count against a model only if its actions are shown to cause them."""

import pytest

from gala import spec
from gala_worker.evaluation.evaluators import Player
from gala_worker.evaluation.failure_cause import do_actions_cause_failures
from run_documents import lasting

pytestmark = pytest.mark.processes

ENVIRONMENT = """
import pathlib
import gymnasium, numpy as np

class Bridge(gymnasium.Env):
    observation_space = gymnasium.spaces.Box(0, 1, (1,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, cause, file):
        self.cause, self.file, self.age = cause, pathlib.Path(file), 0

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.steps, self.age = self.steps + 1, self.age + 1
        with self.file.open("a") as file:
            file.write(".")
            clock = file.tell()
        is_unlucky = self.np_random.random() < 0.15
        if {
            "action": is_unlucky and action == 1,
            "seed": is_unlucky,
            "chance": np.random.default_rng(clock).random() < 0.15,
            "age": self.age == 8,
            "period": clock % 11 == 0,
        }[self.cause]:
            self.file.with_suffix(".failed").touch()
            raise ConnectionResetError("the server has dropped its client")
        return np.zeros(1, np.float32), float(action), self.steps == 3, False, {}
"""


@pytest.mark.parametrize("cause", ["action", "seed", "chance", "age", "period"])
def test_only_failures_that_other_actions_avoid_are_the_models(cause, tmp_path, monkeypatch):
    (tmp_path / "bridge.py").write_text(ENVIRONMENT)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("gala_worker.evaluation.failure_cause.can_fork", lambda: False)
    monkeypatch.setattr("gala_worker.evaluation.failure_cause.MAX_FAILURES", 20)
    kwargs = {"cause": cause, "file": str(tmp_path / "steps")}
    run = spec.parse(lasting("bridge", environment={"id": "bridge:Bridge", "kwargs": kwargs})).spec
    with Player(run, 1) as player:
        tensors = player.read_tensors()
    tensors["policy_head.bias"][1] = 10.0

    assert do_actions_cause_failures(run, tensors, 0) == (cause == "action")
    assert (tmp_path / "steps.failed").exists()
