"""`gala report` on synthetic runs: the content of the page for one run and for several."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest
import yaml

from gala.report import clock, facts, read, series
from gala.report.render.canvas import SERIES, Canvas, use_report_style
from gala.report.run_figures import compare, plots, ring, tables, timeline
from gala.run_folder.snapshot import read_snapshot
from report_page import Page, assert_self_contained, write
from synthetic_run import SyntheticRun


@pytest.fixture(scope="module")
def pong(tmp_path_factory: pytest.TempPathFactory) -> tuple[SyntheticRun, Page]:
    """A finished run in which learner 2 was down from second 200 to 290."""
    root = tmp_path_factory.mktemp("report")
    run = SyntheticRun(root, crash=(2, 200, 290))
    return run, write(root, run)


@pytest.mark.slow
def test_a_run_page_has_every_plot_and_the_summary(pong: tuple[SyntheticRun, Page]) -> None:
    _, page = pong
    assert page.headings()[:12] == [
        "pong", "Return against steps", "Return against wall-clock", "Evaluation", "Throughput",
        "Disagreement and the ε-ball", "The ring", "Staleness", "Losses", "Entropy and gradients", "Events", "Learners",
    ]  # fmt: skip
    for expected in (
        "GALA-A2C · ALE/Pong-v5 · 4 learners · Ring · paper preset", "Succeeded started 2025-06-15 15:06 UTC",
        "Final score, greedy", "of human", "10 episodes", "1.44 M", "5.76 M frames", "2 399", "1 restart",
        "simulators: 16", "torch 2.13", "run uid-pong",
    ):  # fmt: skip
        assert expected in page.text, expected


def test_every_plot_says_what_it_shows_and_over_how_many_learners(pong: tuple[SyntheticRun, Page]) -> None:
    captions = pong[1].captions()
    assert "recent training episodes" in captions["Return against steps"]
    for title in ("Return against steps", "Return against wall-clock", "Throughput", "Staleness", "Losses"):
        assert "4 learners" in captions[title], title
    for title in ("Return against steps", "Evaluation", "Throughput", "Losses"):
        assert "1 step = 4 frames" in captions[title], title
    assert "seed 1" in captions["Return against steps"]
    assert "β = 0.707" in captions["Disagreement and the ε-ball"]
    assert "synchronous mixing" in captions["Disagreement and the ε-ball"]


@pytest.mark.slow
def test_a_ring_whose_recorded_updates_all_have_the_norm_0_has_a_page(tmp_path: Path) -> None:
    """As a GALA-SAC ring that ends soon after its warm-up."""
    run = SyntheticRun(tmp_path)
    for file in tmp_path.glob("*/learner-*/metrics.jsonl"):
        file.write_text(re.sub(r'"updateNorm": [^,}]+', '"updateNorm": 0.0', file.read_text()))
    page = write(tmp_path, run)
    assert "Learners" in page.headings()
    assert "ε-ball bound" not in page.text


def test_the_page_loads_nothing_and_repeats_no_id(pong: tuple[SyntheticRun, Page]) -> None:
    assert_self_contained(pong[1])


def test_figures_take_every_colour_from_the_page(pong: tuple[SyntheticRun, Page]) -> None:
    """A fixed colour would give black lines on a black background in dark mode."""
    page = pong[1]
    body = page.source[page.source.index("</style>") :]
    assert "var(--series-3)" in body
    for painted in body.replace("url(#", "url(").split("#")[1:]:
        assert not all(letter in "0123456789abcdef" for letter in painted[:6]), painted[:6]
    assert "font-family" not in body


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["GALA-A2C", "IMPALA"])
@pytest.mark.usefixtures("no_figures")
def test_skipped_updates_are_shown_only_if_there_are_any(tmp_path: Path, algorithm: str) -> None:
    run = SyntheticRun(tmp_path, learners=2, seconds=50)
    run.write("galarun.yaml", yaml.safe_dump({"spec": {**run.spec, "algorithm": algorithm}}))
    assert "Skipped updates" not in write(tmp_path, run).text
    last = json.loads((run.directory / "learner-1" / "metrics.jsonl").read_text().splitlines()[-2])
    run.append(1, json.dumps({**last, "kind": "train", "updates": 4440, "skippedUpdates": 3100}) + "\n")
    page = write(tmp_path, run).text
    assert "4.44 k (3 100 skipped)" in page
    assert page.count("skipped)") == 1
    assert re.search("Skipped updates .* not finite .* log", page)


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_a_run_stopped_at_its_target_score_is_finished_and_has_no_step_budget(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, seconds=50)
    run.write("galarun.yaml", yaml.safe_dump({"spec": {**run.spec, "totalSteps": 10**9}}))
    plan = json.loads((run.directory / "plan.json").read_text())
    page = write(tmp_path, run).text
    assert "Latest score, greedy" in page
    assert "of 1 G" in page
    run.write("plan.json", json.dumps({**plan, "endsAtSteps": 100_000}))
    page = write(tmp_path, run).text
    assert "Final score, greedy" in page
    assert "of 1 G" not in page


def test_a_single_point_is_drawn_as_a_dot() -> None:
    """A line of one point would be invisible, and a run that was stopped early may have only one."""
    returns = plots.Quantity(("return",), "return")
    once, twice = (
        series.Curve(np.array([9.0]), np.array([20.0])),
        series.Curve(np.array([9.0, 18]), np.array([20.0, 30])),
    )
    axes = Canvas(returns.axis).panels[0]
    plots.draw_learner_lines(axes, returns, [once, twice])
    assert [line.get_marker() for line in axes.lines] == ["o", "None"]


def test_a_zero_step_count_after_an_actor_restart_is_ignored() -> None:
    """In older runs, an actor logged 0 steps after each start."""
    train = tuple({"globalSteps": steps, "wallSeconds": i, "meanReturn": 1.0} for i, steps in enumerate((5, 9, 0, 12)))
    assert list(series.build_curve(read.LearnerRecords(rank=1, train=train), "globalSteps", "meanReturn").x) == [
        5,
        9,
        12,
    ]


def test_single_points_of_several_learners_are_merged() -> None:
    once = [read.LearnerRecords(rank=0, train=({"globalSteps": x, "y": y},)) for x, y in ((2027, 20), (2028, 30))]
    mean, low, high = series.build_spread(once, "globalSteps", "y")
    assert (list(mean.y), list(low), list(high)) == ([25], [20], [30])


def test_the_band_keeps_a_spike_between_the_points_of_the_mean(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    trains = [[{"globalSteps": i + 1, "entropy": 7.0 * (i == spike)} for i in range(5000)] for spike in (2501, -1)]
    learners = tuple(read.LearnerRecords(rank=rank, train=tuple(train)) for rank, train in enumerate(trains))
    run = read.Run(directory=tmp_path, name="a", document={}, plan={}, state={}, card={}, learners=learners)
    assert series.build_spread(learners, "globalSteps", "entropy")[2].max() == 0
    monkeypatch.setattr(Canvas, "to_plot", lambda figure, *_: figure.panels[0].collections[0].get_paths()[0].vertices)
    assert plots.plot_learners(run, "", [plots.ENTROPY], "globalSteps", "")[:, 1].max() == 7


def test_a_sum_leaves_out_a_central_rank(tmp_path: Path) -> None:
    made = SyntheticRun(tmp_path, learners=3, seconds=50)
    made.write("galarun.yaml", yaml.safe_dump({"spec": {**made.spec, "algorithm": "IMPALA"}}))
    curves = plots.build_curves(read.read_run(made.directory), plots.THROUGHPUT, "wallSeconds")
    assert list(map(bool, curves)) == [False, True, True]


def test_events_and_edges_are_listed(pong: tuple[SyntheticRun, Page]) -> None:
    _, page = pong
    assert "peer-gone 3" in page.text
    assert "resumed 2" in page.text
    assert "checkpoint 0" not in page.text  # too frequent for a list
    assert "Edges (4)" in page.text
    assert "3 → 0 done" in page.text  # the run has finished


@pytest.mark.slow
def test_more_runs_than_colours_get_distinct_styles(tmp_path: Path) -> None:
    labels = [f"run-{i}" for i in range(2 * len(SERIES) + 1)]
    runs = [clock.load_run(SyntheticRun(tmp_path, name, learners=1, seconds=60).directory) for name in labels]
    with use_report_style():
        plot = compare.plot_quantity(runs, labels, "Throughput", plots.THROUGHPUT, "wallSeconds", "")
    assert plot is not None
    assert len({swatch for swatch, _ in plot.legend}) == len(runs)
    assert len(set(re.findall(r'style="fill: none; ([^"]*stroke: var\(--series-0\)[^"]*)"', plot.svg))) == 3
    table = tables.render_comparison(runs, [read_snapshot(run) for run in runs], labels)
    assert len(set(re.findall(r'<i class="swatch ([^"]*)">', table))) == len(runs)


@pytest.mark.slow
def test_several_runs_are_compared_and_shown_each(tmp_path: Path) -> None:
    runs = [
        SyntheticRun(tmp_path, "first", learners=2, seconds=100),
        SyntheticRun(tmp_path, "other-seed", learners=2, seconds=100, seed=2),
        SyntheticRun(tmp_path, "third-seed", learners=2, seconds=100, seed=3, finished=False),
        SyntheticRun(tmp_path, "alone", learners=1, seconds=100),
    ]
    page = write(tmp_path, *runs)
    assert page.headings()[:2] == ["4 runs side by side", "Over seeds"]
    assert "Evaluation, greedy" in page.headings()
    assert "first, other-seed greedy 2" in page.text
    assert page.headings().count("Return against steps") == 5  # once together and once for each run
    assert re.search(r"third-seed Interrupted \S+ ± \S+\* .* 2 3 120 k 100 s 1.2 k", page.text)
    assert "cannot be compared" not in page.text
    assert_self_contained(page)


@pytest.mark.slow
def test_compared_runs_use_the_same_number_of_episodes_for_any_number_of_learners(tmp_path: Path) -> None:
    """A learner's last 100 episodes reach further back, the more learners a run has."""
    few, many = (SyntheticRun(tmp_path, f"of-{learners}", learners=learners, seconds=50) for learners in (1, 4))
    train = {"kind": "train", "globalSteps": 10**6, "wallSeconds": 51, "meanReturn": 1.0, "recentReturn": 7e9}
    many.append(0, json.dumps(train) + "\n")
    assert " 1.5 G " in write(tmp_path, few, many).text  # at the y axis, as one of four learners


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_equal_run_names_are_disambiguated_and_mixed_environments_are_flagged(tmp_path: Path) -> None:
    here = SyntheticRun(tmp_path / "a", "pong", learners=1, seconds=50)
    there = SyntheticRun(tmp_path / "b", "pong", learners=1, seconds=50, environment="CartPole-v1")
    page = write(tmp_path, here, there)
    assert f"pong ({here.directory})" in page.text
    assert f"pong ({there.directory})" in page.text
    assert "cannot be compared" in page.text


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_frames_are_mentioned_only_for_atari(tmp_path: Path) -> None:
    page = write(tmp_path, SyntheticRun(tmp_path, learners=1, seconds=50, environment="CartPole-v1"))
    assert "4 frames" not in page.text.split("Reading this page")[0]


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_custom_trainer_runs_mention_no_actions_frames_or_score_deviation(
    tmp_path: Path,
) -> None:
    runs = [SyntheticRun(tmp_path, name, learners=1, seconds=50) for name in ("first", "second")]
    score = {"episodes": 1, "meanReturn": 99.5, "stdReturn": 0.0, "returns": [99.5], "meanEpisodeSteps": None}
    for run in runs:
        spec = run.spec | {"algorithm": "GALA", "trainer": {"id": "mine:Own"}}
        run.write("galarun.yaml", yaml.safe_dump({"metadata": {"name": run.directory.name}, "spec": spec}))
        run.write("final/card.json", json.dumps({"globalSteps": 30_000, "evaluation": {"greedy": score}}))
        lines = (run.directory / "learner-0" / "metrics.jsonl").read_text().splitlines(keepends=True)
        run.write("learner-0/metrics.jsonl", "".join(line for line in lines if '"sampled"' not in line))
    page = write(tmp_path, *runs)
    text = page.text.split("Reading this page")[0]
    assert page.headings().count("Evaluation") == 3  # once together and once for each run
    assert "trainer's evaluate()" in text
    assert "99.5 ±" not in text
    assert not re.search("most likely action|4 frames|paper preset", text)


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_bypass_edges_and_lost_edges_have_distinct_styles(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, seconds=50, finished=False)
    edges = [
        {"peer": 1, "direction": "out", "state": "connecting", "messages": 5, "bytes": 10},
        {"peer": 2, "direction": "out", "state": "open", "messages": 7, "bytes": 14},
        {"peer": 3, "direction": "in", "state": "gone", "messages": 3, "bytes": 6},
    ]
    run.append(
        0, json.dumps({"kind": "train", "wallSeconds": 51, "globalSteps": 10**6, "gossip": {"edges": edges}}) + "\n"
    )
    page = write(tmp_path, run)
    looks = [
        attributes["class"]
        for tag, attributes in page.tags
        if tag == "path" and "edge" in (attributes.get("class") or "")
    ]
    assert looks == ["edge live", "edge healed", "edge live", "edge live", "edge gone"]
    assert "0 → 2 live, not in the plan" in page.text
    assert "0 → 2: healed, 7 messages sent" in page.text


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_an_edge_to_a_finished_neighbour_is_done(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=2, seconds=50)
    edges = [{"peer": 1, "direction": "in", "state": "gone", "messages": 3, "bytes": 6}]
    run.append(0, json.dumps({"kind": "train", "wallSeconds": 51, "gossip": {"edges": edges}}) + "\n")
    page = write(tmp_path, run)
    assert "1 → 0: done" in page.text


@pytest.mark.slow
def test_the_same_run_gives_the_same_page(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=2, seconds=50)
    assert write(tmp_path, run).source == write(tmp_path, run).source


@pytest.mark.usefixtures("no_figures")
def test_evaluations_of_work_that_was_lost_with_a_crash_do_not_count(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=1, seconds=50, finished=False)
    for steps, mean in ((10**8, 1.0), (2 * 10**8, 2.0), (10**8 + 7, 3.0)):
        run.append(
            0, json.dumps({"kind": "evaluation", "mode": "greedy", "globalSteps": steps, "meanReturn": mean}) + "\n"
        )
    found = facts.evaluation_records(clock.load_run(run.directory))["greedy"]
    assert [record["meanReturn"] for record in found[-2:]] == [1.0, 3.0]


def test_processes_separated_by_a_stop_do_not_overlap_in_the_timeline() -> None:
    incarnations = [(5, 1), (10, 1), (10.5, 2), (15.5, 2), (30, 3)]
    train = [{"wallSeconds": wall, "incarnation": incarnation} for wall, incarnation in incarnations]
    assert timeline.find_running_intervals(train) == [(0, 10), (10, 15.5), (25, 30)]


@pytest.mark.parametrize(("reason", "is_missed"), [("silent", True), ("finished", False), ("cancelled", False)])
def test_the_timeline_marks_a_timeout_as_a_loss(tmp_path: Path, reason: str, is_missed: bool) -> None:
    run = SyntheticRun(tmp_path, learners=2, seconds=50)
    gone = {"kind": "event", "event": "peer-gone", "peer": 1, "reason": reason, "time": 1_750_000_050}
    run.append(0, json.dumps(gone) + "\n")
    drawn = timeline.plot_timeline(read.read_run(run.directory))
    assert drawn is not None
    assert ("mark-lost" in dict(drawn.legend)) == is_missed


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_edges_of_an_earlier_plan_are_omitted(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, seconds=50, finished=False)
    plan = json.loads((run.directory / "plan.json").read_text())
    plan["learners"] = [{"rank": 0, "outPeers": [1]}, {"rank": 1, "outPeers": [0]}]
    run.write("plan.json", json.dumps(plan))
    for rank in (2, 3):
        run.append(rank, json.dumps({"kind": "event", "event": "stopped", "wallSeconds": 51}) + "\n")
    found = read.read_run(run.directory)
    assert [(edge.source, edge.target) for edge in ring.collect_edges(found)] == [(0, 1), (1, 0)]
    assert "2 of 2" in write(tmp_path, run).text


@pytest.mark.slow
def test_the_unit_is_the_step_and_captions_are_short(pong: tuple[SyntheticRun, Page], tmp_path: Path) -> None:
    run, page = pong
    comparison = write(tmp_path, run, SyntheticRun(tmp_path, "other", learners=2, seconds=50))
    for each in (page, comparison):
        assert "decision" not in each.source.lower()
        assert [text for tag, text in each.texts if tag == "figcaption" and len(text) > 260] == []
