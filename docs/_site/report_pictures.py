"""Take the pictures of reports in the guide and in docs/reference/dashboard.md, from runs with the default seed.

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

import gala

ROOT: Final = Path(__file__).parents[2]
sys.path[:0] = [str(ROOT / "tests/support"), str(ROOT / "tests/support/common")]

import guide  # noqa: E402
from dashboard_page import open_page, serve_dashboard  # noqa: E402

FOUR_LEARNERS: Final = (
    "gala run chase.yaml --name four --set spec.learners=4 --set spec.totalSteps=40000"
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
    """Run the guide's commands for these pictures, and a run of four learners, in a new folder, and return it."""
    folder = guide.write_folder(parent)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    blocks = [block for page in ("debug", "sweep") for _, block in guide.list_blocks(page, "bash")]
    for block in [*blocks, FOUR_LEARNERS]:
        subprocess.run(["bash", "-ec", block], cwd=folder, env=environment, check=True)
    return folder


def take_pictures(folder: Path) -> None:
    """Write the pictures of the reports in `folder` to docs/images."""
    for name, (report, titles) in PICTURES.items():
        with open_page((folder / report).as_uri(), width=1180) as page:
            page.evaluate(KEEP_FIGURES, titles)
            page.locator("main").screenshot(path=ROOT / f"docs/images/{name}.png")


def take_picture_of_comparison(folder: Path) -> None:
    """Write the picture of the sweep in the dashboard."""
    with serve_dashboard("--no-cluster", cwd=folder) as url, open_page(url, width=1180) as page:
        page.get_by_label("Select experiment rates").check()
        page.get_by_role("button", name="Compare 8 runs").click()
        page.locator("#plot canvas").wait_for()
        page.locator("#comparison").screenshot(path=ROOT / "docs/images/comparison.png")


def take_picture_of_notebook(folder: Path) -> None:
    """Write the picture of what a notebook displays for the guide's first run."""
    run = gala.train(environment="CartPole-v1", algorithm="GALA-PPO", learners=1, total_steps=60_000, output=folder)
    style = "<style>body > div { font: 14px system-ui; width: 640px; padding: 4px 20px }</style>"
    (file := folder / "notebook.html").write_text(f'<meta charset="utf-8">{style}{run._repr_html_()}', encoding="utf-8")
    with open_page(file.as_uri()) as page:
        page.locator("body > div").screenshot(path=ROOT / "docs/images/notebook.png")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        trained = train(Path(temporary))
        for take in (take_pictures, take_picture_of_comparison, take_picture_of_notebook):
            take(trained)
