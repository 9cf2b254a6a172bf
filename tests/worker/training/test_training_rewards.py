"""The callbacks' method `training_rewards`: its chain, its checks, and the algorithms that do not call it."""

import sys
import types

import numpy as np
import pytest
import torch

from gala.errors import SimulatorError
from gala.spec import RunSpec
from gala_worker.callbacks import Transitions
from gala_worker.training.callbacks import Callbacks


def make_transitions():
    return Transitions(*[torch.ones(2, dtype=torch.bool)] * 4)


@pytest.fixture
def start(monkeypatch):
    """Return a function that starts a callback for each function of the rewards."""

    def start(*functions, algorithm="GALA-PPO"):
        module = types.ModuleType("mine")
        module.__file__ = "mine.py"
        for index, function in enumerate(functions):
            methods = {"training_rewards": lambda self, learner, transitions, rewards, f=function: f(rewards)}
            setattr(module, f"Mine{index}", type("Mine", (), methods | {"on_end": lambda self, learner: None}))
        monkeypatch.setitem(sys.modules, "mine", module)
        entries = [{"id": f"mine:Mine{index}"} for index in range(len(functions))]
        spec = RunSpec.model_validate(
            {"algorithm": algorithm, "environment": {"id": "CartPole-v1"}, "callbacks": entries}
        )
        callbacks = Callbacks(spec)
        callbacks.start(
            types.SimpleNamespace(algorithm=types.SimpleNamespace(note_callback=lambda callback, changes: None))
        )
        return callbacks

    return start


def test_each_callback_gets_the_rewards_of_the_one_before(start, caplog):
    callbacks = start(
        lambda rewards: rewards + torch.ones(1, requires_grad=True), lambda rewards: 3 * np.array(rewards.tolist())
    )
    rewards = callbacks.compute_rewards(make_transitions(), torch.tensor([0.0, 1.0]))
    assert (rewards.tolist(), rewards.dtype, caplog.messages) == ([3, 6], torch.float32, [])


@pytest.mark.parametrize(("function", "found"), [(lambda rewards: rewards[:, None], "[2, 1]"), (print, "NoneType")])
def test_rewards_of_another_shape_are_refused(start, function, found):
    with pytest.raises(SimulatorError) as refusal:
        start(function).compute_rewards(make_transitions(), torch.zeros(2))
    assert all(part in str(refusal.value) for part in ("spec.callbacks[0]", "training_rewards", "[2]", found))


@pytest.mark.parametrize("algorithm", ["GALA-A2C", "A2C", "A3C", "IMPALA"])
def test_an_algorithm_that_does_not_call_the_method_is_refused(start, algorithm):
    with pytest.raises(SimulatorError, match=f"{algorithm} does not call training_rewards; use GALA-PPO"):
        start(abs, algorithm=algorithm)


def test_a_method_with_other_parameters_is_refused(monkeypatch):
    monkeypatch.setitem(sys.modules, "mine", module := types.ModuleType("mine"))
    module.__file__, module.Mine = "mine.py", type("Mine", (), {"training_rewards": lambda self, rewards: rewards})
    spec = {"algorithm": "GALA-PPO", "environment": {"id": "CartPole-v1"}, "callbacks": [{"id": "mine:Mine"}]}
    callbacks = Callbacks(RunSpec.model_validate(spec))
    callbacks.start(types.SimpleNamespace(algorithm=types.SimpleNamespace(note_callback=lambda *_: None)))
    with pytest.raises(SimulatorError, match=r"mine:Mine.*training_rewards has failed: TypeError.*2 positional arg"):
        callbacks.compute_rewards(make_transitions(), torch.zeros(2))
