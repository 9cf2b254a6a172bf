"""The README's charts show the scores of the results pages."""

import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CHARTS = runpy.run_path(str(ROOT / "benchmarks/score_charts.py"))


@pytest.mark.parametrize("suite", CHARTS["SUITES"])
def test_the_chart_is_drawn_from_the_present_scores(suite):
    chart = (ROOT / f"benchmarks/results/scores-{suite}.svg").read_text()
    assert chart == CHARTS["draw_chart"](suite), "run benchmarks/score_charts.py"


@pytest.mark.parametrize(("suite", "page"), [("atari", "atari.md"), ("mujoco", "ppo.md")])
def test_the_charts_scores_are_those_of_the_results_page(suite, page):
    numbers = re.findall(r"\d+(?:\.\d+)?", (ROOT / "benchmarks/results" / page).read_text().replace(",", ""))
    scores = {row[column] for row in CHARTS["read_scores"](suite) for column in ("gala", "baseline")}
    assert scores
    assert scores <= set(numbers), "update benchmarks/results/scores.csv"
