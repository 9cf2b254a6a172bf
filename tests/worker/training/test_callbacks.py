"""`spec.callbacks` in a real worker, which runs in this process."""

import sys
import types
from typing import ClassVar

import gymnasium
import numpy as np
import pytest
import torch

from gala.errors import RunError, SimulatorError
from gala.formats.worker_status import WorkerStatus
from gala_worker.checkpointing import checkpoint
from gala_worker.learner.worker import Worker
from gala_worker.system.config import WorkerConfig
from worker_harness import ScriptedAlgorithm, WorkerHarness, over_after


class Paying(gymnasium.Env):
    """Episodes of four steps, each of which pays the level that the episode began with."""

    observation_space = gymnasium.spaces.Box(0.0, 1.0, (1,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)
    level = 0

    def reset(self, *, seed=None, options=None):
        self.time, self.pay = 0, self.level
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.time += 1
        return np.zeros(1, np.float32), float(self.pay), self.time == 4, False, {}

    def scale(self, factor):
        return factor * self.level


class Levels:
    """Raises the level after every update."""

    started_at: ClassVar[list] = []

    def __init__(self, level=1):
        self.level, self.weights = level, np.arange(2.0)

    def on_start(self, learner):
        self.started_at.append(self.level)
        learner.set_attr("level", int(self.level))

    def on_update(self, learner):
        self.level += np.int64(1)
        learner.set_attr("level", int(self.level))

    def state_dict(self):
        return {"level": self.level, "weights": self.weights}

    def load_state_dict(self, state):
        assert isinstance(state["weights"], np.ndarray)
        self.level = state["level"]


@pytest.fixture
def module(monkeypatch):
    """The user's module, `mine`."""
    module = types.ModuleType("mine")
    module.__file__, module.Paying, module.Levels = "mine.py", Paying, Levels
    monkeypatch.setitem(sys.modules, "mine", module)
    monkeypatch.setattr(Levels, "started_at", [])
    return module


@pytest.fixture
def harness(tmp_path, monkeypatch, module):
    return WorkerHarness(tmp_path, monkeypatch)


def write_plan(harness, *callbacks, learners=1, **spec):
    """A rollout is 8 steps and two episodes: one episode and its dummy step in each of two simulators."""
    entries = [{"id": f"mine:{each}"} if isinstance(each, str) else each for each in callbacks]
    fields = {"environment": {"id": "mine:Paying", "simulators": 2}, "hyperparameters": {"rolloutLength": 5}}
    harness.write_plan(learners=learners, callbacks=entries, **{"totalSteps": 24, **fields, **spec})


def train(harness, *callbacks, **spec):
    """Train one learner with the real algorithm."""
    write_plan(harness, *callbacks, **spec)
    folder = harness.folder
    worker = Worker(
        WorkerConfig(rank=0, plan_file=folder / "plan.json", output_dir=folder / "led", threads=1, incarnation=1)
    )
    assert worker.run()
    return worker.learner.monitor.status()


def define(module, **methods):
    module.Mine = type("Mine", (), methods)
    return "Mine"


@pytest.mark.parametrize("algorithm", ["GALA-A2C", "A2C"])
def test_a_callback_sees_the_training_and_changes_the_simulators(harness, module, algorithm):
    seen = []

    def watch(hook):
        def method(self, learner):
            seen.append((hook, learner.steps, learner.updates, [each.return_ for each in learner.episodes]))

        return method

    def on_end(self, learner):
        assert (learner.rank, learner.progress, learner.total_steps, learner.is_complete) == (0, 1.0, 24, True)
        assert (len(learner.recent_episodes), learner.directory) == (6, harness.learner())
        seen.append((learner.get_attr("level"), learner.call("scale", factor=2), learner.metrics["valueLoss"] > 0))
        learner.log("mean", torch.tensor([learner.mean_return]))

    mine = define(
        module, on_start=watch("start"), on_rollout=watch("rollout"), on_update=watch("update"), on_end=on_end
    )
    train(harness, "Levels", mine, algorithm=algorithm)
    # A rollout's last step starts the next episode, so a new level shows one episode later.
    assert seen == [
        ("start", 0, 0, []),
        *(("rollout", 0, 0, [4, 4]), ("update", 8, 1, [4, 4])),
        *(("rollout", 8, 1, [4, 4]), ("update", 16, 2, [4, 4])),
        *(("rollout", 16, 2, [8, 8]), ("update", 24, 3, [8, 8])),
        ((4, 4), (8, 8), True),
    ]
    last = harness.records("train")[-1]
    assert (last["episodes"], last["measures"]) == (6, {"mean": pytest.approx(16 / 3)})


@pytest.mark.slow
def test_states_are_resumed_by_class_and_a_new_callback_starts_fresh(harness, module):
    train(harness, "Levels", algorithm="GALA-A2C")
    (saved, *_) = checkpoint.list_checkpoints(harness.learner() / "checkpoints")
    assert '"callback."' in (saved / "state.json").read_text()
    other = define(module, on_start=lambda self, learner: None)
    train(harness, other, "Levels", {"id": "mine:Levels", "kwargs": {"level": 50}}, totalSteps=32, algorithm="GALA-A2C")
    assert Levels.started_at == [1, 4, 50]
    assert train(harness, totalSteps=40, algorithm="GALA-A2C")["globalSteps"] == 40


def test_a_joining_learner_and_one_that_catches_up_take_a_neighbour_s_state(harness, monkeypatch):
    states = []

    def serve(algorithm, counters):
        states.append(algorithm.setup.make_state())
        algorithm.over = True

    for level in (7, 9):
        write_plan(harness, {"id": "mine:Levels", "kwargs": {"level": level}}, learners=2)
        harness.run(serve)
        harness.learner().rename(harness.folder / f"gone-{level}")

    def catch_up(algorithm, counters):
        algorithm.setup.take_state(states[1])
        algorithm.over = True

    write_plan(harness, "Levels", learners=2)
    monkeypatch.setattr(ScriptedAlgorithm, "fetch_state", lambda *_, **__: states[0])
    harness.run(catch_up, rank=1)
    assert (harness.events(1)[0]["event"], Levels.started_at) == ("joined", [7, 9, 7, 9])


def test_a_rank_without_simulators_runs_the_same_callback(harness, monkeypatch):
    monkeypatch.setattr(ScriptedAlgorithm, "acts", False)
    write_plan(harness, "Levels", learners=2, algorithm="IMPALA")
    assert harness.run(over_after(1))
    assert Levels.started_at == [1]
    assert any("state is kept only in checkpoints" in event.get("text", "") for event in harness.events())


def test_the_first_request_to_finish_is_published_and_false_is_only_a_notice(harness, module):
    def on_update(self, learner):
        if learner.steps > 8:
            learner.finish()
        return False

    status = train(harness, define(module, on_update=on_update, on_step=on_update))
    assert WorkerStatus.read(status).finish_request == ("mine:Mine", 16)
    unused, false = (notice for notice in status["notices"] if notice.startswith("spec.callbacks[0] (mine:Mine)"))
    assert ("does not call on_step" in unused, "call learner.finish()" in false) == (True, True)


def nothing(self, argument=None):
    return None


@pytest.mark.parametrize(
    ("methods", "words"),
    [
        ({"__init__": lambda self: 1 / 0}, "cannot be made with kwargs .*ZeroDivisionError"),
        ({"_on_step": nothing}, "has none of a callback's methods; this run calls on_start"),
        ({"on_start": nothing, "state_dict": nothing}, "has no method load_state_dict"),
        ({"on_start": nothing, "state_dict": lambda self: {"a": {1}}, "load_state_dict": nothing}, r"\['a'\] .* set"),
        ({"on_rollout": lambda self: None}, "on_rollout has failed: TypeError"),
        ({"on_update": lambda self, learner: sys.exit(0)}, "on_update has failed: SystemExit"),
        ({"on_start": lambda self, learner: learner.set_attr("levle", 2)}, "on_start has failed.*levle"),
        ({"on_start": lambda self, learner: learner.log("a", [1, 2])}, "a must be one number"),
        ({"on_start": lambda self, learner: [learner.log(f"n{i}", 1) for i in range(999)]}, "n256 is one more"),
    ],
)
def test_a_mistake_names_the_callback(harness, module, methods, words):
    with pytest.raises(SimulatorError, match=rf"^spec.callbacks\[1\] \(mine:Mine\).*{words}"):
        train(harness, "Levels", define(module, **methods))


def test_a_later_error_is_a_crash_after_a_checkpoint_and_one_at_the_end_costs_nothing(harness, module):
    with pytest.raises(RunError, match=r"\(mine:Mine\): on_update has failed: ZeroDivisionError.*test_callbacks.py"):
        train(harness, define(module, on_update=lambda self, learner: 1 / (learner.steps - 16)))
    status = train(harness, define(module, on_end=lambda self, learner: 1 / 0))
    assert [event["globalSteps"] for event in harness.events() if event["event"] == "resumed"] == [16]
    assert (harness.learner() / "final/model.safetensors").exists()
    assert "on_end has failed" in status["notices"][-1]
