"""A training stops if its actions make the simulators fail, and only then. The real learner runs in virtual time."""

from pathlib import Path

import numpy as np
import pytest

from gala.errors import SimulatorError
from gala_worker.rollout import Collector

pytestmark = [pytest.mark.slow, pytest.mark.learning]

ROOT = Path(__file__).parents[2]
SAC = {"algorithm": "GALA-SAC", "hyperparameters": {"gradientStepsPerStep": 0.03, "minibatchSteps": 32}}
A2C = {"algorithm": "GALA-A2C"}


@pytest.fixture
def train(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "tests/support/environments")
    monkeypatch.syspath_prepend(ROOT / "benchmarks/shared")
    from virtual_run import VirtualRun

    def train(kwargs, fields, steps):
        environment = {"id": "restarting:Engine", "simulators": 4, "processes": 4, "kwargs": kwargs}
        spec = {"algorithm": "GALA-PPO", "environment": environment, "learners": 1, "totalSteps": steps, "seed": 1}
        with VirtualRun(spec | {"policy": {"hiddenSizes": [16]}} | fields) as run:
            run.train()
            return run.learners[0].algorithm.consumer.stepper.suspicion

    return train


@pytest.mark.parametrize(
    ("kwargs", "fields"),
    [
        ({}, {}),
        ({}, A2C),
        ({"continuous": True}, SAC),
        ({"risks": [0, 0.04], "delay": 2, "pays": [1, 1]}, {}),
        ({"risks": [0, 0.04], "by_side": True, "pays": [1, 1]}, {}),
    ],
)
def test_actions_that_cause_failures_stop_the_training(train, kwargs, fields):
    with pytest.raises(SimulatorError, match=r"actions make the simulator fail.*failurePenalty.*restart would not"):
        train(kwargs, fields, 10_000)


@pytest.mark.parametrize(("continuous", "fields"), [(False, {}), (True, {}), (False, A2C), (True, SAC)])
def test_failures_by_chance_clear_the_actions(train, continuous, fields):
    assert train({"risks": [0.02, 0.02], "continuous": continuous}, fields, 2500).log_odds < -0.9


def test_whole_rollouts_leave_out_cut_episodes_and_stay_in_phase(train, monkeypatch):
    seen = []

    def collect(self, collect=Collector.collect):
        seen.append((rollout := collect(self)).valid.numpy().copy())
        return rollout

    monkeypatch.setattr(Collector, "collect", collect)
    train({"risks": [0.01, 0.01]}, {"hyperparameters": {"rolloutLength": 40, "gaeLambda": 1, "epochs": 1}}, 2000)
    assert set(np.concatenate(seen[5:]).reshape(-1, 20, 4).sum(1).flat) == {0, 20}


def test_a_penalty_ends_the_suspicion(train):
    assert train({"risks": [0, 0.05]}, {"supervision": {"failurePenalty": 10}}, 1000) is None


@pytest.mark.parametrize("processes", [{}, {"processes": 1}])
def test_a_batch_refuses_the_penalty(train, processes):
    environment = {"id": "restarting:wrecks", "simulators": 4} | processes
    with pytest.raises(SimulatorError, match=r"failurePenalty: .*remove it.*step\(\)"):
        train({}, {"supervision": {"failurePenalty": 10}, "environment": environment}, 100)
