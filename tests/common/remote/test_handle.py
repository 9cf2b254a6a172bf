"""`gala.submit` and its handle, against the fake API server."""

from __future__ import annotations

import base64
import io
import sys
import tarfile
import types
from pathlib import Path
from typing import Any

import pytest

import gala
from gala.remote import watch
from remote_cluster import SPEC

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cluster: Any) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(watch, "DEFAULT_STORAGE_SECONDS", 0.0)
    monkeypatch.setattr(watch, "POLL_SECONDS", 0.01)


def list_shipped(cluster: Any) -> list[str]:
    secret = [body for _, path, _, body in cluster.requests if path.endswith("/secrets")][-1]
    with tarfile.open(fileobj=io.BytesIO(base64.b64decode(secret["data"]["bundle.tar.gz"]))) as bundle:
        return bundle.getnames()


def test_a_run_is_submitted_awaited_read_and_deleted(cluster: Any, capsys: pytest.CaptureFixture[str]) -> None:
    seen: list[str] = []
    run = gala.submit(
        environment="CartPole-v1", total_steps=1000, learners=2, callback=lambda run: seen.append(run.name)
    )
    assert run.name.startswith("cartpole-v1-")
    assert cluster.runs["default", run.name]["spec"]["totalSteps"] == 1000
    assert (run.status().state, run.status().score) == ("Pending", None)
    cluster.scripts[run.name] = [cluster.status("Running"), cluster.status("Succeeded", finalModel={"meanReturn": 9.5})]
    assert run.wait().score == 9.5
    assert seen == [run.name] * 2
    out, err = capsys.readouterr()
    assert "has succeeded" in out
    assert "warning: spec." in err
    cluster.add_pod("first", run.name, run.uid, rank=0)
    cluster.logs["first"] = [b"one\ntwo\n"]
    assert (run.logs(), run.logs(0)) == ("[0] one\n[0] two\n", "one\ntwo\n")
    run.delete()
    run.delete()
    assert not cluster.runs
    with pytest.raises(gala.GalaError, match="there is no run"):
        run.fetch()


def test_a_callback_that_returns_false_is_told_once_how_to_end_the_run(
    cluster: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    run = gala.submit(environment="CartPole-v1", progress=False, callback=lambda run: False)
    cluster.scripts[run.name] = [cluster.status("Running"), cluster.status("Succeeded", finalModel={"meanReturn": 9.5})]
    assert run.wait().score == 9.5
    assert capsys.readouterr().err.count("returned False, which has no effect; call run.finish()") == 1


def test_the_callbacks_of_a_module_and_of_a_notebook_are_shipped(cluster: Any, tmp_path: Path) -> None:
    class Local:
        def on_update(self, learner: Any) -> None: ...

    (tmp_path / "lessons.py").write_text("")
    run = gala.submit(environment="CartPole-v1", callbacks=["lessons:Lessons", {"id": Local}], progress=False)
    ids = [callback["id"] for callback in cluster.runs["default", run.name]["spec"]["callbacks"]]
    assert (ids, list_shipped(cluster)) == (["lessons:Lessons", "gala.pickled:Local"], ["code.pkl", "lessons.py"])


def test_a_file_takes_fields_and_progress_can_be_silent(
    cluster: Any, file: str, capsys: pytest.CaptureFixture[str]
) -> None:
    run = gala.submit(file, seed=7, name="second", overrides=["spec.learners=3"], context="there", progress=False)
    assert (run.name, run.namespace) == ("second", "elsewhere")
    assert cluster.runs["elsewhere", "second"]["spec"] == {**SPEC, "seed": 7, "learners": 3}
    with pytest.raises(gala.GalaError, match="has not ended") as timeout:
        run.wait(timeout=0)
    assert timeout.value.exit_code == 124
    cluster.scripts["second"] = [cluster.status("Failed", message="out of memory")]
    with pytest.raises(gala.GalaError, match="out of memory"):
        run.wait()
    assert capsys.readouterr().out == ""


def test_a_handle_never_acts_on_a_later_run_of_its_name(cluster: Any, file: str) -> None:
    gala.submit(file)
    old = gala.ClusterRun("pole")
    new = gala.submit(file, force=True)
    for method in (old.status, old.wait, old.logs, old.fetch):
        with pytest.raises(gala.GalaError, match="another run has taken its name"):
            method()
    old.delete()
    assert new.status().uid == new.uid != old.uid


def test_a_class_of_a_notebook_is_shipped(cluster: Any) -> None:
    class Maze: ...

    run = gala.submit(environment=Maze)
    assert cluster.runs["default", run.name]["spec"]["environment"]["id"] == "gala.pickled:Maze"
    assert list_shipped(cluster) == ["code.pkl"]
    assert run.status().code_sha256


def test_a_module_beside_the_script_is_shipped(cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = tmp_path / "project" / "train.py"
    script.parent.mkdir()
    script.touch()
    script.with_name("maze.py").write_text("class Maze: ...\n")
    main = types.ModuleType("__main__")
    main.__file__ = str(script)
    monkeypatch.setitem(sys.modules, "__main__", main)
    gala.submit(environment="maze:Maze")
    assert list_shipped(cluster) == ["maze.py"]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"learners": 0}, "spec.learners"),
        ({"overrides": "spec.seed=1"}, "gala.submit: overrides"),
        ({"callback": 3}, "gala.submit: callback"),
        ({"callback": types.SimpleNamespace(on_update=print)}, "go into callbacks="),
        ({"callbacks": [types.SimpleNamespace(on_update=print)]}, r"spec.callbacks\[0\].id: must be a class"),
        ({"tracking": {"mlflow": {"uri": "http://me:secret@host"}}}, "without a user name"),
        ({"tracking": {}}, "name a tracker"),
        (
            {"tracking": {"wandb": {}}, "worker": {"env": [{"name": "WANDB_API_KEY", "value": "key"}]}},
            "spec.tracking.secretName",
        ),
        ({"output": None}, "gala.submit: output"),
    ],
)
def test_bad_arguments_are_refused_before_any_request(cluster: Any, arguments: dict[str, Any], words: str) -> None:
    with pytest.raises(gala.GalaError, match=words) as error:
        gala.submit(environment="CartPole-v1", **arguments)
    assert error.value.exit_code == 2
    assert not cluster.requests
