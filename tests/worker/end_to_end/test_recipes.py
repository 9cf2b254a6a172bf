"""The recipes of docs/reference/environments.md with the real libraries. A test is skipped without its library."""

import importlib.util
import re
from pathlib import Path

import pytest

from batched_environments import PPO_SETTINGS

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

PAGE = (Path(__file__).parents[3] / "docs/reference/environments.md").read_text()


@pytest.fixture
def train(live_run, tmp_path):
    def train(package, steps, environment, **spec):
        (recipe,) = [code for code in re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL) if package in code]
        if importlib.util.find_spec(package) is None:
            pytest.skip(f"{package} is not installed")
        (tmp_path / "scene.py").write_text(recipe)
        spec = {
            "algorithm": "GALA-PPO",
            "environment": {"id": "scene:make", **environment},
            "learners": 1,
            "totalSteps": steps,
            "hyperparameters": PPO_SETTINGS | {"discount": 0.98},
            "evaluation": {"episodes": 2},
            "worker": {"gpus": 0},
            **spec,
        }
        document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": spec}
        run = live_run(document, env={"PYTHONPATH": str(tmp_path)})
        assert run.process.wait(880) == 0, run.log.read_text()
        notices = [each for each in run.card()["notices"] if "spec.totalSteps" not in each]
        assert not notices  # such as of separate instances, or of missing final observations
        return run.card()["evaluation"]["greedy"]

    return train


@pytest.mark.learning
def test_gymnax_learns_cartpole(train):
    assert train("gymnax", 100_000, {"simulators": 64})["meanReturn"] > 200


def test_envpool_plays_whole_episodes(train):
    score = train("envpool", 256, {"simulators": 4})
    assert score["meanReturn"] == score["meanEpisodeSteps"] > 5


def test_playground_plays_whole_episodes_and_gives_its_metrics(train):
    score = train("mujoco_playground", 4400, {"simulators": 4, "infoMeans": ["reward/upright"]})
    assert score["meanEpisodeSteps"] == 1000
    assert 0 < score["info"]["reward/upright/mean"] <= 1


def test_maniskill_plays_to_its_time_limit_and_gives_a_success_rate(train):
    score = train("mani_skill", 256, {"simulators": 2, "kwargs": {"vectorization_mode": "sync"}})
    assert score["meanEpisodeSteps"] == 50
    assert 0 <= score["successRate"] <= 1
