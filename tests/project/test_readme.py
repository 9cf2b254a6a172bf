"""The README is short and its example beats a well-tuned controller; its first chart shows the present race."""

import itertools
import json
import pickle
import re
import runpy
from pathlib import Path

import numpy as np
import pytest

from cells import run_cell

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()
(EXAMPLE,) = re.findall(r"^```python\n(.*?)^```", README, re.MULTILINE | re.DOTALL)


def test_the_readme_is_short():
    assert len(README.split()) <= 800


@pytest.mark.processes
@pytest.mark.learning
@pytest.mark.timeout(600)
def test_the_readmes_example_learns(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = run_cell(EXAMPLE, {"__name__": "__main__"})
    controller = names["run"].controller
    assert controller["verdict"] == "better"
    assert names["run"].score / controller["meanReturn"] < 0.35  # about a fifth of the drift
    assert json.loads((names["run"].path / "final/card.json").read_text())["notices"] == []
    assert pickle.loads(pickle.dumps(model := names["run"].model)).predict([1, 0, 0])[0] == model.predict([1, 0, 0])[0]


def test_no_other_gains_are_much_better_than_those_of_the_examples_controller():
    exec(EXAMPLE.partition("\nrun = ")[0], names := {})
    drone = names["Drone"]()

    def measure_drift(gains):
        drift = 0.0
        for seed in range(30):
            observation, _ = drone.reset(seed=seed)
            for _ in range(50):
                observation, reward, *_ = drone.step(np.clip([gains @ observation], -1, 1))
                drift -= reward
        return drift

    gains = names["linear"](np.eye(3))
    factors = itertools.product((0.5, 0.9, 1, 1.1, 2), repeat=3)
    assert min(measure_drift(gains * each) for each in factors) > 0.95 * measure_drift(gains)


def test_the_first_chart_is_drawn_from_the_present_race():
    race = runpy.run_path(str(ROOT / "benchmarks/figures/sac_race_chart.py"))
    first = re.search(r"\]\((\S+\.svg)\)", README)[1]
    assert (ROOT / first).read_text() == race["draw_chart"](race["read_times"]()), (
        "run benchmarks/figures/sac_race_chart.py"
    )
