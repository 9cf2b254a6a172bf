"""Grouping an experiment's runs into the lines of a figure."""

from __future__ import annotations

from pathlib import Path

import pytest

from gala.report import experiment
from gala.studies.figures import lines, throughput
from synthetic_experiment import SyntheticExperiment


def test_factors_split_lines_except_the_seed_and_the_x_axis(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, simulators=(8, 16), seeds=2, figures=("convergence", "curves"))
    found = experiment.read_experiment(made.directory)
    over_simulators = lines.group_lines(found, found.entries, lambda entry: entry.total_simulators)
    assert [line.label for line in over_simulators] == ["GALA-A2C", "A2C"]
    each = lines.group_lines(found, found.entries)
    assert [line.label for line in each] == [
        "GALA-A2C, simulators 8", "GALA-A2C, simulators 16", "A2C, simulators 8", "A2C, simulators 16",
    ]  # fmt: skip
    assert [line.seeds for line in each] == [2, 2, 2, 2]


@pytest.mark.slow
def test_one_of_two_factors_behind_the_x_axis_splits_lines(tmp_path: Path) -> None:
    """On the axis of total simulators, 1 x 8 and 2 x 4 share a position but belong to different lines."""
    made = SyntheticExperiment(tmp_path, algorithms=("A2C",), simulators=(4, 8, 16), learners=(1, 2), seeds=1)
    found = experiment.read_experiment(made.directory)
    drawn = lines.group_lines(found, found.entries, lambda entry: entry.total_simulators)
    assert [(line.label, [entry.total_simulators for entry in line.entries]) for line in drawn] == [
        ("A2C, learners 1", [4, 8, 16]),
        ("A2C, learners 2", [8, 16, 32]),
    ]


def test_a_level_of_the_algorithm_that_also_changes_the_learners_is_still_the_algorithm(tmp_path: Path) -> None:
    """A3C has one more rank, so the algorithm determines the learners. The x axis must not absorb that factor."""
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C", "A3C"), learners=(4,), seeds=2)
    for run in made.index["runs"]:
        run["learners"] += run["algorithm"] == "A3C"
        run["factors"] = {"algorithm": run["algorithm"], "seed": run["seed"]}
    made.save()
    found = experiment.read_experiment(made.directory)
    assert [line.label for line in lines.group_lines(found, found.entries, throughput.count_acting_ranks)] == [
        "GALA-A2C",
        "A3C",
    ]
