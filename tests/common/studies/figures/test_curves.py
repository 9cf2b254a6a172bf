"""An experiment's return curves over steps, time and energy."""

from __future__ import annotations

import json
import math
import re
from pathlib import Path

import numpy as np
import pytest

from gala.formats.metric_records import migrate
from gala.report.render.formats import THIN
from gala.report.series import Curve, sample_step_function
from gala.studies.figures import curves
from synthetic_experiment import STARTED, SyntheticExperiment, captions, summary, write

pytestmark = pytest.mark.slow


def test_recent_return_is_preferred_to_the_learners_mean_return() -> None:
    assert migrate({"meanReturn": 1.0, "recentReturn": 2.0})["recentReturn"] == 2.0
    assert migrate({"meanReturn": 1.0})["recentReturn"] == 1.0, "a run of an earlier version"


def test_curves_have_their_three_axes_and_intervals_that_hold_the_line(cartpole: SyntheticExperiment) -> None:
    found = summary(cartpole)
    for name, unit in (("decisions", "decisions"), ("wall-clock", "seconds"), ("energy", "kJ")):
        for line in found[f"curves-cartpole-v1-{name}"]["lines"]:
            assert line["seeds"] == 4
            assert line[unit] == sorted(line[unit])
            known = [row for row in zip(line["low"], line["iqm"], line["high"], strict=True) if None not in row]
            assert len(known) > 50
            # IQM of 4 runs is the mean of two; a resampling can leave it just outside the percentiles.
            assert sum(low <= value <= high for low, value, high in known) > 0.9 * len(known)
    assert found["curves-cartpole-v1-decisions"]["lines"][0]["decisions"][-1] == 400_000


def test_unreadable_energy_gives_a_placeholder_with_the_reason(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, energy=False)
    write(made)
    assert summary(made)["curves-cartpole-v1-energy"] == {"measured": False}
    svg = (made.directory / "figures" / "curves-cartpole-v1-energy.svg").read_text()
    assert "Energy was not measured" in svg
    assert "powercap has no RAPL counter" in captions(made)["curves-cartpole-v1-energy"]
    assert "power in W" in captions(made)["hardware-cartpole-v1"].split("Not measured:")[1]


@pytest.mark.usefixtures("no_figures")
def test_a_return_curve_over_energy_ends_where_the_counter_failed(tmp_path: Path) -> None:
    """Its last return is not held beyond that point, so the line continues with the other run alone."""
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), figures=("curves",), seeds=2)
    write(made)
    assert "end early" not in captions(made)["curves-cartpole-v1-energy"]
    file = made.directory / "run-0" / "energy.jsonl"
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    for line in lines[len(lines) // 4 :]:
        line["cpuJoules"] = None
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    write(made)
    caption = captions(made)["curves-cartpole-v1-energy"]
    assert re.search(r"end early where energy .*: run-0\.", caption)
    (line,) = summary(made)["curves-cartpole-v1-energy"]["lines"]
    assert line["iqm"][-1] is not None
    assert line["low"][-1] is None  # over one run there is no interval


def test_a_step_function_holds_each_value_until_the_next_and_the_last_until_a_limit() -> None:
    one = Curve(np.array([1.0, 2.0, 3.0, 4.0]), np.array([10.0, np.nan, 30.0, 40.0]))
    grid = np.array([0.5, 1.0, 2.5, 3.0, 4.0, 5.0, 7.0])
    assert sample_step_function(one, grid, 6.0).tolist() == pytest.approx(
        [math.nan, 10.0, 10.0, 30.0, 40.0, 40.0, math.nan], nan_ok=True
    )
    assert curves.find_first_crossing(one, 30.0) == 3.0
    assert math.isnan(curves.find_first_crossing(one, 41.0))


@pytest.mark.usefixtures("no_figures")
def test_tables_show_the_median_cost_of_the_threshold_and_the_speed_up(tmp_path: Path) -> None:
    """Three runs reach it after 1,000, 2,000 and 6,000 steps. One learner makes 100 steps a second, two 150."""
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), seeds=3, learners=(1, 2), energy=False)
    for run in made.index["runs"]:
        reached, rate = (1000, 2000, 6000)[run["seed"] - 1], 50 * (1 + run["learners"])
        records = [
            {
                "kind": "train", "incarnation": 1, "time": STARTED + steps / rate, "wallSeconds": steps / rate,
                "globalSteps": steps, "meanReturn": 500.0 if steps >= reached else 0.0,
            }
            for steps in range(0, 12_001, 500)
        ]  # fmt: skip
        for rank in range(run["learners"]):
            text = "".join(json.dumps(record) + "\n" for record in records)
            made.write(f"{run['name']}/learner-{rank}/metrics.jsonl", text)
    write(made)
    tables = (made.directory / "figures" / "tables.md").read_text().replace(THIN, " ")
    assert "| GALA-A2C, learners 1 | 3 | 500.0 | 500.0 to 500.0 | 3 of 3 | 2 k | 20 | – |" in tables
    assert "| GALA-A2C | 1 | 3 | 100 | 1.00 |" in tables
    assert "| GALA-A2C | 2 | 3 | 150 | 1.50 |" in tables


@pytest.mark.usefixtures("no_figures")
def test_time_and_energy_captions_warn_of_a_shared_machine(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, side_by_side=2)
    write(made)
    notes = captions(made)
    for name in ("curves-cartpole-v1-wall-clock", "curves-cartpole-v1-energy", "throughput-cartpole-v1"):
        assert "Up to 2 runs shared the machine" in notes[name]
    assert "shared the machine" not in notes["curves-cartpole-v1-decisions"]


@pytest.mark.usefixtures("no_figures")
def test_curve_captions_count_failed_and_unfinished_runs(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, figures=("curves",), seeds=4)
    for i, state in ((0, "failed"), (1, "interrupted"), (2, "waiting"), (4, "failed")):
        made.set_state(made.index["runs"][i], state)
    made.save()
    write(made)
    expected = (
        "Without 1 of 4 runs of GALA-A2C: 1 has not ended. "
        "Not finished: GALA-A2C (1 failed, 1 has not ended); A2C (1 failed). "
        "A failed run keeps its last return. A run in progress counts up to its last record."
    )
    assert all(expected in captions(made)[f"curves-cartpole-v1-{axis.name}"] for axis in curves.AXES)
    assert expected in (made.directory / "figures" / "tables.md").read_text()


def test_captions_have_no_notes_if_all_runs_finished(cartpole: SyntheticExperiment) -> None:
    assert not any(re.search("Without|Not finished", caption) for caption in captions(cartpole).values())


@pytest.mark.usefixtures("no_figures")
def test_the_stale_directory_of_a_waiting_run_is_ignored(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), figures=("curves",), seeds=3)
    made.index["runs"][0]["state"] = "waiting"
    made.save()
    write(made)
    (line,) = summary(made)["curves-cartpole-v1-decisions"]["lines"]
    assert line["runs"] == 2
