"""The network, the success rate, `info` values, notices and a final model without a score in a run's report."""

import json

import pytest

from report_page import write
from synthetic_run import SyntheticRun

pytestmark = pytest.mark.usefixtures("no_figures")

NETWORK = {"description": "small CNN", "parameters": 12345}


def change_card(run, **fields):
    card = json.loads((run.directory / "final/card.json").read_text())
    run.write("final/card.json", json.dumps(card | fields))


@pytest.fixture
def training(tmp_path):
    """An unfinished run whose two learners succeed in 20 % and 60 % of their episodes."""
    run = SyntheticRun(tmp_path, learners=2, seconds=20, finished=False)
    for rank, rate in enumerate((0.2, 0.6)):
        path = run.directory / f"learner-{rank}/metrics.jsonl"
        records = [json.loads(line) for line in path.read_text().splitlines()]
        values = {"format": 2, "successRate": rate, "info": {"<fuel>": 100 * rate}}
        records = [record | values for record in records if record["kind"] == "train"]
        records += [{"kind": "event", "event": "network", **NETWORK}]
        records += [{"kind": "event", "event": "notice", "text": "<mission> is left out"}]
        path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return run


@pytest.mark.slow
def test_an_unfinished_run_shows_its_network_notices_and_training_values(tmp_path, training):
    page = write(tmp_path, training)
    for expected in ("Network: small CNN, 12,345 parameters", "Success rate 40 %", "<fuel> 40.0 latest training"):
        assert expected in page.text
    assert page.text.count("Notice: <mission> is left out") == 1
    assert {"Success rate", "<fuel>"} <= set(page.captions())


def test_a_finished_run_shows_the_values_of_its_final_evaluation(tmp_path):
    run = SyntheticRun(tmp_path, learners=1, seconds=20)
    greedy = {"meanReturn": 3.0, "successRate": 0.9, "info": {"fuel": 12.5}, "failedEpisodes": 2}
    change_card(run, format=2, network=NETWORK, evaluation={"greedy": greedy})
    page = write(tmp_path, run)
    for expected in ("12,345 parameters", "Success rate 90 % final evaluation", "fuel 12.5", "episodes, greedy 2"):
        assert expected in page.text
    assert "no score" not in page.text


def test_a_final_model_without_a_score_is_reported_with_the_reason(tmp_path):
    run = SyntheticRun(tmp_path, learners=1, seconds=20)
    change_card(run, format=2, evaluation={}, evaluationError="KeyError: <level>")
    page = write(tmp_path, run)
    assert "The final model is saved but has no score: KeyError: <level>" in page.text
    assert "Final score none" in page.text
    assert "Success rate" not in page.text
