"""The notice for a task that pays more for failing than for succeeding."""

from pathlib import Path

import numpy as np
import pytest

from batched_environments import PPO_SETTINGS
from gala.formats.notices import Kind
from gala.spec import Environment
from gala_worker.environments import Episode
from gala_worker.system.notices import Channel
from gala_worker.training.checks.avoided_success import AvoidedSuccess


def watch(rates, failure, success, *, ends=True):
    """Return the notices after 200 episodes at each success rate, with these mean returns and a deviation of 1."""
    check, rng = AvoidedSuccess(Environment(id="task")), np.random.default_rng(0)
    with Channel() as channel:
        for rate in rates:
            for won in (rng.random(200) < rate).tolist():
                check.on_episodes([Episode(rng.normal(success if won else failure), 20 if won else 50, won)])
        if ends:
            check.on_end(None, bool)
    return [notice.message for notice in channel.pending]


def test_a_falling_success_rate_is_reported_during_training_with_the_figures_and_the_remedy():
    notice = watch([0.2, 0.5, 0.0], 300, 100, ends=False)[0]
    assert all(part in notice for part in ("task", "300 in 50", "100 in 20", "0%", "ignore_terminations=True"))


@pytest.mark.parametrize("rates", [[0.3], [0.02] * 5], ids=["steady", "rare"])
def test_a_low_success_rate_is_reported_at_the_end(rates):
    assert watch(rates, 30, 10)


@pytest.mark.parametrize(
    ("rates", "failure", "success"),
    [([0.2, 0.8, 0.1], 0, 1), ([0.2, 0.8, 0.1] * 10, 5, 5), ([0.2, 0.5, 0.8], 30, 10), ([0.0] * 5, 30, 10)],
    ids=["collapse", "equal pay", "far starts pay more", "never succeeds"],
)
def test_ordinary_tasks_get_no_notice(rates, failure, success):
    assert not watch(rates, failure, success)


@pytest.mark.learning
@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("continues", [False, True])
def test_a_task_that_ends_at_success_gets_the_notice_and_one_that_continues_is_solved(live_run, continues):
    spec = {
        "algorithm": "GALA-PPO",
        "environment": {"id": "reaching:Reach", "simulators": 32, "kwargs": {"ignore_terminations": continues}},
        "learners": 1,
        "totalSteps": 20_000,
        "hyperparameters": PPO_SETTINGS | {"discount": 0.9},
        "worker": {"gpus": 0},
    }
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": spec}
    run = live_run(document, env={"PYTHONPATH": str(Path(__file__).parents[3] / "support/worker")})
    assert run.process.wait(380) == 0, run.log.read_text()
    assert run.card()["evaluation"]["greedy"]["successRate"] == continues
    assert (Kind.SUCCESS_AVOIDED in run.card().get("noticeKinds", ())) != continues
