"""`gala run` refuses a new run with a credential in `kwargs`, and keeps files that may hold secrets private."""

import os
import shutil

import pytest

from gala.plan import plan
from gala.remote.files.destination import Destination
from gala.run_folder.rundir import RunDirectory, RunRecord
from local_run import a_run

PASSWORD = "spec.environment.kwargs.url=https://me:hunter@sim.example"


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def list_private(folder):
    return sorted(file.name for file in folder.rglob("*") if file.is_file() and not file.stat().st_mode & 0o077)


@pytest.mark.parametrize("has_storage", [False, True])
def test_a_new_run_with_a_credential_is_refused_before_it_is_written_anywhere(machine, has_storage):
    storage = ["--set", f"spec.storage.uri=file://{machine.folder}/bucket"] * has_storage
    code, output, error = machine.call("--set", PASSWORD, *storage)
    assert (code, "spec.environment.kwargs.url: must not hold a credential" in error) == (2, True)
    assert "hunter" not in output + error
    assert not [file for file in machine.folder.rglob("*") if file.is_file() and b"hunter" in file.read_bytes()]


@pytest.mark.parametrize(
    ("fields", "private"),
    [
        ({}, []),
        ({"worker": {"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "a", "key": "a"}}}]}}, []),
        ({"worker": {"env": [{"name": "A", "value": "b"}]}}, ["galarun.yaml", "plan.json"]),
        ({"environment": {"id": "sim:Sim", "kwargs": {"api_key": "abc"}}}, ["galarun.yaml", "plan.json"]),
    ],
)
def test_files_that_may_hold_secrets_are_private_also_after_a_fetch(tmp_path, fields, private):
    run, folders = a_run(**fields), [tmp_path / name for name in ("run", "scratch", "fetched")]
    for folder in folders:
        folder.mkdir()
    (directory := RunDirectory(folders[0])).write_run(run)
    directory.write_plan(plan(run, uid="uid"))
    assert list_private(directory.path) == private

    destination = Destination(RunDirectory(folders[2]), folders[1], "uid")
    assert destination.directory.acquire()
    shutil.copytree(directory.path, destination.content, copy_function=shutil.copyfile, dirs_exist_ok=True)
    (destination.content / "code").mkdir()
    for name in ("code.pkl", "code/0.tar.gz"):
        (destination.content / name).touch()
    destination.commit(RunRecord(uid="uid", state="finished", start_time=0.0), print)
    destination.directory.release()
    assert list_private(folders[2]) == ["0.tar.gz", "code.pkl", *private]
