"""`gala run` with `spec.storage`, from the outside: a real launcher with fake workers."""

from __future__ import annotations

import json
import shutil
import signal

import pytest

import s3_server
from gala import storage
from local_machine import DOCUMENT, Machine
from stored_runs import make_spec, read_run_file, read_run_files, store_folder, take_lease, write_checkpoint
from waiting import eventually

pytestmark = pytest.mark.processes

ENVIRONMENT = {"environment": {"id": "CartPole-v1", "simulators": 4}}


def use_storage(machine: Machine, uri: str | None = None, more: str = "") -> storage.Store:
    uri = uri or f"file://{machine.folder}/bucket"
    (machine.folder / "pole.yaml").write_text(f"{DOCUMENT}  storage: {{uri: '{uri}'}}\n{more}")
    return storage.open_store(f"{uri}/pole")


def read_until(launcher, words: str) -> None:
    assert any(words in line for line in launcher.stdout), launcher.stderr.read()


def test_a_run_outlives_its_folder_and_is_never_replaced(machine: Machine) -> None:
    store = use_storage(machine)
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    write_checkpoint(machine.run / "learner-0", 900_000)
    eventually(lambda: read_run_file(store, "learner-0/checkpoints/step-000000900000/state.json"))
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
    uid = machine.uid()
    assert json.loads(store.read("run.json"))["state"] == "stopped"
    assert not storage.RunFiles(store).sessions.open
    shutil.rmtree(machine.run.parent)

    before = store.list()
    for options, expected in ((["--set", "spec.seed=5"], "differs in spec.seed"), (["--force"], "never replaces")):
        code, _, error = machine.call(*options)
        assert (code, expected in error, "pole-2" in error) == (2, True, True), error
    assert store.list() == before
    assert not machine.run.parent.exists()

    machine.script("all", "finish")
    text = machine.wait_for_exit(machine.gala("--learners", "3"), 0)
    assert "at 900,000 steps" in text
    assert "pole resumes" in text
    assert f"stored          {store.uri}\n" in text
    assert (machine.uid(), len(machine.events(0, "started"))) == (uid, 2)
    for path in ("run.json", "plan.json", "conventions.json", "final/card.json", "learner-2/log.txt"):
        assert store.read(path) == (machine.run / path).read_bytes()

    code, _, error = machine.call("--output", "elsewhere")
    assert (code, "holds a finished run" in error) == (2, True), error


def test_a_killed_launcher_is_resumed_without_a_wait_and_stops_when_it_loses_the_lease(machine: Machine) -> None:
    store = use_storage(machine)
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    write_checkpoint(machine.run / "learner-0", 900_000)
    launcher.kill()
    launcher.wait()
    assert storage.RunFiles(store).sessions.open

    launcher = machine.gala()
    machine.wait_for_start(0, 1, times=2)
    store.write(".gala/claims/000002.json", b"{}")
    text = machine.wait_for_exit(launcher, 1)
    assert "another writer took over" in text
    assert "waiting up to" not in text
    assert json.loads(store.read("run.json"))["state"] == "running"


def test_a_folder_that_has_lost_a_takeover_says_so_and_is_refused(machine: Machine) -> None:
    store = use_storage(machine)
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    write_checkpoint(machine.run / "learner-0", 100)
    eventually(lambda: read_run_file(store, "learner-0/checkpoints/step-000000000100/state.json"))
    launcher.send_signal(signal.SIGSTOP)
    write_checkpoint(machine.run / "learner-0", 300)
    other = {"name": "pole", "spec": make_spec(**ENVIRONMENT), "uid": machine.uid(), "member": "launcher"}
    with storage.acquire(store, writer="other", times=storage.LeaseTimes(expiry=0), **other) as lease:
        write_checkpoint(machine.folder / "other", 200)
        (machine.folder / "other/metrics.jsonl").write_text("{}\n")
        store_folder(lease, machine.folder / "other")
    before = read_run_files(store.uri)
    launcher.send_signal(signal.SIGCONT)
    assert "another writer took over" in machine.wait_for_exit(launcher, 1).splitlines()[-1]
    code, _, error = machine.call()
    assert (code, "has trained separately" in error) == (2, True), error
    assert storage.read_claim(store).writer == "other"
    after = read_run_files(store.uri)
    assert all(after.get(path) == before.get(path) for path in {*before, *after} if path.startswith("learner-"))


def test_a_clusters_run_resumes_with_its_uid_and_conventions(machine: Machine) -> None:
    store = use_storage(machine)
    fields = ENVIRONMENT | {"gossip": {"tls": {"secretName": "certificates"}}}
    with take_lease(store.uri, "of-the-cluster", member="learner-1", fields=fields, conventions=1) as lease:
        write_checkpoint(machine.folder / "pod", 900_000)
        mirror = storage.Mirror(lease, machine.folder / "pod", prefix="learner-1", keep=2)
        assert mirror.flush()
        mirror.close()
    machine.script("all", "finish")
    assert "pole resumes" in machine.wait_for_exit(machine.gala(), 0)
    assert machine.uid() == "of-the-cluster"
    assert '"conventions": 2' not in "".join(file.read_text() for file in machine.run.glob("conventions.json"))


def test_a_folder_does_not_adopt_another_run_of_the_same_spec(machine: Machine) -> None:
    store = use_storage(machine)
    with take_lease(store.uri, fields=ENVIRONMENT):
        store.write("learner-0/metrics.jsonl", b"{}\n")
    write_checkpoint(machine.run / "learner-0", 5)
    (machine.run / "run.json").write_text('{"uid": "local", "state": "stopped", "startTime": 0, "wallSeconds": 1}')
    code, _, error = machine.call()
    assert (code, "hold different runs" in error) == (2, True), error
    assert not (machine.run / "learner-0/metrics.jsonl").exists()


def test_an_outage_is_shown_and_success_waits_for_the_storage(machine: Machine) -> None:
    store = use_storage(machine)

    def point_bucket_at(target: str) -> None:
        (machine.folder / "link").symlink_to(target)
        (machine.folder / "link").rename(machine.folder / "bucket")

    (machine.folder / "disk").mkdir()
    point_bucket_at("disk")
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    write_checkpoint(machine.run / "learner-0", 900_000)
    eventually(lambda: read_run_file(store, "learner-0/checkpoints/step-000000900000/state.json"))
    point_bucket_at("pole.yaml")  # not a folder, so every request fails
    read_until(launcher, "uploads are retried")
    machine.script("all", "finish")
    eventually(lambda: machine.record()["state"] == "finished")
    launcher.send_signal(signal.SIGINT)
    text = machine.wait_for_exit(launcher, 130)
    assert "the same command stores them" in text
    assert "has reached" not in text

    point_bucket_at("disk")
    machine.wait_for_exit(machine.gala(), 0)
    assert store.size("final/card.json")


def test_the_start_check_leaves_no_folder(machine: Machine, s3, monkeypatch) -> None:
    use_storage(machine, "s3://absent/runs")
    code, _, error = machine.call()
    assert (code, "bucket absent does not exist" in error) == (2, True), error

    use_storage(machine, s3.uri)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "mistyped")
    code, _, error = machine.call()
    assert (code, "access is denied" in error, error.count("\n")) == (2, True, 1), error
    assert s3_server.ACCESS_KEY not in error

    use_storage(machine, f"file://{machine.folder}/runs")
    code, _, error = machine.call()
    assert (code, "overlaps" in error) == (2, True), error
    assert not machine.run.parent.exists()


def test_the_code_is_stored_and_a_live_run_can_still_be_resized(machine: Machine) -> None:
    (machine.folder / "source").mkdir()
    (machine.folder / "source/maze.py").write_text("SIZE = 3\n")
    store = use_storage(machine, more="  code: {path: source}\n")
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    assert machine.events(0)[0]["env"]["GALA_CODE_DIR"] == str(machine.folder / "source")
    code, out, error = machine.call("--learners", "3")
    assert (code, "spec.learners 2 -> 3" in out, "spec.code" in out) == (0, True, False), error
    machine.wait_for_start(2)
    machine.script("all", "finish")
    machine.wait_for_exit(launcher, 0)
    sha256 = json.loads(store.read("plan.json"))["spec"]["code"]["bundle"]["sha256"]
    assert list(store.list("code")) == [f"code/{sha256}.tar.gz"]
