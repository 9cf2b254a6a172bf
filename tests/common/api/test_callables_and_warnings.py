"""What `gala.submit` accepts as a callback, and what it submits with a warning."""

import pytest

import gala
from remote_cluster import FakeCluster

pytestmark = pytest.mark.slow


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
