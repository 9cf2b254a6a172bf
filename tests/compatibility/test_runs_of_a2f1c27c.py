"""Runs stored by a2f1c27c open, evaluate to the same scores, and train on under the settings that they began with."""

import json
import shutil
import sys
from pathlib import Path

import pytest

import gala
from gala import report
from gala.plan import RunPlan
from gala.report.read import read_run
from gala.storage import download_run
from gala_worker.checkpointing import checkpoint
from gala_worker.players import Player, evaluation_seed, load_newest, open_plan

STORED = Path(__file__).with_name("runs-a2f1c27c")
SCORES = json.loads((STORED / "scores.json").read_text())
NOTEBOOK = pytest.param(
    "notebook", marks=pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="code.pkl needs its Python version")
)

pytestmark = pytest.mark.parametrize("name", ["momentum", "ppo", "a3c", "stored", NOTEBOOK])


@pytest.fixture
def run(name, tmp_path, monkeypatch):
    """A copy of the run: in runs/, or for `stored` in the folder that is its storage."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("GALA_CODE_FILE", "")  # opening a run with code.pkl sets it
    return Path(shutil.copytree(STORED / name, tmp_path / ("storage" if name == "stored" else "runs") / name))


def read_json(path):
    return json.loads(path.read_text())


def read_records(run):
    return [json.loads(line) for line in (run / "learner-0/metrics.jsonl").read_text().splitlines()]


def test_the_plan_is_read_and_written_back_unchanged(run):
    stored = read_json(run / "plan.json")
    assert json.loads(RunPlan.from_json(json.dumps(stored)).to_json()) == stored


def test_the_report_reads_the_stored_records(run):
    stored = [record for record in read_records(run) if record["kind"] == "train"]
    assert stored
    assert len(read_run(run).learners[0].train) == len(stored)
    assert "<svg" in report.write([run], run / "report.html").read_text()


def test_evaluation_gives_the_stored_scores(run, name):
    plan = open_plan(run)
    with Player(plan.spec, 5) as player:
        assert load_newest(player, run, plan).words == "final model"
        for mode, returns in SCORES[name].items():
            result = player.evaluate(mode=mode, seed=evaluation_seed(plan))
            assert result.returns == pytest.approx(returns, rel=1e-4)  # CPUs round apart


@pytest.mark.processes
@pytest.mark.timeout(180)
def test_the_run_trains_on_from_its_checkpoint(run, name):
    card, records, plan = read_json(run / "final/card.json"), read_records(run), read_json(run / "plan.json")
    tensors = checkpoint.load_latest(run / "learner-0/checkpoints", card["schema"]).tensors.keys()
    total_steps = card["globalSteps"] + 400
    # The run in the storage has no local folder, and so is restored first.
    storage = {"storage": {"uri": f"file://{run.parent}"}} if name == "stored" else {}

    gala.train(run / "galarun.yaml", total_steps=total_steps, progress=False, **storage)

    assert read_records(run)[: len(records)] == records
    first_event = next(record for record in read_records(run)[len(records) :] if record["kind"] == "event")
    assert first_event["event"] in ("resumed", "joined")
    assert first_event["globalSteps"] >= card["globalSteps"] * 0.9  # learners estimate each other's steps
    new_card = read_json(run / "final/card.json")
    assert (new_card["uid"], new_card["schema"]) == (card["uid"], card["schema"])
    assert new_card["globalSteps"] >= total_steps
    assert new_card["evaluation"].keys() == {"greedy", "sampled"}
    assert read_json(run / "plan.json")["spec"]["hyperparameters"] == plan["spec"]["hyperparameters"]
    # The names of the tensors show the optimiser and the rule of the momentum.
    if name == "stored":
        download_run(run.as_uri(), run := Path("downloaded"), checkpoints="newest")
    latest = checkpoint.load_latest(run / "learner-0/checkpoints", card["schema"])
    assert latest.global_steps > card["globalSteps"]
    assert latest.tensors.keys() == tensors
