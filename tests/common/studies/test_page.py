"""`gala report` on synthetic experiments: the page and the files in figures/."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from xml.etree import ElementTree

import pytest

from gala import report
from gala.errors import UsageError
from gala.report import experiment
from synthetic_experiment import SyntheticExperiment, captions, summary, write

pytestmark = pytest.mark.slow


def test_the_page_loads_nothing_and_has_unique_ids(cartpole: SyntheticExperiment) -> None:
    source = (cartpole.directory / "report.html").read_text()
    body = source[source.index("<main>") :]
    assert "http" not in body
    assert "<script" not in source
    ids = re.findall(r' id="([^"]+)"', body)
    assert len(ids) == len(set(ids))
    assert set(re.findall(r"url\(#([^)]+)\)", body)) <= set(ids)
    assert "Convergent runs against simulators, CartPole-v1" in body
    assert "Runs (16)" in body
    assert "16 finished" in body


def test_every_figure_is_a_standalone_svg_file_with_fixed_colours(cartpole: SyntheticExperiment) -> None:
    files = sorted((cartpole.directory / "figures").glob("*.svg"))
    assert [file.stem for file in files] == [
        "convergence-cartpole-v1", "curves-cartpole-v1-decisions", "curves-cartpole-v1-energy",
        "curves-cartpole-v1-wall-clock", "hardware-cartpole-v1", "scores-cartpole-v1", "throughput-cartpole-v1",
    ]  # fmt: skip
    for file in files:
        content = file.read_text()
        root = ElementTree.fromstring(content)
        assert root.tag == "{http://www.w3.org/2000/svg}svg"
        assert "var(" not in content
        assert "#0f0f" not in content  # the placeholder colours
        words = " ".join("".join(text.itertext()) for text in root.iter("{http://www.w3.org/2000/svg}text"))
        assert "GALA-A2C" in words  # the legend
        assert "seeds" in words  # the caption
        assert len(content) < 100_000


def test_every_caption_says_over_how_many_seeds(games: SyntheticExperiment, cartpole: SyntheticExperiment) -> None:
    for made in (games, cartpole):
        for name, caption in captions(made).items():
            assert re.search(r"\d+ seeds per (line|point)|Seeds: |One seed", caption), (name, caption)
    assert "1 step = 4 frames." in captions(games)["curves-ale-pong-v5-decisions"]
    assert "frames" not in captions(games)["curves-cartpole-v1-decisions"]


def test_more_lines_than_colours_differ_in_their_style_and_so_do_their_swatches(tmp_path: Path) -> None:
    figures = ("convergence", "curves", "scores", "throughput")
    made = SyntheticExperiment(
        tmp_path, algorithms=[f"A{i}C" for i in range(17)], figures=figures, seeds=1, records=5, energy=False
    )
    source = write(made).read_text()
    plots = [plot for plot in re.findall(r"<figure>.*?</figure>", source, re.DOTALL) if "A16C" in plot]
    assert len(plots) == 6
    for plot in plots:
        swatches = re.findall(r'<i class="swatch ([^"]*)">', plot)
        assert len(swatches) == len(set(swatches)) == 17
        assert (swatches[0], swatches[8], swatches[16]) == ("series-0", "series-0 dashed", "series-0 dotted")
    for name in ("convergence-cartpole-v1", "curves-cartpole-v1-decisions", "throughput-cartpole-v1"):
        content = (made.directory / "figures" / f"{name}.svg").read_text()
        legend = re.findall(r'<line x1[^>]* stroke="(#\w+)" [^/]*?(?:stroke-dasharray="([^"]*)")?/>', content)
        assert len(set(legend)) == 17
        assert [legend[i][1] for i in (0, 8, 16)] == ["", "5 3", "1.5 2.5"]
        drawing = content[content.rindex("<svg") :]
        dashes = re.findall(rf'style="[^"]*stroke-dasharray: ([^;"]*)[^"]*stroke: {legend[0][0]}', drawing)
        assert len(set(dashes)) == 2, "expected one dashed and one dotted line"


@pytest.mark.usefixtures("no_figures")
def test_figures_of_a_running_experiment_count_only_the_existing_runs(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, figures=("curves", "scores"), seeds=4)
    for name in ("run-0", "run-1"):  # of one algorithm
        shutil.rmtree(made.directory / name)
    write(made)
    found = summary(made)["curves-cartpole-v1-decisions"]["lines"]
    assert sorted((line["seeds"], line["runs"]) for line in found) == [(2, 2), (4, 4)]
    for name in ("curves-cartpole-v1-decisions", "curves-cartpole-v1-wall-clock", "scores-cartpole-v1"):
        assert re.search("Seeds: .* 2, .* 4|Seeds: .* 4, .* 2", captions(made)[name])


@pytest.mark.usefixtures("no_figures")
def test_an_experiment_that_has_just_begun_says_so(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, seeds=1)
    for run in made.index["runs"]:
        run["state"] = "waiting"
        shutil.rmtree(made.directory / run["name"])
    made.save()
    source = write(made).read_text()
    assert "Nothing can be drawn yet" in source
    assert "2 waiting" in source


@pytest.mark.usefixtures("no_figures")
def test_an_ended_experiment_without_data_does_not_promise_figures(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, seeds=1, figures=["curves"])
    for run in made.index["runs"]:
        for log in (made.directory / run["name"]).glob("learner-*/metrics.jsonl"):
            records = [json.loads(line) | {"meanReturn": None} for line in log.read_text().splitlines()]
            log.write_text("".join(json.dumps(record) + "\n" for record in records))
    source = write(made).read_text()
    assert "recorded nothing that these figures show" in source
    assert "yet" not in source.partition("</style>")[2]


@pytest.mark.parametrize(
    ("itself", "state"), [("finished", "finished"), ("failed", "failed"), ("stopped", "interrupted")]
)
@pytest.mark.usefixtures("no_figures")
def test_the_state_in_run_json_overrides_the_index(tmp_path: Path, itself: str, state: str) -> None:
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), seeds=1, records=5)
    run = made.index["runs"][0]
    made.set_state(run, itself)
    for before in ("failed", "interrupted", "running", "finished"):
        run["state"] = before
        made.save()
        assert experiment.read_experiment(made.directory).entries[0].state == state


def test_tables_are_written_in_markdown(cartpole: SyntheticExperiment) -> None:
    content = (cartpole.directory / "figures" / "tables.md").read_text()
    assert "## Final scores, CartPole-v1" in content
    block = content.split("## Final scores, CartPole-v1\n\n")[1].split("\n\n")[0].splitlines()
    assert len({row.count(" | ") for row in block}) == 1
    assert set(block[1]) == set("| -")


def test_the_same_experiment_gives_the_same_files(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, seeds=2, records=10)
    first = [write(made).read_bytes(), *(file.read_bytes() for file in sorted(made.directory.glob("figures/*")))]
    again = [write(made).read_bytes(), *(file.read_bytes() for file in sorted(made.directory.glob("figures/*")))]
    assert first == again


@pytest.mark.usefixtures("no_figures")
def test_only_obsolete_plots_of_an_earlier_report_are_removed(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, seeds=1, records=5, figures=("curves", "scores"))
    write(made)
    made.write("figures/mine.svg", "not the report's")
    made.write("kept.svg", "nor in its folder")
    file = made.directory / "figures" / "summary.json"
    content = json.loads(file.read_text())
    file.write_text(json.dumps({**content, "figures": {**content["figures"], "../kept": {}, "gone": {}}}))
    made.index["figures"] = ["scores"]
    made.save()
    write(made)
    assert {path.name for path in (made.directory / "figures").glob("*.svg")} == {"scores-cartpole-v1.svg", "mine.svg"}
    assert (made.directory / "kept.svg").exists()


def test_an_experiment_cannot_be_combined_with_other_directories(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, seeds=1, records=5)
    with pytest.raises(UsageError, match=r"is an experiment; .* without other directories"):
        report.write([made.directory, made.directory / "run-0"], tmp_path / "report.html")


@pytest.mark.parametrize(
    ("algorithm", "staleness"), [("A3C", "Staleness of gradients"), ("IMPALA", "Policy lag"), ("A2C", None)]
)
@pytest.mark.usefixtures("no_figures")
def test_a_run_of_another_algorithm_has_its_roles_and_no_ball(
    tmp_path: Path, algorithm: str, staleness: str | None
) -> None:
    made = SyntheticExperiment(tmp_path, algorithms=(algorithm,), learners=(3,), seeds=1)
    page = report.write([made.directory / "run-0"], tmp_path / "report.html").read_text()
    headings = re.findall(r"<h3>([^<]*)</h3>", page)
    assert "Disagreement and the ε-ball" not in headings
    assert "Return against steps" in headings
    assert ("Policy lag" in headings, "Staleness of gradients" in headings) == (
        staleness == "Policy lag", staleness == "Staleness of gradients",
    )  # fmt: skip
    if algorithm == "A3C":
        assert "server and 2 actor-learners" in page
        assert "server 0" not in page.split("Return against steps")[1].split("</figure>")[0]  # it has no returns
        assert "each of 2 learners" in page
    if algorithm == "IMPALA":
        assert "learner and 2 actors" in page
        assert "One learner." in page.split("<h3>Losses</h3>")[1].split("</figure>")[0]


def test_visible_text_says_steps_while_file_names_and_keys_stay(cartpole: SyntheticExperiment) -> None:
    figures = cartpole.directory / "figures"
    for file in (cartpole.directory / "report.html", figures / "tables.md", *figures.glob("*.svg")):
        assert "decision" not in file.read_text().lower(), file.name
    assert summary(cartpole)["curves-cartpole-v1-decisions"]["x"] == "decisions"
    assert "decisionsPerSecond" in summary(cartpole)["throughput-cartpole-v1"]["lines"][0]["points"][0]
