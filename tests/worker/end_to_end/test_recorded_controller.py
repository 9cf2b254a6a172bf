"""Real learners start from a recorded controller as the guide shows, and from the one of the template racetrack."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

import gala
import guide
from gala.cli.init import init

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1800)]
RECORDING = """
import gymnasium
import minari
import numpy as np

env = minari.DataCollector(gymnasium.make("Pendulum-v1"))
(cos, sin, speed), _ = env.reset(seed=0)
for _ in range(1_000):
    energy = speed**2 / 30 + cos - 1  # 0 at rest on top
    torque = -10 * sin - 2 * speed if cos > 0.9 else -10 * energy * speed
    (cos, sin, speed), _, terminated, truncated, _ = env.step(np.float32([torque]).clip(-2, 2))
    if terminated or truncated:
        (cos, sin, speed), _ = env.reset()
env.create_dataset("pendulum/controller-v0")
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MINARI_DATASETS_PATH", str(tmp_path / "minari"))
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)


def execute(*arguments, code=0):
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return " ".join((done.stdout + done.stderr).split())


def read_gradient_steps(name):
    lines = Path(f"runs/{name}/learner-0/metrics.jsonl").read_text().splitlines()
    return max(json.loads(line).get("gradientSteps", 0) for line in lines)


def test_the_guides_run_learns_from_its_recording_and_an_earlier_run_and_resumes():
    check = "assert max(each.rewards[-50:].mean() for each in minari.load_dataset('pendulum/controller-v0')) > -0.01"
    execute("-c", RECORDING + check)
    (fragment,) = (yaml.safe_load(block) for _, block in guide.list_blocks("gala-sac", "yaml") if "experience" in block)
    spec = fragment["spec"] | {"learners": 1, "evaluation": {"episodes": 1}}
    gala.train(spec | {"experience": None}, name="swing", total_steps=200)
    for steps in (320, 384):
        run = gala.train(spec, name="second", total_steps=steps)
        assert read_gradient_steps("second") == 8 * (run.steps - 256)  # seven recorded steps with each new one
    assert Path("runs/second/learner-0/log.txt").read_text().count("controller-v0 has 1,000 steps") == 2


def test_the_template_trains_on_its_recording_and_other_spaces_exit_with_code_2():
    init("racetrack")
    execute("-c", "import racetrack; racetrack.record(60)")
    command = shlex.split("-P -m gala run galarun.yaml --set spec.totalSteps=280 --set spec.evaluation.episodes=1")
    command += ["--set", "spec.experience=[{minari: racetrack/controller-v0}]"]
    assert "spec.experience" not in execute(*command)
    assert "controller-v0 has 60 steps" in Path("runs/racetrack/learner-0/log.txt").read_text()
    refusal = execute(*command, "--set", "spec.environment.id=Pendulum-v1", "--set", "metadata.name=other", code=2)
    assert "spec.experience[0]: racetrack/controller-v0 has other observations than this run" in refusal
    assert "Traceback" not in refusal
