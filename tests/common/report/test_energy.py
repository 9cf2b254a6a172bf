"""A run's energy and power, from energy.jsonl."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from gala.report import energy, experiment, hardware
from synthetic_experiment import STARTED, SyntheticExperiment

pytestmark = pytest.mark.usefixtures("no_figures")


def test_energy_is_counted_from_the_first_record_on(tmp_path: Path) -> None:
    """25 W from the launcher's start on, 5 s before the first record: at second s of the report 0.025 s kJ."""
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), learners=(1,), seeds=1)
    entry = energy.add_energy(experiment.read_experiment(made.directory).entries[0])
    assert entry.run is not None
    for record in entry.run.learners[0].train:
        assert record["kilojoules"] == pytest.approx(0.025 * record["wallSeconds"], abs=0.01)
    assert energy.read_energy(entry.run).y[0] == 0.0
    assert hardware.compute_mean_watts(entry.run) == pytest.approx(25.0)


def test_power_is_averaged_over_the_measured_period(tmp_path: Path) -> None:
    """25 W, and a counter that fails in the middle of the run."""
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), learners=(1,), seeds=1)
    file = made.directory / "run-0" / "energy.jsonl"
    lines = file.read_text().splitlines(keepends=True)
    file.write_text("".join(lines[: len(lines) // 2]))
    run = experiment.read_experiment(made.directory).entries[0].run
    assert run is not None
    assert hardware.compute_mean_watts(run) == pytest.approx(25.0)


def test_energy_excludes_stops_of_the_run(tmp_path: Path) -> None:
    """10 W for 100 s, an hour's stop with an evaluation and another start, 20 W for another 100 s."""
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), learners=(1,), seeds=1)
    hour = STARTED + 3600
    samples = [(STARTED - 5, 0.0), (STARTED + 100, 1050.0), (hour, 2050.0), (hour + 100, 4050.0)]
    lines = [{"time": time, "cpuJoules": joules, "gpuJoules": None} for time, joules in samples]
    made.write("run-0/energy.jsonl", "".join(json.dumps(line) + "\n" for line in lines))
    records = [
        {"kind": "train", "incarnation": incarnation, "time": moment, "globalSteps": 1, "wallSeconds": wall}
        for incarnation, moment, wall in (
            (1, STARTED, 0), (1, STARTED + 100, 100), (2, hour, 100), (2, hour + 50, 150), (2, hour + 100, 200)
        )
    ]  # fmt: skip
    made.write("run-0/learner-0/metrics.jsonl", "".join(json.dumps(record) + "\n" for record in records))
    run = energy.add_energy(experiment.read_experiment(made.directory).entries[0]).run
    assert run is not None
    assert [record["kilojoules"] for record in run.learners[0].train] == pytest.approx([0.0, 1.0, 1.0, 2.0, 3.0])


def test_a_gpu_counter_failure_ends_the_energy_curve(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), seeds=1)
    lines = [
        {"time": STARTED, "cpuJoules": 100.0, "gpuJoules": 50.0},
        {"time": STARTED + 10, "cpuJoules": 200.0, "gpuJoules": 150.0},
        {"time": STARTED + 20, "cpuJoules": 300.0, "gpuJoules": None},
    ]
    made.write("run-0/energy.jsonl", "".join(json.dumps(line) + "\n" for line in lines) + "{truncat")
    records = [{"kind": "train", "time": STARTED + seconds, "wallSeconds": seconds} for seconds in (0, 20)]
    made.write("run-0/learner-0/metrics.jsonl", "".join(json.dumps(record) + "\n" for record in records))
    run = experiment.read_experiment(made.directory).entries[0].run
    assert run is not None
    assert energy.read_energy(run).y.tolist() == [0.0, 200.0]
