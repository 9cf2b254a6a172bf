"""The curves of one run and of several, which are the report's."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from matplotlib.figure import Figure

from gala.dashboard import history
from gala.dashboard.folders import FolderSource
from gala.dashboard.model import RunHistory
from gala.report import facts
from gala.report.clock import load_run
from gala.report.metrics import RETURN, SECONDS, STEPS
from gala.report.read import read_latest
from gala.report.run_figures import compare, plots, tables
from gala.report.series import build_mean_return
from metric_records import event, train, write_learners
from synthetic_run import SyntheticRun


def build(folder: Path, *learners: list[dict[str, Any]], metric: str = RETURN, x: str = SECONDS) -> RunHistory:
    return history.build_history(load_run(write_learners(folder, *learners)), [], metric, x)


def test_the_curve_is_the_learners_mean_and_a_lost_one_drops_out_in_every_view(tmp_path: Path) -> None:
    survivor, lost = ([train(second, value) for second in range(0, end, 5)] for value, end in ((10, 100), (20, 40)))
    curve = build(tmp_path, survivor, lost, [train(0, None)], x=STEPS).curve
    assert (curve[1], curve[-1]) == ((50, 15, 10, 20), (950, 10, 10, 10))
    assert build_mean_return(load_run(tmp_path).learners, STEPS).y.tolist() == [point.mean for point in curve]
    assert facts.get_training_return(read_latest(tmp_path)) == 10


@pytest.mark.parametrize("times", [(20, 40, 60, 80), (20,), (5, 10, 15, 20, 25, 200)], ids=str)
def test_slow_simulators_do_not_make_the_curve_one_learners(tmp_path: Path, times: tuple[int, ...]) -> None:
    learners = [[event(0, "started"), *(train(at * (1 + rank / 3), 100 * rank) for at in times)] for rank in range(3)]
    curve = build(tmp_path, *learners).curve
    assert {point.mean for point in curve if point.x >= learners[2][1]["time"] - 1000} == {100}


def test_the_order_of_the_first_records_does_not_show_but_a_late_learner_hides_nothing(tmp_path: Path) -> None:
    starts = {60.0: 9, 60.1: 0, 60.2: 0, 200.0: 3}
    learners = [[event(0, "started"), *(train(at + 60 * k, value) for k in range(5))] for at, value in starts.items()]
    curve = build(tmp_path, *learners).curve
    assert (curve[0].x, {point.mean for point in curve[:8]}) == (pytest.approx(60.2), {3})


def test_a_long_curve_is_thinned_and_keeps_its_end(tmp_path: Path) -> None:
    curve = build(tmp_path, [train(second, second) for second in range(0, 10_000, 5)]).curve
    assert (len(curve) <= history.MAX_POINTS, curve[-1].mean) == (True, 9995)


def test_any_recorded_metric_has_a_curve(tmp_path: Path) -> None:
    records = [train(0, None, entropy=0.7, measures={"a.b": 3, "text": "x"}, info={"gap": 1}), {"kind": "train"}]
    found = build(tmp_path, records, metric="measures.a.b")
    assert (list(found.metrics), found.curve) == ([RETURN, "entropy", "measures.a.b", "info.gap"], [(0, 3, 3, 3)])


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2])
def test_the_report_draws_the_dashboards_return_also_across_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    figures: list[Figure] = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, file, **_: (figures.append(figure), file.write("<svg>")))
    steady = [train(at, 7, meanReturn=6, latestReturn=100) for at in range(5, 100, 5)]
    restarted = [train(at, 2, meanReturn=2, incarnation=1 + (at > 50)) for at in range(5, 100, 5)]
    restarted[10] |= {"meanReturn": None, "recentReturn": None}
    curve = build(tmp_path, *[steady, restarted][:count], x=STEPS).curve
    assert {point.mean for point in curve} == {100 if count == 1 else 51}
    plots.plot_learners(load_run(tmp_path), "", [plots.RETURN], STEPS, "")
    compare.plot_quantity([load_run(tmp_path)], ["run"], "", plots.RETURN, STEPS, "")
    assert [it.axes[0].lines[-1].get_xydata().tolist() for it in figures] == [[[*it[:2]] for it in curve]] * 2


@pytest.mark.parametrize(
    ("runs", "expected"),
    [
        ([(1, ""), (1, "")], ["0", "1"]),
        ([(1, "a"), (1, "a"), (2, "a")], ["0", "1", "2"]),
        ([(1, "a"), (2, "b")], ["0", "1"]),
        ([(1, "a"), (2, "a"), (1, "b"), (2, "b")], ["01", "23"]),
        ([(1, "a"), (2, "a"), (3, "ab")], ["01", "2"]),
    ],
    ids=["one seed", "repeated", "edited", "two seeds of each", "edited before a resume"],
)
def test_only_other_seeds_of_the_same_code_are_averaged(
    tmp_path: Path, runs: list[tuple[int, str]], expected: list[str]
) -> None:
    for index, (seed, hashes) in enumerate(runs):
        run = SyntheticRun(tmp_path, str(index), learners=1, seconds=10, seed=seed)
        run.append(0, "".join(json.dumps(event(0, "code", code=each)) + "\n" for each in hashes))
    source = FolderSource([tmp_path])
    compared = [history.Compared(source.read_run(row.id), source.read_records(row.id)) for row in source.list_runs()]
    settings = history.build_comparison(compared, RETURN, STEPS).settings
    assert ["".join(run.name for run in each.runs) for each in settings] == expected
    assert len({each.label for each in settings}) == len(expected)
    in_report = tables.render_seed_summary([each.records for each in compared])
    assert in_report.count(">greedy<") == sum(len(each) > 1 for each in expected)


def test_seeds_are_averaged_as_far_as_all_have_come(tmp_path: Path) -> None:
    for name, seed, rate, end in (("a1", 1, 0.1, 30), ("a2", 2, 0.1, 20), ("b1", 1, 0.2, 20)):
        run = SyntheticRun(tmp_path, name, learners=0, seed=seed, finished=False)
        run.write("galarun.yaml", f"spec: {{seed: {seed}, hyperparameters: {{learningRate: {rate}, discount: 0.9}}}}")
        write_learners(run.directory, [train(second, 10 * seed) for second in range(10, end + 1, 10)])
    source = FolderSource([tmp_path])
    runs = [history.Compared(source.read_run(row.id), source.read_records(row.id)) for row in source.list_runs()]
    first, second = history.build_comparison(runs, RETURN, STEPS).settings
    assert (first.fields, second.label) == ({"hyperparameters.learningRate": "0.1"}, "learningRate 0.2")
    assert first.curve == [(100, 15, 10, 20), (200, 15, 10, 20)]
