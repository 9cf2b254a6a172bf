"""Learning a correction: it starts at the controller, keeps to a good one despite noise, and leaves a poor one."""

import numpy as np
import pytest

from controlled_plants import Oven
from gala_worker.algorithms.sac.pull import Pull
from replay_runs import VirtualRun, act_greedily

pytestmark = pytest.mark.usefixtures("one_compute_thread")
DEMANDS = np.linspace(-0.9, 0.9, 19)


def test_the_pull_falls_with_the_critics_errors_and_with_the_steps():
    pull = Pull()
    pull.follow(0.25, 4000)
    assert pull.weight == pytest.approx(1)
    pull.follow(float("nan"), 4000)
    pull.follow(0.25, 8000)
    assert pull.weight == pytest.approx(0.5)


def train(algorithm, steps, gain, *, learners=1, noise=0.0, hyper=()):
    """Return the error in W of the greedy actions, and the powers of the training."""
    controller = {"id": "controlled_plants:proportional", "kwargs": {"gain": gain}, "correction": True}
    environment = {"id": "controlled_plants:Oven", "kwargs": {"noise": noise}, "simulators": 4}
    spec = {"algorithm": algorithm, "learners": learners, "totalSteps": steps, "hyperparameters": dict(hyper)}
    Oven.calls.clear()
    with VirtualRun(spec | {"environment": environment | {"controller": controller}}) as run:
        run.train()
        x = act_greedily(run, np.stack([DEMANDS, 1000 + gain * DEMANDS], 1))[:, 0].clip(-1, 1)
    errors = (gain - 400) * DEMANDS + 1000 * (0.4 * x + 0.6 * x**3)
    return np.abs(errors).mean(), np.array([power for call, power in Oven.calls if call == "step"])


@pytest.mark.parametrize("algorithm", ["GALA-SAC", "GALA-PPO"])
def test_the_first_actions_are_near_the_controllers(algorithm):
    _, powers = train(algorithm, 128, gain=0.0, hyper={"rolloutLength": 32})
    assert 20 < np.abs(powers[:128] - 1000).mean() < 120  # random actions would be 500 W away


@pytest.mark.learning
@pytest.mark.parametrize(
    ("algorithm", "steps", "learners", "hyper"),
    [("GALA-SAC", 1500, 1, {}), ("GALA-PPO", 12_000, 2, {"stepsPerUpdate": 256, "learningRate": 0.003, "discount": 0})],
)
def test_a_poor_controller_is_left_behind(algorithm, steps, learners, hyper):
    error, _ = train(algorithm, steps, gain=0.0, learners=learners, hyper=hyper)
    assert error < 60  # the controller's is 190 W


@pytest.mark.learning
def test_a_resume_does_not_set_the_correction_back(tmp_path):
    controller = {"id": "controlled_plants:proportional", "kwargs": {"gain": 0.0}, "correction": True}
    environment = {"id": "controlled_plants:Oven", "simulators": 4, "controller": controller}
    spec = {"algorithm": "GALA-SAC", "learners": 1, "totalSteps": 2000, "environment": environment}
    spec |= {"policy": {"hiddenSizes": [16], "critic": {"hiddenSizes": [32, 32]}}}
    spec |= {"hyperparameters": {"minibatchSteps": 32, "learningRate": 0.003, "learningRateSchedule": "constant"}}
    corrections = []
    for steps in (1600, 1616):
        with VirtualRun(spec, folder=tmp_path) as run:
            run.train(steps)
            run.save()
            assert run.learners[0].algorithm.pace.made >= 8
            corrections.append(np.abs(act_greedily(run, np.stack([DEMANDS, 1000 + 0 * DEMANDS], 1))).mean())
    assert corrections[0] > 0.3
    assert corrections[1] == pytest.approx(corrections[0], rel=0.15)


@pytest.mark.learning
def test_noisy_rewards_cost_a_perfect_controller_little():
    error, _ = train("GALA-SAC", 1000, gain=400.0, noise=10.0)
    assert error < 15
