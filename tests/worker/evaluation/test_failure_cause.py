"""Failures count against a model only if its actions are shown to cause them."""

import random
from types import SimpleNamespace

import pytest

from gala import spec
from gala_worker.evaluation.evaluators import Player
from gala_worker.evaluation.final.failure_cause import Evidence, _does_model_fail_more, do_actions_cause_failures
from gala_worker.evaluation.results.outcomes import FailedEpisode
from run_documents import lasting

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
        if self.cause == "shift":
            is_unlucky = self.np_random.random(1 + action)[-1] < 0.15
        by_chance = np.random.default_rng(clock).random() < 0.15
        if {
            "action and chance": by_chance and action == 1,
            "action": is_unlucky and action == 1,
            "seed": is_unlucky,
            "shift": is_unlucky,
            "chance": by_chance,
            "age": self.age == 8,
            "period": clock % 11 == 0,
        }[self.cause]:
            self.file.with_suffix(".failed").touch()
            raise ConnectionResetError("the server has dropped its client")
        return np.zeros(1, np.float32), float(action), self.steps == 3, False, {}
"""


@pytest.mark.parametrize(
    ("first", "last", "log_odds", "expected"),
    [(2, 2, -2.0, (False, 0.02)), (2, 2, 0.0, (False, None)), (2, 2, 1.0, (True, None)), (1, 4, -2.0, (True, None))],
)
def test_the_training_clears_the_actions_or_leads_to_the_experiment(first, last, log_odds, expected):
    """Each of two learners has these failures in 100 steps, in the first and the last half."""
    counts = [first * min(n, 10) + last * max(0, n - 10) for n in range(1, 21)]
    failures = ({"restarts": each, "logOdds": log_odds} for each in counts)
    evidence = Evidence([[{"steps": 100 * n, "simulatorFailures": each} for n, each in enumerate(failures, 1)]] * 2)
    assert (evidence.is_suspicious, evidence.chance_rate) == expected


@pytest.mark.parametrize(("early", "peak", "is_suspicious"), [(60, 0.5, False), (60, 1.5, True), (25, 0.5, True)])
def test_a_policy_that_soon_takes_only_harmful_actions_is_not_cleared(early, peak, is_suspicious):
    """Only the first hundredth of the training has tried the harmless ones. Later, 60 of 2,000 steps fail."""
    failures = ({"restarts": early + 60 * n, "logOdds": -3.0 if n else peak} for n in range(100))
    evidence = Evidence([[{"steps": 2000 * n, "simulatorFailures": each} for n, each in enumerate(failures, 1)]] * 2)
    assert (evidence.is_suspicious, evidence.chance_rate is None) == (is_suspicious, is_suspicious)


@pytest.mark.processes
@pytest.mark.parametrize("cause", ["action", "action and chance", "seed", "shift", "chance", "age", "period"])
def test_only_failures_that_other_actions_avoid_are_the_models(cause, tmp_path, monkeypatch):
    (tmp_path / "bridge.py").write_text(ENVIRONMENT)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("gala_worker.evaluation.final.failure_cause.can_fork", lambda: False)
    monkeypatch.setattr("gala_worker.evaluation.final.failure_cause.MAX_FAILURES", 20)
    kwargs = {"cause": cause, "file": str(tmp_path / "steps")}
    run = spec.parse(lasting("bridge", environment={"id": "bridge:Bridge", "kwargs": kwargs})).spec
    with Player(run, 1) as player:
        tensors = player.read_tensors()
    tensors["policy_head.bias"][1] = 10.0

    assert do_actions_cause_failures(run, tensors, 0) == cause.startswith("action")
    assert (tmp_path / "steps.failed").exists()


@pytest.mark.parametrize(
    ("hazards", "lengths", "is_guilty"),
    [
        ((0.0, 0.05), (5, 5), True),
        ((0.02, 0.06), (5, 5), True),
        ((0.05, 0.05), (5, 5), False),
        ((0.007, 0.007), (2, 40), False),
        ((0.02, 0.02), (15, 40), False),
    ],
)
def test_the_comparison_blames_a_higher_risk_for_each_step_but_not_longer_episodes(hazards, lengths, is_guilty):
    """Both pairs are for random actions and for the model."""
    chance, failed = random.Random(0), []

    def play(is_model, seed):
        step = next((step for step in range(lengths[is_model]) if chance.random() < hazards[is_model]), None)
        failures = [] if step is None else [FailedEpisode(seed, "dropped", steps=step)]
        failed.extend(failures)
        return SimpleNamespace(failures=failures, episode_steps=[lengths[is_model]])

    assert [_does_model_fail_more(play, seed) for seed in range(3)] == [is_guilty] * 3
    assert failed
