"""Live reloading of a run's document: valid changes are applied, and each change is reported once."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from gala.local.reload import LiveDocument
from gala.run_folder.rundir import RunDirectory
from gala.spec import GalaRun, parse


def run_of(**spec: object) -> GalaRun:
    return parse(
        {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {"name": "pole"},
            "spec": {"algorithm": "GALA-A2C", "learners": 4, "environment": {"id": "CartPole-v1"}, **spec},
        }
    )


@pytest.fixture
def directory(tmp_path: Path) -> RunDirectory:
    return RunDirectory(tmp_path)


def test_a_write_by_the_launcher_is_not_a_change(directory: RunDirectory) -> None:
    messages: list[str] = []
    document = LiveDocument(directory, messages.append)
    document.write(run_of())
    assert document.read_changed(run_of(learners=2)) is None
    assert messages == []


def test_a_live_change_is_reported_and_returned_once(directory: RunDirectory) -> None:
    messages: list[str] = []
    document = LiveDocument(directory, messages.append)
    document.write(run_of(learners=4))
    directory.write_run(run_of(learners=3))
    assert document.read_changed(run_of(learners=4)) == run_of(learners=3)
    assert document.read_changed(run_of(learners=4)) is None
    assert messages == ["spec.learners 4 -> 3"]


@pytest.mark.parametrize(
    ("content", "words"),
    [("seed", "cannot change spec.seed 1 -> 7"), ("spec: {", "is ignored: "), (None, "is ignored: ")],
)
def test_an_ignored_document_is_reported_once(directory: RunDirectory, content: str | None, words: str) -> None:
    messages: list[str] = []
    document = LiveDocument(directory, messages.append)
    document.write(run_of(seed=1))
    if content == "seed":
        directory.write_run(run_of(seed=7))
    elif content is None:
        directory.spec_file.unlink()
    else:
        directory.spec_file.write_text(content)
    assert document.read_changed(run_of(seed=1)) is None
    assert document.read_changed(run_of(seed=1)) is None
    assert len(messages) == 1
    assert words in messages[0]


def test_a_file_server_timeout_is_not_a_change(directory: RunDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    def stat(path: Path) -> None:
        raise TimeoutError(errno.ETIMEDOUT, "Connection timed out", str(path))

    messages: list[str] = []
    document = LiveDocument(directory, messages.append)
    document.write(run_of())
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", stat)
        assert document.read_changed(run_of()) is None
    assert document.read_changed(run_of()) is None
    assert messages == []
