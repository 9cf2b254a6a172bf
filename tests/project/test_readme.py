"""The README is short and its example learns; the charts show the scores of the results pages."""

import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()
CHARTS = runpy.run_path(str(ROOT / "benchmarks/figures/score_charts.py"))


def test_the_readme_is_short():
    assert len(README.split()) <= 800


@pytest.mark.processes
@pytest.mark.learning
@pytest.mark.timeout(600)
def test_the_readmes_example_learns(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (example,) = re.findall(r"^```python\n(.*?)^```", README, re.MULTILINE | re.DOTALL)
    exec(example, names := {"__name__": "__main__"})
    assert names["run"].score > 70  # random actions score 22


@pytest.mark.parametrize("suite", CHARTS["SUITES"])
def test_the_chart_is_drawn_from_the_present_scores(suite):
    chart = (ROOT / f"benchmarks/results/scores-{suite}.svg").read_text()
    assert chart == CHARTS["draw_chart"](suite), "run benchmarks/figures/score_charts.py"


def test_the_first_chart_is_drawn_from_the_present_race(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks/figures")
    race = runpy.run_path(str(ROOT / "benchmarks/figures/sac_race_chart.py"))
    first = re.search(r"\]\((\S+\.svg)\)", README)[1]
    assert (ROOT / first).read_text() == race["draw_chart"](race["read_times"]()), (
        "run benchmarks/figures/sac_race_chart.py"
    )


@pytest.mark.parametrize(("suite", "page"), [("atari", "atari.md"), ("mujoco", "ppo.md")])
def test_the_charts_scores_are_those_of_the_results_page(suite, page):
    numbers = re.findall(r"\d+(?:\.\d+)?", (ROOT / "benchmarks/results" / page).read_text().replace(",", ""))
    scores = {row[column] for row in CHARTS["read_scores"](suite) for column in ("gala", "baseline")}
    assert scores
    assert scores <= set(numbers), "update benchmarks/results/scores.csv"
