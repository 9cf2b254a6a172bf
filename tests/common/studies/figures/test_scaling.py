"""The figure of steps per learner to a threshold."""

import json

import pytest

from synthetic_experiment import STARTED, SyntheticExperiment, captions, summary, write

pytestmark = pytest.mark.usefixtures("no_figures")

EPISODE_STEPS = 200
THRESHOLD = 475.0


def record_linear_progress(made, run, needs):
    """Write the metrics of a run whose policy reaches the threshold after `needs` steps per learner."""
    n = run["learners"]
    returns = [THRESHOLD * (episode + 0.5) * EPISODE_STEPS / needs for episode in range(1000)]
    window = round(100 / n)
    records = [
        {
            "kind": "train", "time": STARTED + episodes, "wallSeconds": episodes, "incarnation": 1,
            "globalSteps": n * episodes * EPISODE_STEPS, "episodes": episodes,
            "recentReturn": sum(returns[:episodes][-window:]) / min(window, episodes),
        }
        for episodes in range(30, 1000, 70)
    ]  # fmt: skip
    for rank in range(n):
        made.write(f"{run['name']}/learner-{rank}/metrics.jsonl", "".join(json.dumps(one) + "\n" for one in records))


def draw(made):
    write(made)
    (line,) = summary(made)["scaling-cartpole-v1"]["lines"]
    return {point["learners"]: point for point in line["points"]}


def make_experiment(folder, learners, seeds):
    return SyntheticExperiment(folder, algorithms=("GALA-A2C",), learners=learners, figures=("scaling",), seeds=seeds)


@pytest.mark.parametrize("needs", [{1: 80_000, 2: 40_000, 8: 10_000}, {1: 50_000, 2: 50_000, 8: 50_000}])
def test_neither_sparse_records_nor_the_lag_of_the_mean_shift_the_result(tmp_path, needs):
    made = make_experiment(tmp_path, tuple(needs), seeds=1)
    for run in made.index["runs"]:
        record_linear_progress(made, run, needs[run["learners"]])
    assert {learners: point["median"] for learners, point in draw(made).items()} == pytest.approx(needs)


def test_a_run_that_never_reaches_the_threshold_counts_as_the_slowest(tmp_path):
    made = make_experiment(tmp_path, (2, 4), seeds=3)
    for run, needs in zip(made.index["runs"], (30_000, 60_000, 1e9, 20_000, 1e9, 1e9), strict=True):
        record_linear_progress(made, run, needs)
    points = draw(made)
    assert points[2]["stepsPerLearner"] == [pytest.approx(30_000), pytest.approx(60_000), None]
    assert (points[2]["median"], points[4]["median"]) == (pytest.approx(60_000), None)
    assert "3 runs ended below the threshold" in captions(made)["scaling-cartpole-v1"]
    assert "(2 of 3 reached it)" in (made.directory / "figures/tables.md").read_text()


def test_a_run_in_progress_is_left_out(tmp_path):
    made = make_experiment(tmp_path, (2, 4), seeds=1)
    made.set_state(made.index["runs"][1], "running")
    made.save()
    assert list(draw(made)) == [2]
    assert "Without 1 of 2 runs" in captions(made)["scaling-cartpole-v1"]
