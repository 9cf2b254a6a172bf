"""The paper's experiments, end to end at toy size: real workers, real files, a real report."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

PAPER = Path(__file__).parents[3] / "benchmarks" / "paper"
FIGURES = {
    "curves": ["curves", "epsilon-ball", "gradient-correlation", "scores", "throughput"],
    "gossip": ["convergence", "curves", "scores"],
}
"""The figures to draw for each definition, including those of definitions with similar runs. `test_matrix` checks
that all definitions are valid at this size."""
# The diagnostics figures need learners that start together, even on a busy machine.
TOGETHER = ("--set", "spec.base.diagnostics.everyUpdates=5", "--set", "spec.base.gossip.maxStaleness=0")


def gala(folder: Path, *arguments: str) -> None:
    command = [sys.executable, "-P", "-m", "gala", "experiment", *arguments]
    completed = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=850, check=False)
    logs = "\n".join(log.read_text() for log in folder.glob("runs/*/logs/*.txt"))
    assert completed.returncode == 0, completed.stdout + completed.stderr + logs


def index(folder: Path, name: str) -> dict[str, Any]:
    return dict(json.loads((folder / "runs" / name / "experiment.json").read_text()))


@pytest.mark.parametrize("name", FIGURES)
def test_an_experiment_of_the_paper_runs_to_its_figures(name: str, tmp_path: Path) -> None:
    figures = f"spec.figures={json.dumps(FIGURES[name])}"
    gala(tmp_path, str(PAPER / f"{name}.yaml"), "--toy", *TOGETHER, "--set", figures)
    (folder,) = [path.parent for path in tmp_path.glob("runs/*/experiment.json")]
    written = index(tmp_path, folder.name)
    assert {run["state"] for run in written["runs"]} == {"finished"}
    for run in written["runs"]:
        assert run["steps"] >= run["totalSteps"]
        assert run["wallSeconds"] > 0
        assert (folder / run["name"] / "final" / "card.json").exists()
    assert (folder / "report.html").stat().st_size > 1000
    for figure in FIGURES[name]:
        assert list(folder.glob(f"figures/{figure}-*.svg")), f"{figure} is not drawn"
    if name != "curves":
        return
    # The same runs by another name, and the same figures: nothing is left to be run.
    cards = {card: card.stat().st_mtime_ns for card in folder.glob("*/final/card.json")}
    gala(tmp_path, str(PAPER / "scores.yaml"), "--toy", *TOGETHER)
    assert {card: card.stat().st_mtime_ns for card in folder.glob("*/final/card.json")} == cards
    assert [run["state"] for run in index(tmp_path, folder.name)["runs"]] == ["finished"] * len(cards)
    assert index(tmp_path, folder.name)["figures"] == ["curves", "scores"]
    assert (folder / "report.html").stat().st_size > 1000
