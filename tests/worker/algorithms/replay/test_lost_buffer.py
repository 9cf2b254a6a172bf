"""A learner that joins, or has lost its buffer, does not harm the policy of a ring that has learned."""

import shutil

import numpy as np
import pytest

from gala import names
from gala_worker.algorithms.replay.experience import Experience
from gala_worker.algorithms.replay.storage.store import ReplayStore
from replay_runs import Aim, act_greedily, list_learners, make_run

pytestmark = [pytest.mark.slow, pytest.mark.learning]

PROBES = np.random.default_rng(0).uniform(-1, 1, (256, 2))
TRAINED_STEPS = 2256
"""The first 512 are without gradient steps."""
MAX_ERROR = 0.025
"""The mean square; that of an untrained policy is 0.16."""
LOST = {
    "one-buffer": [f"{names.learner_directory(1)}/{names.REPLAY_DIRECTORY}"],
    "all-buffers": [f"{names.learner_directory(rank)}/{names.REPLAY_DIRECTORY}" for rank in range(2)],
    "joins": [names.learner_directory(1)],
}


def make_ring(folder):
    hyper = {"gradientStepsPerStep": 0.25, "learningRate": 0.005, "minibatchSteps": 64, "discount": 0.9}
    policy = {"hiddenSizes": [32], "critic": {"hiddenSizes": [32, 32]}}
    return make_run("NoisyAim", 100_000, learners=2, hyper=hyper, spec={"policy": policy}, folder=folder)


def measure_error(run):
    return float(np.square(act_greedily(run, PROBES) - Aim.find_best(PROBES)).mean())


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    with make_ring(folder) as run:
        run.train(TRAINED_STEPS)
        run.save()
        assert measure_error(run) < MAX_ERROR / 2
    return folder


@pytest.fixture
def _lends_nothing(monkeypatch):
    """As in pods without a storage."""
    listing = ReplayStore._list
    monkeypatch.setattr(ReplayStore, "_list", lambda store, mine=True: listing(store) if mine else [])


def resume_without(trained, folder, lost, borrows=False):
    """Return the ring's mean error in the first gradient steps of the learner that has lost these folders."""
    shutil.copytree(trained, folder, dirs_exist_ok=True)
    for each in lost:
        shutil.rmtree(folder / each)
    with make_ring(folder) as run:
        learner = list_learners(run)[1]
        assert borrows or not len(learner.experience.buffer)
        # Until a joining learner has taken the ring's parameters, the mean of the two is no model.
        assert run.network.run_until(lambda: run.learners[1].counters.global_steps >= TRAINED_STEPS, 10)
        assert run.network.run_until(lambda: learner.pace.made, 6 if borrows else 100)
        for each in list_learners(run):
            each.pace._ratio = 8  # as in a larger ring, and only now, which saves CPU time
        errors = []
        while learner.pace.made < 500:
            run.network.advance(0.15)
            errors.append(measure_error(run))
        return np.mean(errors)


@pytest.mark.parametrize("case", ["one-buffer", "joins"])
def test_a_learner_that_can_borrow_steps_needs_no_pause(trained, tmp_path, case):
    assert resume_without(trained, tmp_path, LOST[case], borrows=True) < MAX_ERROR


@pytest.mark.usefixtures("_lends_nothing")
@pytest.mark.parametrize("case", LOST)
def test_the_ring_keeps_its_policy(trained, tmp_path, case):
    assert resume_without(trained, tmp_path, LOST[case]) < MAX_ERROR


def test_without_the_pause_and_the_kept_reward_scale_it_would_not(trained, tmp_path, monkeypatch):
    """A neighbour with its buffer would repair most of the harm, so all have lost theirs."""
    monkeypatch.setattr(Experience, "await_steps", lambda experience: None)
    monkeypatch.setattr(Experience, "count_lacking", lambda experience: 0)
    assert resume_without(trained, tmp_path, LOST["all-buffers"]) > MAX_ERROR
