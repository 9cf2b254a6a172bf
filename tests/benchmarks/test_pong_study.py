"""The statistics, the rules and the order of the study on Pong, and one of its runs at toy size."""

import importlib
import math
import operator
import random
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from gala.experiment import definition, matrix

PAPER = Path(__file__).parents[2] / "benchmarks" / "paper"


@pytest.fixture
def study(monkeypatch):
    monkeypatch.syspath_prepend(PAPER)
    return importlib.import_module("pong_study")


@pytest.fixture
def verdicts(study):
    return importlib.import_module("pong_verdicts")


def expand(study, scale):
    return matrix.expand(definition.parse(yaml.safe_load(study.EXPERIMENT.read_text())), scale).runs


def make_row(study, **fields):
    defaults = {"rate": "low", "has_reached": True, "steps": 100, "cpu_seconds": 1, "last_return": 15}
    return study.Row(**defaults | fields, spent_seconds=1)


@pytest.mark.parametrize(("sizes", "critical"), [((3, 3), None), ((4, 4), 0), ((6, 6), 5), ((6, 8), 8), ((8, 8), 13)])
def test_the_critical_values_are_those_of_the_mann_whitney_table(verdicts, sizes, critical):
    assert verdicts.count_trimmed_pairs(*sizes) == critical


def test_the_interval_of_a_ratio_covers_the_truth_also_when_runs_are_cut_off(verdicts):
    generator = random.Random(0)

    def sample(scale):
        values = (scale * generator.lognormvariate(0, 0.5) for _ in range(6))
        return [verdicts.Measurement(min(value, 2), value if value < 2 else math.inf) for value in values]

    estimates = [verdicts.compare(sample(0.5), sample(1.5), operator.truediv) for _ in range(300)]
    assert sum(each.low <= 1 / 3 <= each.high for each in estimates) >= 0.95 * 300
    assert sum(each.high < 1 for each in estimates) >= 0.8 * 300


def test_the_interval_of_two_shares_is_that_of_newcombes_example(study, verdicts):
    def make_rows(reached, runs):
        return [make_row(study, contender="", simulators=0, seed=1, has_reached=i < reached) for i in range(runs)]

    assert verdicts.compare_shares(make_rows(9, 10), make_rows(3, 10)) == pytest.approx((0.6, 0.1705, 0.8090), abs=1e-4)


@pytest.mark.parametrize(
    ("ours", "theirs", "last_seed", "word"),
    [
        ({"steps": 50}, {}, 6, "reproduced"),
        ({"steps": 50}, {}, 5, "undecided"),
        ({"steps": 200}, {}, 6, "contradicted"),
        ({}, {}, 6, "undecided"),
        ({"steps": 50}, {"has_reached": False}, 6, "reproduced"),
        ({"steps": 50, "has_reached": False}, {}, 6, "undecided"),
    ],
)
def test_a_verdict_needs_six_seeds_beside_the_search_and_an_interval_on_one_side(
    study, verdicts, ours, theirs, last_seed, word
):
    rows = [
        make_row(study, contender=contender, simulators=128, seed=seed, **fields)
        for contender, fields in (("paper", ours), ("a3c", theirs))
        for seed in range(last_seed + 1)
    ]
    found = {(each.claim, each.ring): each.word for each in verdicts.judge_runs(rows)}
    assert found.pop(("Needs fewer steps than A3C, with 128 simulators", "paper")) == word
    assert set(found.values()) == {"undecided"}


@pytest.mark.parametrize(("processor", "is_compared"), [("slow", True), ("fast", False)])
def test_cpu_times_are_compared_only_on_one_processor(study, verdicts, processor, is_compared):
    rows = [
        make_row(study, contender=contender, simulators=16, seed=seed, processor=name)
        for contender, name in (("paper", processor), ("a2c", "slow"))
        for seed in range(1, 7)
    ]
    claims = {each.claim for each in verdicts.judge_runs(rows) if each.ring == "paper"}
    assert "Needs fewer steps than A2C, with 16 simulators" in claims
    assert ("Needs less CPU time than A2C, with 16 simulators" in claims) == is_compared
    assert ("another processor" not in importlib.import_module("pong_tables").format_points(rows)) == is_compared


def test_the_pages_have_the_tables_of_the_committed_rows(study):
    for page, table in importlib.import_module("pong_tables").build_tables().items():
        assert f"\n\n{table}\n\n" in page.read_text(), f"{page}: run benchmarks/paper/pong_tables.py --write"


@pytest.mark.slow
def test_the_search_comes_first_and_each_seed_then_runs_every_point_with_the_better_rate(study):
    runs, rows = expand(study, "small"), []
    while planned := next(study.select_due(runs, rows), None):
        row = make_row(study, **study.identify(planned))
        steps = {(16, "high"): 50, (128, "low"): 80}.get((row.simulators, row.rate), 100)
        rows.append(replace(row, steps=steps))
    assert [row.seed for row in rows] == [0] * 16 + [1] * 8
    assert {(row.contender, row.simulators) for row in rows[16:20]} == study.FIRST_POINTS
    rates = {(row.contender, row.simulators): row.rate for row in rows[16:]}
    assert {point for point, rate in rates.items() if rate == "low"} == {
        (contender, 128) for contender in ("a2c", "defaults", "a3c", "impala")
    }


@pytest.mark.slow
def test_two_copies_take_different_runs_and_the_search_ends_a_rate_that_has_lost(study, tmp_path):
    runs, rows = expand(study, "small"), tmp_path / "rows"
    copies = [study.lock_due_runs(lambda: study.select_due(runs, study.read_rows(rows)), tmp_path) for _ in range(2)]
    low, high = map(next, copies)
    assert study.identify(low) | {"rate": "high"} == study.identify(high)
    assert not study.has_lost(high, 101, [])
    study.append_row(rows, make_row(study, **study.identify(low)))
    assert [study.has_lost(high, steps, study.read_rows(rows)) for steps in (100, 101)] == [False, True]
    assert next(copies[0]) not in (low, high)


@pytest.mark.processes
def test_a_run_gives_a_row_with_its_costs_and_diagnostics(study, tmp_path):
    name = {"contender": "paper", "simulators": 128, "rate": "low", "seed": 1}
    (planned,) = [each for each in expand(study, "toy") if study.identify(each) == name]
    study.append_row(tmp_path / "rows", study.measure(planned, 5, tmp_path / "rows", tmp_path))
    (row,) = study.read_rows(tmp_path / "rows")
    assert (row.has_reached, row.failure) == (True, "")
    assert 0 < row.cpu_seconds <= row.spent_seconds
    assert 0 < row.radius_over_bound <= 1
    assert -1 < row.cosine < 1
