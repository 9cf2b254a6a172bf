"""Runs stored by f04ae67 open, evaluate to the same scores, resume and train on."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from gala import report
from gala.formats import conventions
from gala.plan import RunPlan
from gala.report.read import read_run
from gala_worker import evaluate
from gala_worker.checkpointing import model_file

STORED = Path(__file__).with_name("runs-f04ae67")
SCORES = json.loads((STORED / "scores.json").read_text())
STORED_STEPS = {"finished": 912, "stopped": 2132, "images": 100, "bounds": 100, "stack": 100}

pytestmark = pytest.mark.parametrize("name", STORED_STEPS)


@pytest.fixture
def run(name, tmp_path, monkeypatch):
    """A copy of the stored run in runs/, with its environment module in the working directory."""
    for module in STORED.glob("*.py"):
        shutil.copy(module, tmp_path)
    monkeypatch.chdir(tmp_path)
    return Path(shutil.copytree(STORED / name, tmp_path / "runs" / name))


def read_json(path):
    return json.loads(path.read_text())


def read_records(run):
    return [json.loads(line) for line in (run / "learner-0/metrics.jsonl").read_text().splitlines()]


def run_python(*arguments):
    done = subprocess.run([sys.executable, "-P", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_plan_is_written_back_unchanged_but_for_its_format(run):
    stored = read_json(run / "plan.json")
    today = {"format": 5, "features": ["environment.controller"]}
    assert json.loads(RunPlan.from_json(json.dumps(stored)).to_json()) == stored | today


@pytest.mark.slow
def test_the_report_reads_the_stored_records(run):
    stored = [record for record in read_records(run) if record["kind"] == "train"]
    assert stored
    assert len(read_run(run).learners[0].train) == len(stored)
    assert "<svg" in report.write([run], run / "report.html").read_text()


@pytest.mark.processes
def test_evaluation_gives_the_stored_scores(run, name):
    arguments = [str(run), "--episodes", "5", "--json", "--replay"]
    program = f"from {evaluate.__name__} import main; main({arguments}); main({[*arguments, '--sampled']})"
    results = [json.loads(line) for line in run_python("-c", program).splitlines()]
    expected = {mode: pytest.approx(returns, rel=1e-4) for mode, returns in SCORES[name].items()}  # CPUs round apart
    assert {result["mode"]: result["returns"] for result in results} == expected


@pytest.mark.processes
def test_the_run_resumes_from_its_checkpoint_and_keeps_its_formats(run, name):
    stored_state, stored_records = read_json(run / "run.json"), read_records(run)
    total_steps = STORED_STEPS[name] + 400

    run_python("-m", "gala", "run", str(run / "galarun.yaml"), "--set", f"spec.totalSteps={total_steps}")

    records = read_records(run)
    assert records[: len(stored_records)] == stored_records
    appended = records[len(stored_records) :]
    first_event = next(record for record in appended if record["kind"] == "event")
    assert first_event["event"] in ("resumed", "joined")
    assert first_event["globalSteps"] >= STORED_STEPS[name] * 0.9  # learners estimate each other's steps

    card, state = read_json(run / "final/card.json"), read_json(run / "run.json")
    assert (card["uid"], state["state"]) == (stored_state["uid"], "finished")
    assert card["globalSteps"] >= total_steps

    model = model_file.load_model(run / "final/model.safetensors")
    assert (model.conventions, conventions.read(run)) == (1, 1)
    # A feature would mean that the run has gained momentum, which it did not begin with.
    checkpoints = list(run.glob("learner-*/checkpoints/*/state.json"))
    assert {tuple(read_json(path).get("features", ())) for path in checkpoints} == {()}

    # Keys may be added only together with a format version, and never removed.
    train_keys = {key for record in stored_records if record["kind"] == "train" for key in record}
    later_keys = {"format", "successRate", "info", "timeShares", "gpuUtilization", "lastEpisodes", "discardedSteps"}
    later_keys |= {"approxKl", "clipFraction", "explainedVariance", "actionStd", "latestReturn", "training"}
    trained = [record for record in appended if record["kind"] == "train"]
    written_keys = {key for record in trained for key in record.keys() - later_keys}
    assert written_keys <= train_keys
    if card["learners"] == 1:  # of several learners, a late one may make no update, and then logs no losses
        assert written_keys == train_keys
    assert state.keys() == stored_state.keys() | {"restarts"}
    added = card.keys() - read_json(STORED / "finished/final/card.json").keys() - {"best"}
    assert card.keys() >= read_json(STORED / "finished/final/card.json").keys()
    assert card.get("format", 1) == (12 if added else 1)
