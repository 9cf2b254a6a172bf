"""The README's Python example trains, and its charts show the scores of the results pages."""

import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CHARTS = runpy.run_path(str(ROOT / "benchmarks/score_charts.py"))


def read_example(page):
    (example,) = re.findall(r"^```python\n(.*?)^```", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)
    return example


def test_the_first_page_of_the_manual_has_the_same_example():
    assert read_example("docs/index.md") == read_example("README.md")


@pytest.mark.processes
@pytest.mark.learning
@pytest.mark.timeout(600)
def test_the_example_learns_to_balance_the_pole(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("example.py").write_text(read_example("README.md"))
    names = runpy.run_path("example.py")
    assert names["run"].score > 100  # random actions score 22
    assert (names["run"].path / "report.html").exists()
    assert names["action"] == 1  # push right


@pytest.mark.parametrize("suite", CHARTS["SUITES"])
def test_the_chart_is_drawn_from_the_present_scores(suite):
    chart = (ROOT / f"docs/results/scores-{suite}.svg").read_text()
    assert chart == CHARTS["draw_chart"](suite), "run benchmarks/score_charts.py"


@pytest.mark.parametrize(("suite", "page"), [("atari", "atari.md"), ("mujoco", "ppo.md")])
def test_the_charts_scores_are_those_of_the_results_page(suite, page):
    numbers = re.findall(r"\d+(?:\.\d+)?", (ROOT / "docs/results" / page).read_text().replace(",", ""))
    scores = {row[column] for row in CHARTS["read_scores"](suite) for column in ("gala", "baseline")}
    assert scores
    assert scores <= set(numbers), "update docs/results/scores.csv"
