"""Programs that worked with a2f1c27c, and that 0.2.0 refused or left without their files."""

import json

import pytest

import gala
from remote_cluster import FakeCluster

pytestmark = pytest.mark.slow


class Pruned(Exception):
    pass


class Watcher:
    """A callable that also has a method with the name of a learner's hook."""

    def __init__(self):
        self.names = []

    def __call__(self, run):
        self.on_update(run)

    def on_update(self, run):
        self.names.append(run.name)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    with FakeCluster() as fake:
        monkeypatch.setenv("KUBECONFIG", fake.kubeconfig(tmp_path / "kubeconfig"))
        yield fake


def test_submit_calls_a_callable_that_has_an_on_method(cluster, capsys):
    watcher = Watcher()
    run = gala.submit(name="pole", environment="CartPole-v1", callback=watcher, progress=False)
    cluster.scripts["pole"] = [cluster.status("Succeeded", finalModel={"meanReturn": 9.5})]
    run.wait()
    assert (watcher.names, "callback" in capsys.readouterr().err) == (["pole"], False)


def test_a_learners_callback_in_that_place_is_still_pointed_out(cluster, capsys):
    gala.submit(environment="CartPole-v1", callback=Watcher, progress=False)
    assert "callbacks=[...]" in capsys.readouterr().err
    with pytest.raises(gala.GalaError, match=r"callbacks=\[\.\.\.\]"):
        gala.submit(environment="CartPole-v1", callback=object())


@pytest.mark.parametrize(
    ("fields", "warning"),
    [
        ({"environment": "in_the_image:Maze"}, "module in_the_image"),
        ({"code": {"requirements": ["maze @ git+https://example.invalid/maze.git"]}}, "needs git"),
        ({"code": {"requirements": ["maze @ file:///opt/maze-1-py3-none-any.whl"]}}, "absolute path"),
    ],
)
def test_what_the_operators_default_image_may_have_is_submitted_with_a_warning(cluster, capsys, fields, warning):
    gala.submit(name="maze", **{"environment": "CartPole-v1"} | fields)
    assert list(cluster.runs) == [("default", "maze")]
    assert warning in "".join(capsys.readouterr())


@pytest.mark.processes
def test_a_stored_run_has_the_layout_of_its_folder_after_a_stop_and_at_its_end(tmp_path):
    class Stopper(Watcher):
        def on_update(self, run):
            if run.steps:
                raise Pruned

    def read_learner(run):
        files = (file for file in (run / "learner-0").rglob("*") if file.is_file() and file.name[0] != ".")
        return {file.relative_to(run).as_posix(): file.read_bytes() for file in files}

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
