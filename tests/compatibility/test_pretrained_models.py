"""A model stored by f04ae67 keeps its network and action scaling as `pretrained` of a new run."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from gala.spec import Environment
from gala_worker.checkpointing import model_file, original_bounds

STORED = Path(__file__).with_name("runs-f04ae67")
SCORES = json.loads((STORED / "scores.json").read_text())


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    shutil.copy(STORED / "targets.py", tmp_path)
    monkeypatch.chdir(tmp_path)


def train_from(name, *overrides):
    """Start a new run from a stored model, with a learning rate that changes nothing."""
    shutil.copy(STORED / name / "final/model.safetensors", "old.safetensors")
    overrides += ("spec.policy.pretrained=old.safetensors", "spec.hyperparameters.learningRate=1e-30")
    overrides += ("spec.totalSteps=10", "spec.evaluation.episodes=5")
    command = [sys.executable, "-P", "-m", "gala", "run", shutil.copy(STORED / name / "galarun.yaml", "new.yaml")]
    return subprocess.run([*command, *(f"--set={each}" for each in overrides)], capture_output=True, text=True)


@pytest.mark.processes
@pytest.mark.parametrize("name", ["bounds", "stack"])
def test_the_new_run_has_the_models_network_and_scaling(name):
    done = train_from(name)
    assert done.returncode == 0, done.stdout + done.stderr
    old, new = (
        model_file.load_model(Path(path)) for path in ("old.safetensors", f"runs/{name}/final/model.safetensors")
    )
    assert (new.conventions, new.schema_hash) == (1, old.schema_hash)
    # Observation statistics move on, so the score is only close. With unscaled actions it would be about -3.
    score = json.loads(Path(f"runs/{name}/final/card.json").read_text())["evaluation"]["sampled"]["meanReturn"]
    assert score == pytest.approx(sum(SCORES[name]["sampled"]) / 5, rel=0.3)


@pytest.mark.processes
def test_other_action_bounds_are_refused_with_both_named():
    done = train_from("bounds", "spec.environment.kwargs.bound=2")
    output = " ".join((done.stdout + done.stderr).split())
    assert done.returncode == 2, output
    assert "[-1000000] to [1000000]" in output
    assert "[-2] to [2]" in output


def test_a_module_that_only_the_model_names_is_not_imported(caplog):
    Path("other.py").write_text("open('imported', 'w').close()")
    assert original_bounds.find_bounds({"id": "other:Aim-v0"}, Environment(id="targets:Aim-v0")) is None
    assert "action bounds are unknown" in caplog.text
    assert not Path("imported").exists()
