"""The verdict, the limits and the single episodes in a report."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
from matplotlib.figure import Figure

from gala.api.runs import TrainingRun
from gala.formats import comparison, traces
from gala.report.read import read_latest
from gala.report.render.canvas import use_report_style
from gala.report.run_figures import episodes
from gala.report.verdict import read_verdict
from report_page import assert_self_contained, write
from synthetic_run import SyntheticRun

pytestmark = pytest.mark.slow

MARKUP = "<img src=x onerror=alert(1)> $x^ 水"


@pytest.fixture
def run(tmp_path: Path) -> SyntheticRun:
    return SyntheticRun(tmp_path, learners=1, seconds=10)


def record(run: SyntheticRun, **groups: dict[str, list[Any]]) -> None:
    """Give both players these series, in both episodes."""
    length = max(len(values) for group in groups.values() for values in group.values())
    players = {name: {"return": 3.0, "steps": [*range(length)], **groups} for name in ("model", "controller")}
    both = [{"role": role, "seed": 7, "players": players} for role in ("median", "worst")]
    run.update("final/card.json", **{traces.SHA256: traces.write_traces(run.directory, both)})


@pytest.mark.usefixtures("no_figures")
@pytest.mark.parametrize("recorded", ["incomplete", "better"], ids=["now", "in 0.8.0"])
def test_the_first_tile_calls_four_pairs_of_twenty_incomplete(run: SyntheticRun, tmp_path: Path, recorded: str) -> None:
    page = write(tmp_path, run.judge(recorded, 4.03, pairedEpisodes=4, error="the controller raised in 16 episodes"))
    assert next(text for tag, text in page.texts if tag == "dt") == "Against the controller"
    assert "? Incomplete +4.03, 95 % interval +2.53 to +5.53, 4 pairs" in page.text
    assert "raised in 16 episodes" in page.text
    assert "better" not in page.text.partition("Entropy")[0].lower()
    assert ("span", {"class": "chip good"}) not in page.tags


@pytest.mark.usefixtures("no_figures")
def test_limits_and_the_fallback_are_shown_for_one_run_and_for_several(run: SyntheticRun, tmp_path: Path) -> None:
    run.judge("breaks limits", 2.0, key=MARKUP, brokenLimits=[MARKUP], **{comparison.DELIVERED: True})
    page = write(tmp_path, run)
    assert f"✕ {MARKUP} at most 0.95 worst 1.25, broken in 8 of 20 episodes worst 0.9, broken in 0 of" in page.text
    assert "The run's model is the controller itself; the scores" in page.text
    assert_self_contained(page)
    table = write(tmp_path, run, SyntheticRun(tmp_path, "plain", learners=1, seconds=10)).text.partition("Each run")[0]
    assert "pong ▼ Breaks limits +2.00, 95 % interval +0.500 to +3.50, 20 pairs, the run's model is the contr" in table


@pytest.mark.parametrize(
    ("model", "look"),
    [({"broken": 1}, "worse"), ({"broken": 0, "unmeasured": 2}, "incomplete"), ({"broken": 0}, "better")],
)
def test_limits_are_judged_without_a_controller(model: dict[str, int], look: str) -> None:
    assert read_verdict({"limits": [{"key": "peak", "atMost": 1, "model": model}]}).look == look
    assert read_verdict({}) is None


def test_a_better_model_that_breaks_a_limit_as_often_as_the_controller_says_so() -> None:
    limit = {"key": "peak", "atMost": 1, "model": {"broken": 2}, "controller": {"broken": 2}}
    assert read_verdict({"controller": {"verdict": "better"}, "limits": [limit]}).caveat == "breaks a limit"


def test_a_program_reads_an_old_card_with_an_error_as_incomplete(run: SyntheticRun) -> None:
    run.judge("better", 5).update("final/card.json", controller={"verdict": "better", "error": "it raised"})
    assert TrainingRun(run.directory).controller == {"verdict": "incomplete", "error": "it raised"}


def test_an_episode_has_both_players_the_limit_and_every_spike(
    run: SyntheticRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    figures: list[Figure] = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, file, **_: (figures.append(figure), file.write("<svg>")))
    peak = [0.5] * 5000
    peak[1234] = 1.25
    record(run.judge("worse", -5), info={"max(peak)": peak}, actions={"0": [None, 0.25, None, 1, 1]})
    with use_report_style():
        episodes.render_episodes(read_latest(run.directory))
    model, _, controller, _, limit = figures[0].axes[0].lines
    assert (len(figures), list(limit.get_ydata())) == (4, [0.95, 0.95])
    assert model.get_linestyle() != controller.get_linestyle()
    assert max(model.get_ydata()) == 1.25
    assert figures[1].axes[0].lines[1].get_xydata().tolist() == [[1, 0.25]]  # a dot between two gaps


def test_the_ticks_tell_close_values_apart(run: SyntheticRun) -> None:
    record(run, observations={"kelvin": [293.11, 293.29]})
    with use_report_style():
        drawn = episodes.render_episodes(read_latest(run.directory))
    assert ">293.2<" in drawn


def test_many_entries_are_folded_and_names_stay_text(run: SyntheticRun, tmp_path: Path) -> None:
    observations = {MARKUP: [None, None], "huge": [1e300, -1e149], "flat": [0, 0], "text": ["x", []], "empty": []}
    record(run.judge("better", 5, key=MARKUP), observations=observations, info={MARKUP: [0.1]})
    page = write(tmp_path, run)
    assert {"Median episode, seed 7", "Worst episode, seed 7"} < set(page.headings())
    assert [text for tag, text in page.texts if tag == "h4"][:2] == [f"{MARKUP} at most 0.95", f"observation {MARKUP}"]
    assert re.search("no finite value .* 2 more observation text", page.text)
    assert_self_contained(page)


@pytest.mark.usefixtures("no_figures")
def test_an_extended_run_has_no_verdict_and_marks_its_earlier_notices(run: SyntheticRun, tmp_path: Path) -> None:
    record(run.judge("worse", -5), info={"peak": [1]})
    run.update("final/card.json", notices=["the final model is worse"])
    run.append(0, json.dumps({"kind": "event", "event": "notice", "text": "a slow link"}) + "\n")
    assert "Notice: the final model is worse" in write(tmp_path, run).text
    run.respecify(totalSteps=10**6)
    page = write(tmp_path, run).text
    assert "Notice: a slow link Notice: from before the run was extended, at 6,000 steps: the final model is" in page
    assert not re.search("Worse|Single episodes|peak", page)


@pytest.mark.usefixtures("no_figures")
def test_a_run_that_has_trained_on_drops_the_notices_of_its_first_end(run: SyntheticRun, tmp_path: Path) -> None:
    for event, text in [("notice", "too few steps"), ("finished", ""), ("notice", "a slow link"), ("started", "")]:
        run.append(0, json.dumps({"kind": "event", "event": event, "text": text}) + "\n")
    page = write(tmp_path, run).text
    assert ("Notice: too few steps" in page, "Notice: a slow link" in page) == (False, True)
