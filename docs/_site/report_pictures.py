"""Take the pictures of reports in the tutorial and in docs/report.md, from runs with the default seed.

    python docs/_site/report_pictures.py

It needs the `[dev]` extra, and `chromium` on PATH.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
sys.path[:0] = [str(ROOT / "tests/support"), str(ROOT / "tests/support/common")]

import tutorial  # noqa: E402
from dashboard_page import open_page  # noqa: E402

FOUR_LEARNERS: Final = (
    "gala run galarun.yaml --name four --set spec.learners=4 --set spec.totalSteps=40000"
    " --set spec.hyperparameters.learningRate=1.0e-3"
)
PICTURES: Final = {
    "tutorial-report": ("runs/chase/report.html", ["Return against steps", "Size of PPO's updates"]),
    "tutorial-comparison": ("report.html", ["Return against steps", "Entropy"]),
    "report": (
        "runs/four/report.html",
        ["Return against steps", "Success rate", "Disagreement and the ε-ball", "The ring"],
    ),
}
"""Each picture's page, and the figures that it keeps."""

KEEP_FIGURES: Final = """titles => {
    for (const figure of document.querySelectorAll("figure"))
        if (!titles.includes(figure.querySelector("h3").textContent)) figure.remove();
    document.querySelectorAll("main > .plots ~ *").forEach(element => element.remove());
    document.querySelector("main").style.padding = "24px 24px 1px";
}"""


def train(parent: Path) -> Path:
    """Run the tutorial's local commands and a run of four learners in a new folder, and return it."""
    folder = tutorial.write_folder(parent)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    for block in [*tutorial.LOCAL_BLOCKS, FOUR_LEARNERS]:
        subprocess.run(["bash", "-ec", block], cwd=folder, env=environment, check=True)
    return folder


def take_pictures(folder: Path) -> None:
    """Write the pictures of the reports in `folder` to docs/images."""
    for name, (report, titles) in PICTURES.items():
        with open_page((folder / report).as_uri(), width=1180) as page:
            page.evaluate(KEEP_FIGURES, titles)
            page.locator("main").screenshot(path=ROOT / f"docs/images/{name}.png")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        take_pictures(train(Path(temporary)))
