"""The README is short and its example learns; its first chart shows the present race."""

import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()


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


def test_the_first_chart_is_drawn_from_the_present_race():
    race = runpy.run_path(str(ROOT / "benchmarks/figures/sac_race_chart.py"))
    first = re.search(r"\]\((\S+\.svg)\)", README)[1]
    assert (ROOT / first).read_text() == race["draw_chart"](race["read_times"]()), (
        "run benchmarks/figures/sac_race_chart.py"
    )
