"""Gymnasium's normalising wrappers are bypassed, so that the model is complete and the scores are raw."""

from __future__ import annotations

import json
import warnings
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import gala
from batched_environments import PPO_SETTINGS, describe
from gala.errors import SimulatorError
from gala.formats import conventions
from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.environments import make_simulators
from gala_worker.finalize import finalize
from gala_worker.learner.worker import Worker
from gala_worker.plan_file import PlanFile
from gala_worker.players import open_plan
from gala_worker.system.config import WorkerConfig
from normalised_tank import Tank, make_clipped
from ports import free_ports

pytestmark = pytest.mark.usefixtures("one_compute_thread")

LISTED = [
    {"id": "gymnasium.wrappers:NormalizeObservation"},
    {"id": "gymnasium.wrappers:NormalizeReward"},
    {"id": "gymnasium.wrappers:ClipReward", "kwargs": {"min_reward": -10, "max_reward": 10}},
]


def observe(name: str, fields: Any = None, version: int = conventions.UNWRAPPED, **kwargs: Any) -> Any:
    """Return the distinct observations and rewards of three steps, and the obstacles to the bypass by signal."""
    environment = describe(f"normalised_tank:{name}", fields, **kwargs).with_conventions(version)
    with closing(make_simulators(environment, 4, seed=0)) as simulators:
        seen, rewards = set(simulators.reset(0).flat), set()
        for _ in range(3):
            step = simulators.step(np.zeros(4, np.int64))
            seen, rewards = seen | set(step.observations.flat), rewards | set(step.rewards)
        return seen, rewards, dict(simulators.normalisers)


@pytest.mark.parametrize(
    ("name", "fields", "kwargs"),
    [
        ("make_clipped", None, {}),
        ("make_clipped", None, {"vectorization_mode": "async"}),
        ("make_custom", None, {}),
        ("make_vector", None, {}),
        ("make_vector", None, {"vectorization_mode": "sync"}),
        ("make_nested", None, {}),
        ("Tank", {"wrappers": LISTED}, {}),
    ],
)
def test_the_learner_sees_raw_observations_and_rewards(name, fields, kwargs, caplog) -> None:
    assert observe(name, fields, **kwargs) == ({100, 200}, {20, -20}, {"observation": "", "reward": ""})
    assert "bounds" not in caplog.text


def test_a_wrapper_that_is_probed_does_not_notice() -> None:
    with closing(make_simulators(describe("normalised_tank:make_custom"), 1)) as simulators:
        assert simulators.get_attr("rewards") == ([],)


@pytest.mark.parametrize(
    ("name", "options", "obstacle"),
    [
        ("make_squashed", {}, "TransformObservation"),
        ("make_nested", {"is_async": True}, "AsyncVectorEnv"),
        ("make_clipped", {"version": conventions.CURRENT}, "the model expects"),
    ],
)
def test_a_wrapper_that_cannot_be_bypassed_stays_as_it_is(name, options, obstacle) -> None:
    seen, _, obstacles = observe(name, **options)
    assert max(seen) < 1
    assert obstacle in obstacles["observation"]


@pytest.mark.slow
def test_a_run_behind_such_a_wrapper_is_refused(tmp_path) -> None:
    with pytest.raises(SimulatorError, match=r"NormalizeObservation cannot be bypassed because .*TransformObservation"):
        train(tmp_path, 100, "make_squashed")


def test_frozen_statistics_are_left_alone() -> None:
    assert observe("make_frozen") == ({-50, 50}, {20, -20}, {})


def train(folder: Path, steps: int, name: str = "make_clipped", **fields: Any) -> dict[str, Any]:
    """Start or resume a run of one learner in this process, and return its card."""
    spec = {
        "algorithm": "GALA-PPO",
        "environment": {"id": f"normalised_tank:{name}", "simulators": 4},
        "hyperparameters": PPO_SETTINGS,
        "learners": 1,
        "totalSteps": steps,
        "worker": {"gpus": 0},
        **fields,
    }
    run = parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": spec})
    gossip, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    made = plan(run, uid=f"uid-{steps}", address=lambda _: Address(gossip=gossip, http=http))
    conventions.mark_new_run(folder)
    (folder / "plan.json").write_text(made.to_json())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch, "set_num_threads", lambda threads: None)
        config = WorkerConfig(rank=0, plan_file=folder / "plan.json", output_dir=folder, threads=1, incarnation=steps)
        assert Worker(config).run()
        return finalize(folder)


def play(model: Any, env: Any) -> list[float]:
    """Return the first reward of several episodes."""
    return [env.step(model.predict(env.reset(seed=seed)[0])[0])[1] for seed in range(8)]


@pytest.mark.learning
@pytest.mark.parametrize("is_switched_off", [False, True])
def test_the_model_is_right_in_a_new_environment_and_scores_are_raw(tmp_path, is_switched_off) -> None:
    off = {"policy": {"normalizeObservations": False}, "hyperparameters": PPO_SETTINGS | {"normalizeRewards": False}}
    for steps in (600, 1200):
        card = train(tmp_path, steps, **(off if is_switched_off else {}))
    assert card["evaluation"]["greedy"]["meanReturn"] == 100
    assert sum("is bypassed" in notice for notice in card["notices"]) == 2
    state = json.loads(max(tmp_path.glob("learner-0/checkpoints/*/state.json")).read_text())
    assert state["counters"]["earned"][0] > 0  # rewards are normalised by the learner
    for path in (tmp_path, tmp_path / "final"):
        assert play(gala.load(path, Tank()), Tank()) == [20] * 8
        with pytest.warns(UserWarning, match="raw observations.*bypassed in the instance"):
            model = gala.load(path, wrapped := make_clipped())
        assert min(play(model, wrapped)) > 0
        assert 100 < float(model.policy.normalisation.mean) < 200


@pytest.mark.slow
def test_a_run_that_began_behind_the_wrapper_keeps_it(tmp_path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PlanFile, "may_unwrap", lambda self, run_dir: False)
        train(tmp_path, 100)
    card = train(tmp_path, 200)
    assert open_plan(tmp_path).spec.environment.conventions == conventions.CURRENT
    assert any("NormalizeObservation stays active" in notice for notice in card["notices"])
    with warnings.catch_warnings(action="error"):
        gala.load(tmp_path, wrapped := make_clipped())
    assert abs(wrapped.reset(seed=0)[0]) < 1


@pytest.mark.slow
def test_a_run_without_the_wrapper_keeps_the_launchers_conventions(tmp_path) -> None:
    train(tmp_path, 100, "Tank")
    assert open_plan(tmp_path).spec.environment.conventions == conventions.CURRENT
