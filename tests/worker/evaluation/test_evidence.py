"""A verdict's evidence: its number of episodes, the training's disasters, the limits' breaches, and its price."""

import itertools
import time

import pytest

from corrected_run import make_run, record_training
from gala.formats import comparison, limits
from gala.run_folder.summaries import describe_judgement
from gala.spec import RunSpec
from gala_worker import finalize
from gala_worker.environments import Episode
from gala_worker.evaluation.episodes import EvaluationInterrupted
from gala_worker.evaluation.final import budget, verdict
from gala_worker.observability import mishaps


def record(seconds, simulating, episodes):
    return {"wallSeconds": seconds, "timeShares": {"simulators": simulating}, "episodes": episodes}


@pytest.mark.parametrize(
    ("records", "seconds"),
    [
        ([record(100, 0.02, 150)], 30),
        ([record(9000, 0.02, 15_000), record(8000, 0.02, 15_000)], 60),
        ([record(100, 0.9, 100)], 0),  # twenty pairs of episodes would take 36 s
        ([record(100, 0.02, 0)], 0),
        ([record(3, 0.02, 150)], 0),
        ([{}], 0),
    ],
)
def test_the_time_for_the_final_episodes(records, seconds):
    assert budget.find_seconds(records, 2) == seconds


@pytest.mark.parametrize(("trial", "episodes"), [(0.01, 500), (1.0, 200), (1.1, 100), (10, 20), (10.1, 10)])
def test_the_number_of_episodes_follows_the_trials_time(monkeypatch, trial, episodes):
    monkeypatch.setattr(budget, "time", type("Clock", (), {"monotonic": iter([0, trial]).__next__}))
    assert budget.choose_episodes(20, lambda stop: {}) == episodes


def test_a_slow_trial_is_stopped():
    def try_out(stop):
        assert stop.wait(60)
        raise EvaluationInterrupted

    began = time.monotonic()
    assert (budget.choose_episodes(0.02, try_out), time.monotonic() - began < 60) == (10, True)


@pytest.mark.slow
@pytest.mark.parametrize(("asked", "played"), [({}, (20, 10)), ({"episodes": 7}, (7, 7))])
def test_only_the_greedy_pass_of_a_run_without_a_number_gets_more(tmp_path, monkeypatch, asked, played):
    monkeypatch.setattr(budget, "find_seconds", lambda records, players: 600)
    monkeypatch.setattr(budget, "FINAL_EPISODES", (20,))
    record_training(make_run(tmp_path, "plants_at_risk:half", "plants_at_risk:Basin", evaluation=asked))
    card = finalize.finalize(tmp_path)
    assert tuple(card["evaluation"][mode]["episodes"] for mode in ("greedy", "sampled")) == played
    assert card["controller"]["pairedEpisodes"] == played[0]


@pytest.mark.parametrize(
    ("lowest", "returns", "unmet"),
    [
        ([-900, -100, 9], [15] * 10, 2),
        ([-9000, -9000, 9], [15] * 2000, 0),  # it would have met them
        ([-900, -100, 9], [15] * 200, 1),  # at the rate that it allows, the smaller one cannot outweigh the gain
        ([2, 3, 4], [15] * 10, 0),  # the exploration's usual losses
        ([-900] * 20, [15] * 10, 0),  # too frequent for the final policy
    ],
)
def test_disasters_that_the_comparison_is_too_short_for_keep_it_from_better(lowest, returns, unmet):
    training = {"rankedEpisodes": 150, "lowestReturns": lowest, "quartiles": [11, 12, 13]}
    found = verdict.judge([(each, 10) for each in returns], training=training)
    assert (found.get("unmetDisasters", 0), found["verdict"]) == (unmet, "not distinguishable" if unmet else "better")
    assert ("too few to meet a disaster" in comparison.describe(found)) == bool(unmet)


def test_a_disaster_that_the_comparison_has_met_is_in_its_interval():
    training = {"rankedEpisodes": 150, "lowestReturns": [-900], "quartiles": [11, 12, 13]}
    assert verdict.count_unmet_disasters(training, [15] * 9 + [-500], 1) == 0


def episode(steps=20, return_=0.0, success=None, **info):
    return Episode(
        return_, steps, success, {limits.CONTROLLER_FAILED: info.get("failed", 0), "steps(v)": info.get("v")}
    )


def test_the_trainings_mishaps_are_counted_over_restarts_and_learners():
    environment = {"id": "a:B", "controller": {"id": "zero", "correction": True}}
    spec = RunSpec.model_validate({"environment": environment, "evaluation": {"limits": [{"key": "v", "atMost": 1}]}})
    first = mishaps.Mishaps(spec, {})
    first.add([episode(), episode(5, -9.0, v=2), episode(5, failed=1), episode(5, success=True)], 0.1)
    second = mishaps.Mishaps(spec, first.to_json())
    second.add([episode(19, -3.0)], 0.2)
    found = mishaps.add_up([second.to_json(), first.to_json(), {}])
    assert found["lowestReturns"][:4] == [-9, -9, -3, 0]
    words = "of 9 episodes, 2 broke a limit, 2 made the controller fail, 3 ended early"
    assert describe_judgement({"training": found}) == [("training", words)]


def test_a_new_policys_first_returns_are_no_disasters():
    tally = mishaps.Mishaps(RunSpec.model_validate({"environment": {"id": "a:B", "controller": {"id": "zero"}}}), {})
    tally.add([episode(return_=-900.0)], 0.4)
    tally.add([episode(return_=1.0)], 0.6)
    assert mishaps.add_up([tally.to_json()]).items() >= {"episodes": 2, "rankedEpisodes": 1}.items()
    assert mishaps.add_up([tally.to_json()])["lowestReturns"] == []


@pytest.mark.parametrize("key", ["broken", "steps", "excess", "worst"])
def test_a_limit_may_be_broken_no_more_often_no_longer_and_no_further(key):
    tally = {"broken": 10, "steps": 30, "excess": 120.0, "worst": 88.0, "unmeasured": 0}
    for change, expected in ((0, "better"), (-1, "better"), (1, "breaks limits")):
        row = {"key": "v", "atMost": 80, "model": tally | {key: tally[key] + change}, "controller": tally}
        assert verdict.judge([(2, 1)] * 10, [row])["verdict"] == expected


def test_no_breach_comes_with_the_rate_that_it_allows():
    words = limits.describe_player({"worst": 1, "broken": 0, "episodes": 30})
    assert words == "worst 1, broken in 0 of 30 episodes (a rate of up to 9.5 % is possible)"


@pytest.mark.slow
def test_the_price_has_the_travel_in_the_actions_units_and_each_info_values_difference(tmp_path):
    fields = {"environment": {"infoKeys": ["level"]}, "evaluation": {"episodes": 6}}
    record_training(make_run(tmp_path, "plants_at_risk:Observer", "plants_at_risk:Basin", **fields))
    card = finalize.finalize(tmp_path)
    found, own = card["controller"], card["evaluation"]["greedy"]
    assert found["travel"]["0"][1] == pytest.approx(0.9)  # from 0.1 to its bound
    assert found["travel"]["0"][0] != pytest.approx(0.9)
    level = found["infoDifferences"]["level"]
    assert level["difference"] == pytest.approx(own["info"]["level"] - found["info"]["level"])
    assert all(a <= b for a, b in itertools.pairwise(map(level.get, ("differenceLow", "difference", "differenceHigh"))))
    assert found["gain"] == pytest.approx(found["difference"] / abs(found["meanReturn"]))
    assert [label for label, _ in describe_judgement(card)][1:] == ["travel", "difference", "verdict", "delivered"]
