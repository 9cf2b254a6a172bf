"""GALA-SAC with its default networks, on tasks with the rewards and units of real simulators."""

import itertools
import re
import sys
import types
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
import safetensors.torch
import torch
from torch import nn

import control_tasks as tasks
import gala
import network_cases
from gala.formats.model_card import read_metadata
from gala.formats.notices import Kind
from gala_worker import export
from gala_worker.finalize import finalize
from gala_worker.system.notices import Channel
from replay_runs import VirtualRun

pytestmark = [pytest.mark.slow, pytest.mark.learning, pytest.mark.usefixtures("one_compute_thread")]

GUIDE = Path(__file__).parents[4] / "docs/algorithms/gala-sac.md"
RANGE = {"rewardRange": {"min": -1, "max": 1}}


def make_spec(task, steps, environment=(), **hyperparameters):
    return {
        "algorithm": "GALA-SAC",
        "environment": {"id": f"control_tasks:{task}", "simulators": 4, **dict(environment)},
        "learners": 1,
        "totalSteps": steps,
        "seed": 1,
        "hyperparameters": hyperparameters,
    }


def play(act, env):
    """Return the mean return of 100 episodes."""
    total = 0.0
    for seed in range(100):
        observation, is_over = env.reset(seed=seed)[0], False
        while not is_over:
            observation, reward, terminated, truncated, _ = env.step(act(observation))
            total, is_over = total + reward, terminated or truncated
    return total / 100


@torch.no_grad()
def score(run, env):
    policy = run.learners[0].agent._acting.policy

    def act(observation):
        parameters = policy(torch.from_numpy(np.float32([observation]))).parameters
        return policy.actions.to_environment(policy.actions.mode(parameters))[0]

    return play(act, env)


def train(spec, env, folder=None):
    """Return the final score in `env`, and the notices of outliers."""
    with Channel() as channel, VirtualRun(spec, folder=folder) as run:
        run.train()
        run.save()
        return score(run, env), [each.message for each in channel.pending if each.kind == Kind.REWARD_OUTLIER]


def train_and_load(folder, spec, env):
    """Train a real learner, and return the score of its stored model."""
    network_cases.train(folder, "", **spec, evaluation={"everySteps": None, "episodes": 2})
    finalize(folder)
    model = gala.load(folder, env)
    return play(lambda observation: model.predict(observation)[0], env)


@pytest.fixture(autouse=True)
def diverge_at_step_600(monkeypatch):
    monkeypatch.setattr(tasks.DivergedSteps, "steps", itertools.count(-600))


@pytest.mark.parametrize("penalty", [1000, 20_000])
def test_a_failure_penalty_does_not_hide_small_rewards(penalty):
    found, notices = train(make_spec("Valve", 2000, {"kwargs": {"penalty": penalty}}), tasks.Valve(penalty))
    assert found > -0.08
    assert not notices


@pytest.mark.parametrize(
    ("task", "steps", "place"),
    [
        ("DivergedEpisode", 1200, r"-9.77e\+06 in 8 of .* steps 3 to 10 of episode 77 \(simulator 0\)"),
        ("DivergedSteps", 1000, r"-1e\+08 in 5 of .* steps 1 to 2 of episode 61 \(simulator 0\)"),
    ],
)
def test_a_diverged_simulation_is_named_and_a_resume_with_a_range_heals_the_run(task, steps, place, tmp_path):
    discount = 0.5 if task == "DivergedEpisode" else 0.99
    spoiled, (notice,) = train(make_spec(task, steps, discount=discount), tasks.Follow(), tmp_path)
    assert 4 < spoiled < 8  # 0.7.0 gets 5 to 6
    assert re.search(f"{place}.*rewardRange", notice)
    healed, notices = train(make_spec(task, steps + 2000, discount=discount, **RANGE), tasks.Follow(), tmp_path)
    assert healed > 9.3
    assert not notices


@pytest.mark.parametrize("reward", [-500, -1e5, -1e12, 1e5])
def test_a_single_absurd_reward_is_harmless(reward):
    found, notices = train(make_spec("DivergedSteps", 1600, {"kwargs": {"rewards": [reward]}}), tasks.Follow())
    assert len(notices) == 1
    assert found > 9


def test_the_final_policy_acts_near_a_limit_with_default_settings():
    assert train(make_spec("Limit", 3000), tasks.Limit())[0] > 8.5
    assert train(make_spec("Cliff", 1000, rewardRange={"min": -10, "max": 1}), tasks.Cliff())[0] > 0.42


def test_a_run_of_a_single_update_settles_too():
    spec = make_spec("Cliff", 1000, {"simulators": 128}, rewardRange={"min": -10, "max": 1})
    assert train(spec, tasks.Cliff())[0] > 0.3


def test_a_lower_target_entropy_lets_the_policy_act_near_a_limit():
    assert train(make_spec("Limit", 3000, targetEntropy=-3), tasks.Limit())[0] > 8.5


def test_the_guides_wrapper_shows_a_hidden_effect(monkeypatch):
    (code,) = [each for each in re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.S) if "RecentActions" in each]
    monkeypatch.setitem(sys.modules, "recent", module := types.ModuleType("recent"))
    exec(code, vars(module))
    wrappers = [{"id": "recent:RecentActions", "kwargs": {"steps": 2}}]
    assert train(make_spec("Pipe", 2500, {"wrappers": wrappers}), module.RecentActions(tasks.Pipe(), 2))[0] > 0.85


def test_a_run_that_is_shorter_than_the_warm_up_learns_from_recorded_steps(tmp_path):
    network_cases.train(tmp_path / "first", "", **make_spec("Follow", 1000, gradientStepsPerStep=0.2))
    spec = make_spec("Follow", 250, gradientStepsPerStep=10) | {"experience": [{"run": str(tmp_path / "first")}]}
    assert train(spec, tasks.Follow())[0] > 9


def test_a_run_that_is_shorter_than_the_warm_up_learns_from_its_own_steps():
    assert train(make_spec("Follow", 250, gradientStepsPerStep=5), tasks.Follow())[0] > 8.5


def test_a_density_in_si_units_is_learned_from_and_reaches_the_stored_models(tmp_path):
    assert train_and_load(tmp_path, make_spec("Plasma", 1500), tasks.Plasma()) > -0.06
    assert read_metadata(network_cases.model_of(tmp_path))["format"] == "gala-model/8"
    export._export(tmp_path, file := tmp_path / "policy.onnx", best=False, per_key=False)
    session = onnxruntime.InferenceSession(file)
    name = session.get_inputs()[0].name
    assert play(lambda it: session.run(["action"], {name: np.float32([it])})[0][0], tasks.Plasma()) > -0.06


@pytest.mark.parametrize(("algorithm", "learners"), [("GALA-PPO", 2), ("PPO", 2), ("GALA-A2C", 1)])
def test_other_algorithms_learn_from_such_a_density(algorithm, learners):
    spec = make_spec("Plasma", 6000, learningRate=0.003, rolloutLength=16)
    assert train(spec | {"algorithm": algorithm, "learners": learners}, tasks.Plasma())[0] > -0.2


def test_a_wide_range_of_actions_is_explored_without_a_remark():
    with VirtualRun(make_spec("Heater", 300, {"simulators": 1})) as run:
        run.train()
        assert score(run, tasks.Heater()) > 17


def test_a_run_starts_from_a_cloned_network(tmp_path):
    network = nn.Sequential(nn.Linear(1, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))
    optimizer, inputs = torch.optim.Adam(network.parameters(), 0.003), torch.linspace(-1, 1, 50)[:, None]
    for _ in range(100):
        optimizer.zero_grad()
        (network(inputs) - (0.6 * inputs).atanh()).square().mean().backward()
        optimizer.step()
    safetensors.torch.save_file(network.state_dict(), path := tmp_path / "cloned.safetensors")
    policy = {"pretrained": str(path), "normalizeObservations": False}
    assert train_and_load(tmp_path / "run", make_spec("Follow", 200) | {"policy": policy}, tasks.Follow()) > 9.5
