"""A run in a storage has its files at their own paths."""

import json

import pytest

import gala


class Pruned(Exception):
    pass


@pytest.mark.processes
def test_a_stored_run_has_the_layout_of_its_folder_after_a_stop_and_at_its_end(tmp_path, monkeypatch):
    class Stopper:
        def __call__(self, run):
            self.on_update(run)

        def on_update(self, run):
            if run.steps:
                raise Pruned

    def read_learner(run):
        files = (file for file in (run / "learner-0").rglob("*") if file.is_file() and file.name[0] != ".")
        return {file.relative_to(run).as_posix(): file.read_bytes() for file in files}

    monkeypatch.chdir(tmp_path)
    local, stored = tmp_path / "runs/pole", tmp_path / "bucket/pole"
    settings = {"name": "pole", "environment": {"id": "CartPole-v1", "simulators": 2}, "learners": 1, "progress": False}
    settings |= {
        "storage": {"uri": f"file://{stored.parent}"},
        "checkpoint": {"keep": 1},
        "evaluation": {"episodes": 1},
    }
    with pytest.raises(Pruned):
        gala.train(**settings, total_steps=10**9, callback=Stopper())
    (first,) = stored.glob("learner-0/checkpoints/*/state.json")
    assert "learner-0/metrics.jsonl" in read_learner(stored)
    assert read_learner(stored) == read_learner(local)

    gala.train(**settings, total_steps=gala.TrainingRun(local).steps + 100)
    assert json.loads((stored / "run.json").read_text())["state"] == "finished"
    assert "learner-0/final/model.safetensors" in read_learner(stored)
    assert read_learner(stored) == read_learner(local)
    assert not first.parent.exists()
