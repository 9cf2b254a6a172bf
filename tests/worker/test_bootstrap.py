"""`python -m gala_worker.bootstrap`, which sets a run's code up in a pod."""

import json
import os
import signal
import subprocess
import sys
from unittest import mock

import pytest

import s3_server
from gala import names, spec, storage
from gala.code import bundle
from gala.code.activation import ENV_DIRECTORY, ENV_PACKAGES
from gala.errors import UsageError
from gala.plan import plan
from gala.remote import code as remote_code
from gala_worker import bootstrap
from scripted_server import Response, serve
from user_project import MAZE_PROJECT, build_document, commit_files, use_only_index, write_files, write_index

PROBE = """
import json, subprocess, sys
from gala_worker.system.user_code.user_modules import import_user_module

child = "from gala_worker.system.user_code.user_modules import import_object; print(import_object('id', 'maze:FOUND'))"
print(json.dumps([sys.argv[1:], subprocess.check_output([sys.executable, "-P", "-c", child], text=True)]))
"""
SHIPPED = {
    "maze.py": b"import maze_prizes, sched\nFOUND = maze_prizes.PRIZE, open('data/a').read(), sched.scheduler.__name__",
    "sched.py": b"raise SystemExit('shadows the standard library')",
    "data/a": b"data",
}
PACKED = bundle.PackedBundle(data=bundle.pack(SHIPPED))


@pytest.fixture(autouse=True)
def temporary_folder(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))


def write_plan(folder, *, requirements=(), uri=None, **section):
    code = {"requirements": list(requirements), "bundle": {"sha256": PACKED.sha256, **section}}
    document = build_document(code=code, storage={"uri": uri or (folder / "bucket").as_uri()})
    return write_files(folder, {names.PLAN_FILE: plan(spec.parse(document)).to_json()}) / names.PLAN_FILE


def upload(folder):
    storage.open_store((folder / "bucket/maze").as_uri()).write(bundle.locate(PACKED.sha256), PACKED.data)


def run_pod(folder, requirement):
    """Run the bootstrap with an image that has an older maze.py."""
    upload(folder)
    variables = use_only_index(write_index(folder / "index").as_uri(), os.environ) | {
        names.ENV_PLAN_FILE: str(write_plan(folder, requirements=[requirement])),
        names.ENV_OUTPUT_DIR: str(folder / "output"),
        "TMPDIR": str(folder),
        "PYTHONPATH": str(write_files(folder / "image", {"probe.py": PROBE, "maze.py": "FOUND = 'old'"})),
    }
    command = [sys.executable, "-P", "-m", "gala_worker.bootstrap", "probe", "--copy-from", "x"]
    return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)


@pytest.mark.processes
def test_the_module_and_its_children_see_the_code_the_data_and_the_requirements(tmp_path):
    done = run_pod(tmp_path, "maze-prizes")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == [["--copy-from", "x"], "(1.5, 'data', 'scheduler')\n"]
    assert [file.read_bytes() for file in (tmp_path / "output/code").iterdir()] == [PACKED.data]


@pytest.mark.processes
def test_a_failed_installation_exits_with_2_and_pips_words_in_the_last_line(tmp_path):
    done = run_pod(tmp_path, "maze-prizes==7")
    assert done.returncode == 2
    assert "No matching distribution found for maze-prizes==7" in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr


@pytest.mark.processes
def test_a_repository_with_src_and_a_dependency_without_a_wheel_works_in_a_pod(tmp_path, monkeypatch):
    monkeypatch.chdir(commit_files(tmp_path / "project", MAZE_PROJECT))
    uri = (tmp_path / "bucket").as_uri()
    document = build_document(environment={"id": "maze_rl.env:Maze"}, code={"path": "."}, storage={"uri": uri})
    packed = remote_code.pack_document(document, None)
    storage.open_store(f"{uri}/maze").write(bundle.locate(packed.sha256), packed.data)
    run = spec.parse(remote_code.with_bundle(document, spec.Bundle(sha256=packed.sha256)))
    probe = """
from gala_worker.system.user_code.user_modules import import_object
names = ("maze_rl.env:Maze", "maze_rl:VERSION", "maze_walls:WALLS")
maze, *values = (import_object("id", name) for name in names)
print(maze().forks, *values)
"""
    pod = write_files(tmp_path / "pod", {names.PLAN_FILE: plan(run).to_json(), "probe.py": probe})
    variables = use_only_index(write_index(tmp_path / "index").as_uri(), os.environ) | {
        names.ENV_PLAN_FILE: str(pod / names.PLAN_FILE),
        names.ENV_OUTPUT_DIR: str(pod / "output"),
        "TMPDIR": str(pod),
        "PYTHONPATH": str(pod),
    }
    command = [sys.executable, "-P", "-m", "gala_worker.bootstrap", "probe"]
    done = subprocess.run(command, cwd=pod, env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "10 0.3 4\n"), done.stderr


def test_the_parts_of_a_mounted_bundle_are_joined_and_checked(tmp_path):
    arguments = write_plan(tmp_path, secretName="code", parts=2), tmp_path / "output", tmp_path / "mount"
    write_files(tmp_path / "mount", {"bundle.tar.gz": PACKED.data[:50]})
    with pytest.raises(UsageError, match=r"code-1 has no key bundle\.tar\.gz\.1"):
        bootstrap.set_up(*arguments)
    write_files(tmp_path / "mount", {"bundle.tar.gz.1": PACKED.data[51:]})
    with pytest.raises(UsageError, match="is not the run's code"):
        bootstrap.set_up(*arguments)
    write_files(tmp_path / "mount", {"bundle.tar.gz.1": PACKED.data[50:]})
    assert bundle.is_copy(PACKED.data, tmp_path / bootstrap.set_up(*arguments)[ENV_DIRECTORY])


def test_a_pod_waits_for_a_bundle_that_is_still_being_uploaded(tmp_path, monkeypatch):
    (tmp_path / "bucket").mkdir()
    arguments = write_plan(tmp_path), tmp_path / "output", tmp_path / "mount"
    with monkeypatch.context() as patch:
        patch.setattr(bootstrap, "DOWNLOAD_SECONDS", 0)
        with pytest.raises(UsageError, match="is missing"):
            bootstrap.set_up(*arguments)
    monkeypatch.setattr(bootstrap.time, "sleep", lambda seconds: upload(tmp_path))
    assert bundle.is_copy(PACKED.data, tmp_path / bootstrap.set_up(*arguments)[ENV_DIRECTORY])


@pytest.mark.processes
def test_a_pod_outlasts_an_outage_of_the_index_and_a_download_that_breaks_off(tmp_path, monkeypatch, caplog):
    folder, broken_off = write_index(tmp_path / "index"), Response(200, b"PK", headers=(("Content-Length", "900"),))
    faults = {"index.html": Response(503), "maze_prizes-1.0-py3-none-any.whl": broken_off}

    def respond(request):
        file = folder / (request.path + "index.html" * request.path.endswith("/")).lstrip("/")
        if file.name in faults:
            return faults.pop(file.name)
        return Response(200, file.read_bytes(), "text/html" if file.suffix == ".html" else "application/zip")

    upload(tmp_path)
    monkeypatch.setattr(bootstrap, "backoff_seconds", lambda *_: 0)
    with serve(respond) as index, mock.patch.dict(os.environ, use_only_index(index.url, os.environ), clear=True):
        os.environ["PIP_RESUME_RETRIES"] = "0"  # newer versions of pip would resume the download themselves
        variables = bootstrap.set_up(write_plan(tmp_path, requirements=["maze-prizes"]), tmp_path / "output", tmp_path)
    assert (tmp_path / variables[ENV_PACKAGES] / "maze_prizes.py").is_file()
    first, second = (line for line in caplog.messages if line.startswith("waiting for the package index"))
    assert "responds with 503" in first
    assert "maze_prizes-1.0" in second


def describe_pod(folder, server):
    """Return the variables of a pod whose bundle is on an S3 server."""
    plan_file = write_plan(folder, uri="s3://bucket/runs")
    paths = {names.ENV_PLAN_FILE: str(plan_file), names.ENV_OUTPUT_DIR: str(folder / "output")}
    return os.environ | s3_server.build_environment(server.url) | paths


@pytest.mark.parametrize(("status", "exit_code"), [(503, 1), (403, 2)])
def test_only_a_mistake_exits_with_2(tmp_path, monkeypatch, capsys, status, exit_code):
    monkeypatch.setattr(bootstrap, "OUTAGE_SECONDS", 0)
    monkeypatch.setattr(bootstrap.signal, "signal", lambda *_: None)
    monkeypatch.setattr(bootstrap.logging, "basicConfig", lambda **_: None)
    with serve(lambda request: Response(status)) as server, mock.patch.dict(os.environ, describe_pod(tmp_path, server)):
        assert bootstrap.main(["probe"]) == exit_code
    assert str(status) in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.processes
def test_a_waiting_pod_says_what_it_awaits_and_stops_on_sigterm(tmp_path):
    command = [sys.executable, "-P", "-m", "gala_worker.bootstrap", "probe"]
    with (
        serve(lambda request: Response(503)) as server,
        subprocess.Popen(command, env=describe_pod(tmp_path, server), stderr=subprocess.PIPE, text=True) as pod,
    ):
        line = pod.stderr.readline()
        pod.terminate()
        assert "waiting for the storage of the code bundle" in line
        assert pod.wait() == 128 + signal.SIGTERM
