"""Seeded updates against the results of 0.2.0, so that the published update, which clipped rewards get, stays as it is.

reference_updates.json holds, for each case, the last update's record and eight random projections of the change of the
parameters. Never regenerate it; a new case gets its entry from the code that introduces it.
"""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from gala_worker.algorithms.optimizers.momentum import SlowMomentum
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.algorithms.ppo import rule as ppo
from random_learner import VECTOR, Learner

REFERENCE_FILE = Path(__file__).with_name("reference_updates.json")
CASES = {
    "A2C": ("A2C", "discrete", {}),
    "A2C with momentum": ("A2C", "continuous", {"weight": 1.5}),
    "A2C, recurrent": ("A2C", "masked", {"recurrent": True}),
    "PPO": ("PPO", "continuous", {}),
    "PPO with masks and schedules": (
        "PPO",
        "masked",
        {"learning_rate_schedule": "linear", "clip_range_schedule": "linear", "entropy_coefficient_schedule": "linear"},
    ),
    "PPO with new advantages": ("PPO", "multi-discrete", {"recompute_advantages": True}),
    "PPO with momentum": ("PPO", "continuous", {"weight": 1.5}),
    "PPO with a target KL": ("PPO", "continuous", {"target_kl": 2e-4}),
    "PPO with an adaptive rate": ("PPO", "binary", {"target_kl": 1e-3, "learning_rate_schedule": "adaptive"}),
    "PPO, recurrent": ("PPO", "discrete", {"recurrent": True, "recompute_advantages": True}),
}


def train(name, *, plain):
    algorithm, actions, changes = CASES[name]
    settings = {"inner": VECTOR, "simulators": 6, "rollout_length": 12, "epochs": 3, "minibatches": 3} | changes
    weight = settings.pop("weight", None)
    learner = Learner(algorithm, actions, 2, plain=plain or "recurrent" in changes, **settings)
    parameters, random = learner.flat.trainable, np.random.default_rng(0)
    start = parameters.copy_(torch.from_numpy(random.normal(0, 0.2, len(parameters)))).clone()
    learner.collector.stepper.generator.manual_seed(0)
    if weight and algorithm == "PPO":
        learner.rule.momentum = OuterMomentum(parameters)
        learner.rule.momentum.weight = weight
    elif weight:
        learner.rule.momentum = SlowMomentum(parameters)
        learner.rule.momentum.set_weight(weight, 100)
    for _ in range(3):
        update = learner.rule.update(replace(learner.collector.collect(), reward_scale=None), 0.25, measure_update=True)
    projections = random.normal(size=(8, len(parameters))) @ (parameters - start).numpy()
    return update.record() | {"updateNorm": update.update_norm}, projections.tolist()


@pytest.mark.parametrize("plain", [False, True], ids=["numpy", "torch"])
@pytest.mark.parametrize("name", CASES)
def test_three_updates_give_the_stored_result(name, plain, monkeypatch):
    monkeypatch.setattr(ppo, "MIN_EPISODES", 1)  # 0.2.0 centred the advantages of however few columns, which was wrong
    record, projections = train(name, plain=plain)
    expected_record, expected_projections = json.loads(REFERENCE_FILE.read_text())[name]
    assert record == pytest.approx(expected_record, rel=2e-3, abs=1e-6)
    assert projections == pytest.approx(expected_projections, abs=1e-3 * max(map(abs, expected_projections)))
