"""The run directory: its lock, its files, and setting aside and restoring a previous run."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from gala.errors import GalaError, RunError, UsageError
from gala.local.admission import admit
from gala.local.process import kill_orphans
from gala.plan import plan
from gala.run_folder.rundir import RunDirectory, RunRecord
from local_run import a_run


class Killed(BaseException):
    """Simulates the death of the process."""


def killed_after(steps: int, patch: pytest.MonkeyPatch) -> list[str]:
    """Raise `Killed` after `steps` file system changes. Return a list that receives the interrupted operations."""
    done, too_many = [], []

    def counted(name: str, change: Any) -> Any:
        def step(*arguments: Any, **options: Any) -> Any:
            if len(done) == steps:
                too_many.append(name)
                raise Killed
            done.append(name)
            return change(*arguments, **options)

        return step

    for name in ("mkdir", "rename", "rmdir", "unlink"):
        patch.setattr(Path, name, counted(name, getattr(Path, name)))
    return too_many


def test_only_one_launcher_holds_a_run(tmp_path: Path) -> None:
    first, second = RunDirectory(tmp_path / "runs/pole"), RunDirectory(tmp_path / "runs/pole")
    assert first.acquire()
    assert not second.acquire()
    first.release()
    assert second.acquire()
    second.release()


def test_a_file_system_without_locks_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def flock(*_: object) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", flock)
    with pytest.raises(UsageError, match=r"launcher\.lock: No locks available; .* --output"):
        RunDirectory(tmp_path / "pole").acquire()


@pytest.mark.parametrize("kind", ["file", "loop"])
def test_a_path_that_is_not_a_folder_is_reported(tmp_path: Path, kind: str) -> None:
    path = tmp_path / "pole"
    path.touch() if kind == "file" else path.symlink_to("pole")
    with pytest.raises(UsageError, match=rf"^cannot write to {path}: {path} is not a folder; choose another"):
        RunDirectory(path).acquire()


def test_the_record_round_trips(tmp_path: Path) -> None:
    record = RunRecord(uid="u", state="stopped", start_time=1.5, wall_seconds=2.25, worker_pids=[3, 4])
    directory = RunDirectory(tmp_path)
    directory.write_record(record)
    assert directory.read_record() == record
    assert set(json.loads((tmp_path / "run.json").read_text())) >= {"uid", "state", "startTime", "wallSeconds"}


@pytest.mark.parametrize("pid", ["99999999999999999999", "1e400", "-1", "0", "null", '"x"', "[]"])
def test_an_invalid_pid_is_ignored(tmp_path: Path, pid: str) -> None:
    directory = RunDirectory(tmp_path)
    directory.write_record(RunRecord(uid="u", state="running", start_time=1.5, worker_pids=[4]))
    file = tmp_path / "run.json"
    file.write_text(re.sub(r"\[\s*4", f"[{pid}, 4", file.read_text()))
    record = directory.read_record()
    assert record is not None
    assert record.worker_pids == [4]
    kill_orphans(record.worker_pids, {"GALA_OUTPUT_DIR": "/runs/ours"}, 0.0)


@pytest.mark.parametrize(
    "content",
    [
        b"\xff\xfe",
        b"[" * 100_000,
        b"[]",
        b'{"uid": "u", "state": "running", "startTime": 1e400, "wallSeconds": 1, "updatedTime": 1}',
        b'{"uid": "u", "state": "running", "startTime": 1, "wallSeconds": 1' + b"0" * 400 + b', "updatedTime": 1}',
        b'{"uid": "u", "state": "running", "startTime": 1, "wallSeconds": null, "updatedTime": 1}',
    ],
)
def test_a_damaged_record_is_reported_and_left_unchanged(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "run.json").write_bytes(content)
    with pytest.raises(RunError, match=r"run\.json is damaged"):
        RunDirectory(tmp_path).read_record()
    assert (tmp_path / "run.json").read_bytes() == content


@pytest.mark.parametrize("content", ['{"epoch": 1e400}', "[" * 100_000])
def test_a_damaged_plan_has_no_epoch(tmp_path: Path, content: str) -> None:
    (tmp_path / "plan.json").write_text(content)
    assert RunDirectory(tmp_path).read_plan_epoch() == -1


def test_the_document_round_trips(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path)
    run = a_run(hyperparameters={"learningRate": 1e-3}, policy={"hiddenSizes": [8, 8]}, evaluation={"everySteps": None})
    directory.write_run(run)
    assert directory.read_run() == run


def test_a_run_that_is_set_aside_survives_repeated_replacements(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path / "pole")
    directory.acquire()
    for content in ("trained", "never trained", "nor this"):
        (directory.path / "model").write_text(content)
        directory.set_aside()
        assert directory.is_empty()
    assert directory.restore_replaced()
    assert (directory.path / "model").read_text() == "trained"
    assert not directory.restore_replaced()
    directory.release()


def test_an_earlier_run_that_cannot_be_set_aside_stays_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rename = Path.rename

    def of_files_only(path: Path, target: Path) -> Path:
        if path.is_dir():
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return rename(path, target)

    directory = RunDirectory(tmp_path / "pole")
    directory.acquire()
    directory.learner(0).mkdir()
    for name in ("a model", "the plan"):
        (directory.path / name).touch()
    monkeypatch.setattr(Path, "rename", of_files_only)
    with pytest.raises(PermissionError):
        directory.set_aside()
    directory.release()
    assert {entry.name for entry in directory.path.iterdir()} == {"a model", "launcher.lock", "learner-0", "the plan"}


@pytest.mark.slow
@pytest.mark.parametrize("way", ["aside", "back"])
def test_an_interrupted_move_is_recovered_by_the_next_launcher(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    for steps in range(1, 20):
        directory = RunDirectory(tmp_path / str(steps) / "pole")
        directory.acquire()
        directory.write_record(RunRecord(uid="earlier", state="finished", start_time=1.0))
        directory.write_run(a_run())
        directory.learner(0).mkdir()
        (directory.path / "model").write_text("trained")
        if way == "back":
            directory.set_aside()
            directory.write_record(RunRecord(uid="later", state="running", start_time=2.0))
            directory.write_run(a_run())
        with monkeypatch.context() as patch:
            killed = killed_after(steps, patch)
            with contextlib.suppress(Killed):
                directory.set_aside() if way == "aside" else directory.restore_replaced()
        directory.release()
        (directory.path / "launcher.lock").unlink()  # which a copy of the folder may lack

        after = RunDirectory(directory.path)
        assert not after.is_foreign()
        after.acquire()
        with pytest.raises(UsageError, match="run pole is finished"):
            admit(after, a_run(), force=False, grace_seconds=0.0)
        after.release()
        found = {entry.name for entry in after.path.iterdir()}
        assert found == {"galarun.yaml", "launcher.lock", "learner-0", "model", "run.json"}
        if not killed:
            return
    pytest.fail("the move takes more operations than this test covers")


def test_checkpoints_whose_document_is_gone_are_not_taken_for_those_of_a_new_run(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path / "pole")
    directory.acquire()
    directory.write_record(RunRecord(uid="u", state="stopped", start_time=1.0))
    (directory.learner(0) / "checkpoints" / "step-000000000001").mkdir(parents=True)
    with pytest.raises(UsageError, match=r"galarun\.yaml is missing, .* restore it, use --name pole-2 .* --force"):
        admit(directory, a_run(), force=False, grace_seconds=0.0)
    shutil.rmtree(directory.learner(0) / "checkpoints")
    assert not admit(directory, a_run(), force=False, grace_seconds=0.0).resumed
    assert directory.is_empty()
    directory.release()


def test_a_run_whose_checkpoints_are_gone_does_not_start_over_and_replace_its_final_model(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path / "pole")
    directory.acquire()
    directory.write_record(RunRecord(uid="u", state="finished", start_time=1.0))
    directory.write_plan(plan(a_run(totalSteps=10), uid="u"))
    (directory.learner(0) / "final" / "model.safetensors").mkdir(parents=True)
    more = a_run(totalSteps=20)
    with pytest.raises(UsageError, match=r"final models but no checkpoint .* restore one, use --name pole-2"):
        admit(directory, more, force=False, grace_seconds=0.0)
    (directory.learner(0) / "checkpoints" / "step-000000000010").mkdir(parents=True)
    assert admit(directory, more, force=False, grace_seconds=0.0).resumed
    directory.release()


@pytest.mark.parametrize("document", ["spec: [", None])
def test_a_run_resumes_from_its_plan_if_its_document_is_missing_or_invalid(
    tmp_path: Path, document: str | None
) -> None:
    directory = RunDirectory(tmp_path / "pole")
    directory.acquire()
    directory.write_record(RunRecord(uid="u", state="stopped", start_time=1.0))
    directory.write_plan(plan(a_run(learners=3), uid="u", epoch=4))
    (directory.learner(0) / "checkpoints" / "step-000000000001").mkdir(parents=True)
    if document is not None:
        directory.spec_file.write_text(document)
    admission = admit(directory, a_run(learners=2), force=False, grace_seconds=0.0)
    assert (admission.resumed, admission.epoch, admission.changes) == (True, 5, {"spec.learners": (3, 2)})
    with pytest.raises(UsageError, match=r"cannot be resumed with changed immutable fields: spec\.seed 1 -> 2"):
        admit(directory, a_run(seed=2), force=False, grace_seconds=0.0)
    directory.plan_file.unlink()
    with pytest.raises(GalaError, match=r"galarun\.yaml"):
        admit(directory, a_run(), force=False, grace_seconds=0.0)
    directory.release()


def test_a_run_that_has_used_up_its_time_is_resumed_only_with_more_of_it(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path / "pole")
    directory.acquire()
    directory.write_record(RunRecord(uid="u", state="failed", start_time=1.0, wall_seconds=60.0))
    directory.write_plan(plan(a_run(), uid="u"))
    with pytest.raises(UsageError, match=r"used up its spec\.runPolicy\.activeDeadlineSeconds: 60; raise it to resume"):
        admit(directory, a_run(runPolicy={"activeDeadlineSeconds": 60}), force=False, grace_seconds=0.0)
    assert admit(directory, a_run(runPolicy={"activeDeadlineSeconds": 61}), force=False, grace_seconds=0.0).resumed
    directory.release()


def test_a_discarded_run_is_not_restored_even_if_deletion_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = RunDirectory(tmp_path / "pole")
    directory.acquire()
    (directory.path / "model").write_text("the earlier one")
    directory.set_aside()
    (directory.path / "model").write_text("the later one")
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", lambda *_, **__: None)
        directory.discard_replaced()
    assert not directory.restore_replaced()
    assert (directory.path / "model").read_text() == "the later one"
    directory.discard_replaced()
    directory.release()
    assert {entry.name for entry in directory.path.iterdir()} == {"launcher.lock", "model"}


def test_a_record_says_that_the_run_is_being_evaluated_only_while_it_is() -> None:
    record = RunRecord(uid="u", state="running", start_time=1.0, is_ending=True)
    assert RunRecord.from_json(record.to_json()).is_ending
    record.state = "failed"
    assert not RunRecord.from_json(record.to_json()).is_ending
