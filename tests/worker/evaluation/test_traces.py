"""The card has each episode's values, and a file the steps of the median and the worst episode."""

from pathlib import Path

import numpy as np
import pytest

from compared_run import differences, end_run
from gala import report
from gala.formats import traces
from gala_worker import finalize
from gala_worker.results.archive import Archive
from report_page import Page

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]


@pytest.fixture(autouse=True)
def environments(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("Tank", {}),
        pytest.param("Tank", {"environment": {"processes": 1}}, marks=pytest.mark.processes),
        ("tanks", {"vectorization_mode": "vector_entry_point", "mode": "SAME_STEP"}),
        ("tanks", {"vectorization_mode": "vector_entry_point", "mode": "NEXT_STEP"}),
    ],
)
def test_the_traces_are_those_of_the_verdicts_episodes(tmp_path, name, options):
    evaluation = {"episodes": 9, "limits": [{"key": "peak", "atMost": 4.1}]}
    card = finalize.finalize(end_run(tmp_path, name, evaluation=evaluation, **options))
    scores = {"model": card["evaluation"]["greedy"], "controller": card["controller"]}
    median, worst = traces.read_traces(tmp_path, card)
    assert differences(card)[median["episode"]] == np.median(differences(card))
    assert worst["episode"] == np.argmax(scores["model"]["infoByEpisode"]["max(peak)"])
    for episode in (median, worst):
        for player, action in (("model", 4), ("controller", 3)):
            trace, score, index = episode["players"][player], scores[player], episode["episode"]
            assert (trace["return"], episode["seed"]) == (score["returns"][index], score["seeds"][index])
            assert trace["steps"] == trace["observations"]["step"] == trace["info"]["wear"] == [0, 1, 2, 3, 4]
            assert trace["actions"] == {"0": [action] * 5}
            rain = trace["return"] / 5 / action
            assert trace["observations"]["rain[1]"] == pytest.approx([rain] * 5, abs=1e-5)
            assert trace["info"]["peak"] == pytest.approx([rain + action] * 5, abs=1e-5)
            assert score["infoByEpisode"]["max(peak)"][index] == pytest.approx(rain + action, abs=1e-5)


def test_a_long_episode_is_thinned_and_keeps_its_peak(tmp_path):
    evaluation = {"episodes": 1, "limits": [{"key": "peak", "atMost": 200}]}
    card = finalize.finalize(end_run(tmp_path, "Tank", evaluation=evaluation, length=1000))
    trace = traces.read_traces(tmp_path, card)[0]["players"]["controller"]
    assert trace["steps"] == trace["observations"]["step"] == sorted([*range(0, 1000, 4), 777, 999])
    assert max(trace["info"]["peak"]) == pytest.approx(card["limits"][0]["controller"]["worst"])


def test_the_file_is_served_with_the_results_and_belongs_to_one_card(tmp_path):
    card = finalize.finalize(end_run(tmp_path))
    assert tmp_path / traces.PATH in [path for path, _, _ in Archive(tmp_path)._members]
    assert traces.read_traces(tmp_path, card | {traces.SHA256: "0"}) == []
    worst = traces.read_traces(tmp_path, card)[1]
    assert differences(card)[worst["episode"]] == min(differences(card))


def test_the_report_draws_them_below_the_verdict(tmp_path):
    evaluation = {"episodes": 6, "limits": [{"key": "peak", "atMost": 4}]}
    finalize.finalize(end_run(tmp_path, "Tank", evaluation=evaluation))
    page = Page(report.write([tmp_path], tmp_path / "report.html"))
    assert next(text for tag, text in page.texts if tag == "b") == "▼ Breaks limits"
    titles = [text for tag, text in page.texts if tag == "h4"]
    assert [titles.count(each) for each in ("peak at most 4", "action 0", "observation rain[1]")] == [2, 2, 2]
