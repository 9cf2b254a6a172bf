"""The throughput and hardware figures of an experiment."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from gala.report import experiment
from gala.studies.figures import throughput
from synthetic_experiment import STARTED, SyntheticExperiment, captions, summary, write

pytestmark = pytest.mark.usefixtures("no_figures")


@pytest.mark.slow
def test_throughput_counts_global_steps_and_learners_with_simulators(tmp_path: Path) -> None:
    made = SyntheticExperiment(
        tmp_path, algorithms=("GALA-A2C", "A3C"), learners=(2, 4), figures=("throughput",), seeds=2
    )
    write(made)
    found = {line["algorithm"]: line["points"] for line in summary(made)["throughput-cartpole-v1"]["lines"]}
    assert [point["learners"] for point in found["GALA-A2C"]] == [2, 4]
    assert [point["learners"] for point in found["A3C"]] == [1, 3]  # one of them is the server
    run = made.index["runs"][0]
    assert found["GALA-A2C"][0]["decisionsPerSecond"][0] == pytest.approx(400_000 / run["wallSeconds"], rel=0.01)
    uses = summary(made)["hardware-cartpole-v1"]["lines"][0]["points"][0]
    assert uses["cores"] == pytest.approx([2.2, 2.2])  # each of two learners keeps 1.1 busy
    assert uses["watts"] == pytest.approx([30.0, 30.0])


def _train(*points: tuple[float, int], incarnation: int = 1) -> str:
    """Return lines of metrics.jsonl for (seconds since the start, steps)."""
    records = [
        {"kind": "train", "time": STARTED + second, "incarnation": incarnation, "globalSteps": steps}
        for second, steps in points
    ]
    return "".join(json.dumps(record) + "\n" for record in records)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (((0.08, 20), (4.50, 30_024)), ((0.33, 148), (4.46, 30_004)), 7_160.0),
        (((0.00, 20), (1.08, 6_024)), ((0.02, 60), (1.08, 6_004)), 5_620.0),
        (((0.0, 0), (60.0, 6_000)), ((30.0, 3_000), (90.0, 6_000)), 100.0),
        (((0.0, 0), (60.0, 40)), ((1.0, 40), (90.0, 40)), math.nan),
        (((0.0, 0),), ((1.0, 1_000),), math.nan),
        (((0.0, 0), (50.0, 5_000), (100.0, 10_000)), ((1.0, 100), (49.0, 4_900), (60.0, 2_000)), 100.0),
    ],
    ids=[
        *("few records", "all but the last in the warm-up", "a late last record", "stuck since the warm-up", "too few"),
        "a learner restarts with a lower count",
    ],
)
def test_throughput_covers_the_time_from_the_warm_up_to_the_last_step(
    tmp_path: Path, first: tuple[tuple[float, int], ...], second: tuple[tuple[float, int], ...], expected: float
) -> None:
    """Short runs have few records: learners log at their first update, every few seconds and at the end."""
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), seeds=1)
    made.write("run-0/learner-0/metrics.jsonl", _train(*first))
    made.write("run-0/learner-1/metrics.jsonl", _train(*second))
    run = experiment.read_experiment(made.directory).entries[0].run
    assert run is not None
    assert throughput.compute_steps_per_second(run) == pytest.approx(expected, rel=0.01, nan_ok=True)


def test_throughput_includes_steps_lost_in_a_crash(tmp_path: Path) -> None:
    """100 steps a second: 6,000 in a minute, then an hour's stop, then a resume from the checkpoint at 2,000."""
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), seeds=1)
    for rank in (0, 1):
        first = _train(*((rank + second, 100 * (rank + second)) for second in range(0, 60, 5)))
        second = _train(*((3600 + rank + second, 2000 + 100 * second) for second in range(0, 60, 5)), incarnation=2)
        made.write(f"run-0/learner-{rank}/metrics.jsonl", first + second)
    run = experiment.read_experiment(made.directory).entries[0].run
    assert run is not None
    assert throughput.compute_steps_per_second(run) == pytest.approx(100.0, rel=0.02)


def test_throughput_and_hardware_captions_count_omitted_runs_by_state(tmp_path: Path) -> None:
    """All A2C runs fail at once. One GALA-A2C run has too few records, and another has no CPU time."""
    made = SyntheticExperiment(tmp_path, figures=("throughput",), energy=False)
    for run in made.index["runs"][3:]:
        made.set_state(run, "failed")
        for rank in (0, 1):
            made.write(f"{run['name']}/learner-{rank}/metrics.jsonl", _train((1.0, 20)))
    made.write("run-0/learner-0/metrics.jsonl", _train((1.0, 20)))
    made.write("run-0/learner-1/metrics.jsonl", _train((1.0, 40)))
    made.write("run-1/learner-0/metrics.jsonl", _train((0.0, 0), (50.0, 5_000), (100.0, 10_000)))
    made.write("run-1/learner-1/metrics.jsonl", "")
    made.save()
    write(made)
    failed = "3 of 3 runs of A2C: 3 failed."
    omitted = f"Without 1 of 3 runs of GALA-A2C: 1 with too few records; {failed}"
    notes = captions(made)
    assert omitted in notes["throughput-cartpole-v1"]
    assert f"Without 2 of 3 runs of GALA-A2C: 2 with too few measurements; {failed}" in notes["hardware-cartpole-v1"]
    assert omitted in (made.directory / "figures" / "tables.md").read_text()
