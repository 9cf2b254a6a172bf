"""The rules, the order and the results of the two studies of the paper's own setting, and one run at toy size."""

import importlib
import math
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

import gala
from gala import spec
from gala.report.read import LearnerRecords, read_run
from gala_worker.model.networks.network import Nature32

ROOT = Path(__file__).parents[2]


@pytest.fixture
def runs(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks/paper")
    return importlib.import_module("paper_runs")


@pytest.fixture
def pong(runs):
    return importlib.import_module("paper_pong")


@pytest.fixture
def minatar(runs):
    return importlib.import_module("paper_minatar")


@pytest.fixture
def tables(runs):
    return importlib.import_module("paper_tables")


def make_row(runs, job, **fields):
    name = {key: getattr(job, key) for key in ("game", "contender", "simulators", "seed", "threshold")}
    return runs.Row(**name | {"steps": job.total_steps, "cpu_seconds": 100, "spent_seconds": 100} | fields)


def play(runs, study, outcome):
    """Return the rows of a whole study in which each job ends with the fields `outcome(job)`."""
    rows = []
    while due := study.list_due(rows):
        rows.append(make_row(runs, due[0], **outcome(due[0])))
    return rows


def end_pong(job):
    if not job.is_counted:
        return {"steps": 4_560_000, "cpu_seconds": 5400, "curve": [(2_900_000, 7.8), (3e6, 6), (3_050_000, 12)]}
    steps = {"paper": 3_000_000, "a2c": 2_000_000}[job.contender] + job.seed
    return {"steps": steps, "has_reached": True, "curve": [(0, -21), (steps, 7)]}


def end_minatar(job):
    """In Breakout, one run of A2C fails with 64 simulators, and all with more. In Space Invaders none does."""
    fails = job.contender == "a2c" and (job.simulators > 64 or (job.simulators, job.seed) == (64, 101))
    return {"score": 4.9 if fails and job.game == "breakout" else 10}


def parse(runs, job):
    document = yaml.safe_load((ROOT / "examples/paper.yaml").read_text())
    return spec.parse(document | {"metadata": {"name": job.name}, "spec": runs.build_spec(job)}).spec


def test_both_examples_have_the_constants_of_the_published_command():
    local, cluster = (spec.load(ROOT / folder / "paper.yaml").spec for folder in ("examples", "examples/cluster"))
    assert cluster.model_copy(update={"worker": local.worker, "checkpoint": local.checkpoint}) == local
    assert (cluster.worker.gpus, cluster.worker.learners_per_pod or 1) == (1, 1)
    assert (local.learners, local.environment.simulators, local.gossip.mixing) == (4, 16, "plain-average")
    published = {
        "learning_rate": 1.4e-3,
        "rollout_length": 5,
        "discount": 0.99,
        "gae_lambda": None,
        "entropy_coefficient": 0.01,
        "value_coefficient": 0.5,
        "loss_reduction": "mean",
        "max_gradient_norm": 0.5,
        "rms_prop_decay": 0.99,
        "rms_prop_epsilon": 1e-5,
    }
    assert {name: getattr(local.hyperparameters, name) for name in published} == published


def test_the_runs_on_pong_have_the_examples_settings(runs, pong):
    example = spec.load(ROOT / "examples/paper.yaml").spec
    ring, a2c = (parse(runs, replace(pong.PILOT, contender=each)) for each in pong.CONTENDERS)
    assert ring.hyperparameters == a2c.hyperparameters == example.hyperparameters
    assert (ring.environment, ring.learners, ring.gossip.mixing) == (example.environment, 4, "plain-average")
    assert (a2c.algorithm, a2c.learners, a2c.environment.simulators) == ("A2C", 1, 64)


def test_the_contenders_on_minatar_share_the_simulators_and_the_scaled_rate(runs, minatar):
    specs = [parse(runs, minatar.make_job("space_invaders", each, 256, 1)) for each in minatar.CONTENDERS]
    assert {(each.learners * each.environment.simulators, each.hyperparameters.learning_rate) for each in specs} == {
        (256, 2.8e-3)
    }
    assert [each.gossip.mixing for each in specs[1:]] == ["plain-average", "average"]
    assert specs[0].environment.kwargs == {"game": "space_invaders"}
    assert [each.policy.normalize_observations for each in specs] == [False] * 3


def test_the_pilot_fixes_the_threshold_of_twelve_runs_which_decide_the_claim(runs, pong, tables):
    rows = play(runs, pong, end_pong)
    assert pong.fix_design(rows) == (4_500_000, 7)
    assert [(row.seed, row.threshold) for row in rows[1:]] == [(seed, 7) for seed in range(1, 7) for _ in range(2)]
    steps, _ = tables.judge_pong(rows)
    assert (steps.word, steps.estimate.value) == ("contradicted", pytest.approx(1.5))
    assert next(tables.judge_pong(rows[:-1])).word == "undecided"


def test_runs_that_were_stopped_early_do_not_count_as_cheap(runs, pong, tables):
    def make_rows(contender, steps, has_reached):
        jobs = (replace(pong.PILOT, contender=contender, seed=seed) for seed in pong.SEEDS)
        return [make_row(runs, job, steps=steps, has_reached=has_reached) for job in jobs]

    steps, _ = tables.judge_pong(make_rows("paper", 2_000_000, True) + make_rows("a2c", 400_000, False))
    assert tables.format_estimate(steps) == "undecided: 0.00 to 5.00"
    steps, _ = tables.judge_pong(make_rows("paper", 2_000_000, True) + make_rows("a2c", 2_500_000, False))
    assert tables.format_estimate(steps) == "exploratory: 0.00 to 0.80"


@pytest.mark.parametrize(("best", "threshold"), [(-20.5, -18), (-16.5, -17), (20.5, 18)])
def test_the_threshold_has_bounds_and_the_limit_follows_the_pilots_speed(runs, pong, best, threshold):
    rows = [make_row(runs, pong.PILOT, steps=3_000_000, cpu_seconds=3600, curve=[(1000, best)])]
    assert {(job.total_steps, job.threshold) for job in pong.list_due(rows)} == {(4_500_000, threshold)}


@pytest.mark.parametrize(
    ("shares", "steps"),
    [
        ([1, 0.01, 0, 0.015], 100_000),
        ([1, 1, 0, 0], None),  # not for long enough
        ([0, 0, 0, 0, 0.5], None),
        ([0, 0, 0.5, 0, 0, 0], 300_000),
        ([None] * 4, None),
    ],
)
def test_a_run_is_stopped_once_it_has_stayed_blind(runs, shares, steps):
    train = tuple({"globalSteps": 100_000 * at, "measures": {"seenFrames": share}} for at, share in enumerate(shares))
    run = SimpleNamespace(learners=[LearnerRecords(rank=0, train=train), LearnerRecords(rank=1, train=({},))])
    assert runs.find_blind_steps(run) == steps


@pytest.mark.parametrize(
    ("steps", "share", "is_stopped"), [(2_400_000, 0, False), (2_500_000, 0, True), (2_500_000, 1, False)]
)
def test_a_blind_run_goes_on_to_its_limit(runs, pong, steps, share, is_stopped):
    train = tuple(
        {"globalSteps": at, "cpuSeconds": 1, "measures": {"seenFrames": share}} for at in (steps - 300_000, steps)
    )
    run = SimpleNamespace(global_steps=steps, learners=[LearnerRecords(rank=0, train=train)])
    assert runs.is_decided(replace(pong.PILOT, blind_limit=pong.BLIND_LIMIT), run) == is_stopped


@pytest.mark.slow
def test_a_network_is_blind_if_its_first_layer_responds_only_to_empty_frames(runs):
    blindness = importlib.import_module("pong_blindness")
    network = Nature32((4, 84, 84), scale=1 / 255)
    assert blindness.measure_seen_share(network) == 1
    network.conv1.weight.data.fill_(-1)
    network.conv1.bias.data.fill_(1)
    assert blindness.measure_seen_share(network) < blindness.MAX_BLIND_SHARE


@pytest.mark.slow
def test_the_search_ends_where_two_runs_fail_and_new_seeds_then_decide(runs, minatar, tables):
    rows = play(runs, minatar, end_minatar)
    assert [minatar.fix_large_size(rows, game) for game in minatar.GAMES] == [128, None]
    search, counted = rows[:55], rows[55:]
    assert {row.contender for row in search} == {"a2c"}
    assert not {row.seed for row in search} & {row.seed for row in counted}
    assert [(row.game, row.simulators) for row in counted] == [("breakout", 128)] * 30 + [("breakout", 16)] * 30
    words = [each.word for each in tables.judge_minatar(rows, "breakout", 128)]
    assert words == ["reproduced"] * 3 + ["undecided"] * 4
    assert any("Space Invaders.** At no size" in each for each in tables.describe_minatar(rows))


def test_a_run_without_a_score_has_not_converged(runs, minatar):
    job = minatar.make_job("breakout", "a2c", 16, 1)
    assert minatar.list_outcomes([make_row(runs, job, score=each) for each in (None, 0.0)], 0) == [False, True]


def test_no_run_starts_beyond_the_budget(runs, pong, minatar):
    assert len(play(runs, minatar, lambda job: end_minatar(job) | {"spent_seconds": 3500})) == 8
    assert len(play(runs, pong, lambda job: end_pong(job) | {"spent_seconds": 2 * 3600})) == 1 + 9


def test_a_study_stops_for_the_commit_of_its_threshold_and_then_makes_the_missing_runs(
    runs, pong, monkeypatch, tmp_path
):
    monkeypatch.setattr(runs, "measure", lambda job, _: make_row(runs, job, **end_pong(job)))
    for expected in (1, 13, 13):
        runs.make_missing_runs(pong.list_due, tmp_path / "rows", tmp_path)
        assert len(runs.read_rows(tmp_path / "rows")) == expected


def test_two_copies_take_different_runs_and_none_that_the_search_has_yet_to_decide(runs, minatar, tmp_path):
    copies = [runs.lock_due_runs(lambda: minatar.list_due([]), tmp_path) for _ in range(11)]
    *jobs, spare = (next(copy, None) for copy in copies)
    assert {(job.game, job.simulators, job.seed) for job in jobs} == {
        (game, 16, seed) for game in minatar.GAMES for seed in minatar.SEARCH_SEEDS
    }
    assert spare is None


def test_cpu_time_includes_a_learners_earlier_processes(runs):
    records = [(1, 100, 10), (1, 300, 30), (2, 200, 5), (2, 400, 25)]
    train = tuple(dict(zip(("incarnation", "globalSteps", "cpuSeconds"), each, strict=True)) for each in records)
    run = SimpleNamespace(learners=[LearnerRecords(rank=0, train=train)])
    assert [runs.count_cpu_seconds(run, steps) for steps in (100, 300, math.inf)] == [10, 45, 55]


def test_the_pages_have_the_results_of_the_committed_rows(runs, pong, minatar, tables):
    for page in tables.PAGES:
        text = page.read_text()
        assert tables.fill_page(text, [], []) != text, f"{page} lacks the markers"
        filled = tables.fill_page(text, runs.read_rows(pong.ROWS), runs.read_rows(minatar.ROWS))
        assert filled == text, "run benchmarks/paper/paper_tables.py --write"


@pytest.mark.slow
def test_the_figures_that_the_page_names_are_drawn(runs, pong, minatar, tables, tmp_path):
    rows = play(runs, pong, end_pong), play(runs, minatar, end_minatar)
    tables.write_figures(tmp_path, *rows)
    page = tables.fill_page(tables.PAGES[0].read_text(), *rows)
    for name in ("pong.svg", "minatar.svg"):
        assert f"(paper/{name})" in page
        assert "A2C" in (tmp_path / name).read_text()


@pytest.mark.processes
@pytest.mark.timeout(600)
def test_an_interrupted_run_resumes_and_gives_one_row_with_all_its_costs(runs, pong, monkeypatch, tmp_path):
    class Interruption(Exception):
        pass

    def interrupt(job, run):
        if run.global_steps > 2000:
            raise Interruption

    fields = {"environment": {"id": "CartPole-v1", "kwargs": {}}}
    job = replace(pong.PILOT, threshold=10, fields=fields)
    monkeypatch.setattr(runs, "CHECK_SECONDS", 0)
    monkeypatch.setattr(runs, "LEARNERS", 2)
    with monkeypatch.context() as patch:
        patch.setattr(runs, "find_crossing", interrupt)
        with pytest.raises(Interruption):
            runs.measure(job, tmp_path)
    stopped = read_run(tmp_path / job.name)
    assert gala.TrainingRun(tmp_path / job.name).state == "stopped"

    row = runs.measure(job, tmp_path)
    assert (row.has_reached, row.resumes, row.failure) == (True, 1, "")
    assert 0 < row.cpu_seconds <= runs.count_cpu_seconds(stopped, math.inf) < row.spent_seconds
    assert row.curve[-1][0] >= stopped.global_steps
    assert 0 < row.mixes_per_update <= 1
    assert row.score > 0
    assert replace(runs.measure(job, tmp_path), spent_seconds=row.spent_seconds) == row, "a finished run is only read"
