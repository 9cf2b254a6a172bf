"""A ring of real learners trains the template `goals` with hindsight, resumes, and exports a model that succeeds."""

import runpy
import subprocess
import sys

import gymnasium
import numpy as np
import onnxruntime
import pytest

from gala.cli.init import init

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.learning, pytest.mark.timeout(900)]


def execute(*arguments, code=0):
    done = subprocess.run([sys.executable, "-m", "gala", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_a_ring_learns_to_reach_goals_across_a_resume_and_its_exported_model_reaches_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)
    init("goals")
    run = "run", "galarun.yaml", "--learners=2", "--set=spec.environment.independent=true", "--output=runs"
    # By default the rate and the exploration would fade twice, once before each total.
    run += "--set=spec.evaluation.episodes=2", "--set=spec.hyperparameters.learningRateSchedule=constant"
    execute(*run, "--set=spec.totalSteps=1000")
    execute(*run, "--set=spec.totalSteps=3000")
    assert "the replay buffer has" in (tmp_path / "runs/goals/learner-1/log.txt").read_text()
    execute("export", "runs/goals", "arm.onnx", "--per-key")

    session, successes = onnxruntime.InferenceSession("arm.onnx"), 0
    # Not imported: other tests in this process import benchmarks/goals by the same name.
    env = gymnasium.wrappers.TimeLimit(runpy.run_path("goals.py")["Arm"](), 25)
    for seed in range(40):
        (observation, _), is_over = env.reset(seed=seed), False
        while not is_over:
            (action,) = session.run(["action"], {key: np.float32([part]) for key, part in observation.items()})
            observation, _, _, is_over, info = env.step(action[0])
        successes += info["is_success"]
    assert successes >= 16  # without hindsight, fewer than 7
