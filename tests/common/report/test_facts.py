"""The summary numbers in a report's header and tables."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import yaml

from gala.report.clock import load_run
from gala.report.facts import compute_rate, count_restarts, get_latest_scores
from gala.report.run_figures import tables
from gala.run_folder.snapshot import read_snapshot
from synthetic_run import STARTED, SyntheticRun


def test_only_a_process_after_an_unclean_exit_counts_as_a_restart(tmp_path: Path) -> None:
    made = SyntheticRun(tmp_path, learners=2, finished=False, crash=(1, 100.0, 150.0))
    resumed = {"kind": "event", "event": "resumed", "time": STARTED + 700, "rank": 0, "incarnation": 9}
    made.append(0, json.dumps({**resumed, "event": "stopped", "incarnation": 1}) + "\n" + json.dumps(resumed) + "\n")
    run = load_run(made.directory)
    assert [count_restarts(run, learner) for learner in run.learners] == [0, 1]


def test_a_learners_throughput_is_its_steps_over_its_running_time(tmp_path: Path) -> None:
    made = SyntheticRun(tmp_path, learners=1, seconds=100, speed=600)
    records = [json.loads(line) for line in (made.directory / "learner-0/metrics.jsonl").read_text().splitlines()]
    for record in records:
        record["stepsPerSecond"] = 0.0  # smoothed and sampled, so it must not be used
    made.write("learner-0/metrics.jsonl", "".join(json.dumps(record) + "\n" for record in records))
    (learner,) = load_run(made.directory).learners
    assert compute_rate(learner, "steps") == pytest.approx(600, rel=0.01)


def test_the_mixing_share_is_of_the_updates_after_which_a_learner_could_mix(tmp_path: Path) -> None:
    made = SyntheticRun(tmp_path, learners=2, seconds=50)
    last = {"kind": "train", "time": STARTED + 60, "wallSeconds": 60, "gossip": {"mixes": 30, "skips": 10}}
    made.append(0, json.dumps(last) + "\n")
    run = load_run(made.directory)
    assert "<td>75\u202f%</td>" in tables.render_learners(run, read_snapshot(run))


def test_scores_over_seeds_come_with_their_mean_and_standard_deviation(tmp_path: Path) -> None:
    runs = []
    for seed, score in ((1, 10.0), (2, 13.0), (3, 19.0)):
        made = SyntheticRun(tmp_path, f"seed-{seed}", learners=1, seconds=50, seed=seed)
        card = {"globalSteps": made.spec["totalSteps"], "evaluation": {"greedy": {"meanReturn": score}}}
        made.write("final/card.json", json.dumps(card))
        runs.append(load_run(made.directory))
    assert re.search(r"\b3\b\D+14\.0\D+4\.58\b", tables.render_seed_summary(runs))


def test_the_score_of_an_extended_run_is_not_final(tmp_path: Path) -> None:
    made = SyntheticRun(tmp_path, learners=1)
    assert all(score.get("final") for score in get_latest_scores(load_run(made.directory)).values())
    made.spec["totalSteps"] *= 2
    document = yaml.safe_load((made.directory / "galarun.yaml").read_text())
    made.write("galarun.yaml", yaml.safe_dump({**document, "spec": made.spec}))
    assert not any(score.get("final") for score in get_latest_scores(load_run(made.directory)).values())
