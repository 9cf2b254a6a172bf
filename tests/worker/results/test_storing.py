"""The results pipeline of a run with `spec.storage`, with real learners' servers and a real S3 server."""

from __future__ import annotations

import json
import shutil
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from ended_run import write_learner
from finished_learners import QUICK, finished_run
from gala import storage
from gala.errors import SupersededError
from gala.formats import traces
from gala.formats.model_card import hash_model
from gala.spec import Storage
from gala_worker.checkpointing import model_file
from gala_worker.results import pipeline, report_process, storing
from gala_worker.results.hosted import HostedResults
from gala_worker.results.server import PipelineStatus, ResultsServer
from gala_worker.storage.learner import acquire_lease
from pod_access import IN_POD
from storage_link import open_link
from stored_runs import store_folder
from waiting import eventually

pytestmark = pytest.mark.usefixtures("one_compute_thread")
SECONDS = 120


@pytest.fixture
def link(s3, monkeypatch):
    with open_link(s3.port, monkeypatch) as link:
        yield link


@pytest.fixture
def run(tmp_path, s3, link, monkeypatch):
    """Three finished learners that have stored their files."""
    monkeypatch.setattr(storing, "POLL_SECONDS", 0.01)
    with finished_run(tmp_path) as run:
        run.plan = replace(run.plan, spec=run.plan.spec.model_copy(update={"storage": Storage(uri=s3.uri)}))
        run.directory.mkdir()
        run.store = storage.open_store(f"{s3.uri}/tiny")
        run.keep_best(2, 9.0)
        with acquire_lease(run.store, run.plan, "learners") as lease:
            mirror = storage.Mirror(lease, tmp_path / "disk-2", keep=1)
            assert mirror.flush(SECONDS)
            mirror.close()
        yield run


def release(run, results):
    """Return the status of POST /release to a results pod, and whether the pod would exit."""
    released = threading.Event()
    server = ResultsServer("127.0.0.1:0", results, released, IN_POD)
    run.loop.run(server.start())
    try:
        response = urllib.request.urlopen(f"http://127.0.0.1:{server.port}/release", b"", timeout=SECONDS)
    except urllib.error.HTTPError as error:
        response = error
    response.close()
    run.loop.run(server.stop())
    return response.status, released.is_set()


def test_the_result_is_ready_only_after_an_outage_and_the_learners_last_uploads(run, s3, link, tmp_path, monkeypatch):
    for learner in run.learners:
        learner.hold()
    flushed = {"healthy": True, "flushed": False}
    status = {"state": "finished", "uid": "uid-1", "storage": flushed}
    monkeypatch.setattr(run.learners[1].server, "_status", lambda: status)
    (run.directory / "code").mkdir()
    (run.directory / "code" / "ab12.tar.gz").write_bytes(b"bundle")
    results = PipelineStatus(run.plan)
    link.is_cut = True
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(pipeline.make_result, run.directory, run.plan, results, QUICK)
        try:
            eventually(lambda: results.status()["state"] == "storing", SECONDS)
            assert (results.status()["uri"], results.status()["storage"]["healthy"]) == (None, False)
            assert release(run, results) == (409, False)
            link.is_cut = False
            eventually(lambda: "waiting for learner 1" in results.status()["message"], SECONDS)
            assert (results.status()["state"], run.store.size("run.json")) == ("storing", None)
        finally:
            link.is_cut = False
            flushed["flushed"] = True
        assert done.result(SECONDS)
    ready = results.status()
    assert (ready["state"], ready["uri"]) == ("ready", f"{s3.uri}/tiny/final/model.safetensors")
    assert release(run, results) == (204, True)
    assert hash_model(storage.download_model(ready["uri"], tmp_path / "model")) == ready["sha256"]
    assert json.loads(run.store.read("final/card.json")) == ready["card"]
    assert json.loads(run.store.read("run.json"))["state"] == "finished"
    assert run.store.list().keys() >= {"best/model.safetensors", "report.html", "plan.json", "code/ab12.tar.gz"}

    # A pod that replaces this one makes no other model.
    monkeypatch.setattr(pipeline, "finalize", None)
    again = PipelineStatus(run.plan)
    assert pipeline.make_result(tmp_path / "replacement", run.plan, again, QUICK)
    assert again.status() == ready
    assert run.store.read("learner-2/metrics.jsonl") == (run.learners[2].directory / "metrics.jsonl").read_bytes()


def test_a_stored_result_is_replaced_if_the_learners_have_trained_on(run, tmp_path, monkeypatch):
    """A restored run keeps its uid, and `finishAtSteps` may end it again at the same total."""
    monkeypatch.setattr(storing, "write_report", print)
    (tmp_path / "first").mkdir()
    for learner in run.learners:
        learner.hold()
    assert pipeline.make_result(tmp_path / "first", run.plan, PipelineStatus(run.plan), QUICK)
    first = json.loads(run.store.read("final/card.json"))
    for learner in run.learners[:2]:
        run.export(learner.directory, learner.rank, 2.0, run.make_plan("uid-1", steps=1100))
        learner.hold()
    run.learners[2].stop()  # its old model is stored
    results = PipelineStatus(run.plan)
    assert pipeline.make_result(run.directory, run.plan, results, QUICK)
    card = json.loads(run.store.read("final/card.json"))
    assert (card["globalSteps"], card["averaged"], card) == (1100, [0, 1], results.status()["card"])
    assert first["sha256"] != card["sha256"] == hash_model(storage.download_model(run.store.uri, tmp_path / "model"))


def test_the_stored_checkpoint_of_a_late_learner_that_trained_apart_can_be_the_final_model(run, monkeypatch):
    monkeypatch.setattr(storing, "write_report", print)
    for learner in run.learners[::2]:
        write_learner(learner.directory, run, learner.rank, 0.0, {0: 500, 2: 500}, -420.0, is_finished=True)
        learner.hold()
    late = run.learners[1].directory
    shutil.rmtree(late / "final")
    write_learner(late, run, 1, 1.0, {1: 900}, -251.0)
    with acquire_lease(run.store, run.plan, "learner-1", 1) as lease:
        store_folder(lease, late, prefix="learner-1")
    results = PipelineStatus(run.plan)
    assert pipeline.make_result(run.directory, run.plan, results, QUICK)
    assert (results.status()["card"]["averaged"], results.status()["card"]["trainedApart"]) == ([1], [0, 2])


def test_a_lost_rank_is_not_awaited_its_old_model_is_left_out_and_it_stores_nothing_more(run):
    lost = run.learners[1]
    lost.stop()
    for learner in (run.learners[0], run.learners[2]):
        learner.hold()
    run.export(lost.directory, 1, 0.0, run.make_plan("uid-1", steps=990))  # before the run was extended
    patient = replace(QUICK, learner_seconds=3600, lost_ranks=frozenset({1}))
    with acquire_lease(run.store, run.plan, "learner-1", 1) as lease:
        store_folder(lease, lost.directory, prefix="learner-1")
        results = PipelineStatus(run.plan)
        assert pipeline.make_result(run.directory, run.plan, results, patient, incarnation=5)
        assert results.status()["card"]["averaged"] == [0, 2]
        with pytest.raises(SupersededError):
            lease.confirm()
    with pytest.raises(SupersededError):
        pipeline.make_result(run.directory, run.plan, results, patient, incarnation=4)

    # A replacement does not take a damaged result, nor the model of a process that has been replaced since.
    run.store.write("final/model.safetensors", b"damaged")
    run.export(lost.directory, 1, 0.0)
    with acquire_lease(run.store, run.plan, "learner-1", 2) as lease:
        store_folder(lease, lost.directory, prefix="learner-1")
    acquire_lease(run.store, run.plan, "learner-1", 3).release()
    assert pipeline.make_result(run.directory.with_name("again"), run.plan, results, patient, incarnation=6)
    card = json.loads(run.store.read("final/card.json"))
    assert (card["averaged"], card["sha256"]) == (
        [0, 2],
        hash_model(storage.download_model(run.store.uri, run.directory)),
    )


def test_a_learner_that_has_gone_is_read_from_the_storage_and_one_that_is_refused_is_not_awaited(
    run, monkeypatch, caplog
):
    refused = {"state": "finished", "uid": "uid-1", "storage": {"healthy": False, "flushed": False}}
    monkeypatch.setattr(run.learners[1].server, "_status", lambda: refused)
    monkeypatch.setattr(storing, "STUCK_SECONDS", 0.0)
    monkeypatch.setattr(report_process, "MEMORY_SHARE", 0.0)  # and a report that lacks memory costs only the report
    for learner in run.learners[:2]:
        learner.hold()
    run.learners[2].stop()
    results = PipelineStatus(run.plan)
    assert pipeline.make_result(run.directory, run.plan, results, QUICK)
    assert results.status()["card"]["averaged"] == [0, 1, 2]
    best = storage.download_model(f"{run.store.uri}/best", run.directory / "stored")
    assert model_file.load_model(best).record["rank"] == 2
    assert run.store.size("report.html") is None
    assert "without a report: RunError: its process ended with exit code" in caplog.text


def test_a_pod_that_dies_of_the_report_has_stored_the_result_and_the_next_writes_none(run, monkeypatch):
    attempts = []

    def die(*arguments):
        attempts.append(arguments)
        raise SystemExit(137)

    monkeypatch.setattr(storing, "write_report", die)
    for learner in run.learners:
        learner.hold()
    with pytest.raises(SystemExit):
        pipeline.make_result(run.directory, run.plan, PipelineStatus(run.plan), QUICK)
    stored = hash_model(storage.download_model(run.store.uri, run.directory / "stored"))

    results = PipelineStatus(run.plan)
    assert pipeline.make_result(run.directory.with_name("replacement"), run.plan, results, QUICK)
    assert (results.status()["sha256"], len(attempts)) == (stored, 1)


def test_the_traces_are_stored_and_reach_a_replacement(run, monkeypatch):
    monkeypatch.setattr(storing, "write_report", print)
    for learner in run.learners:
        learner.hold()
    (run.directory / "final").mkdir(parents=True, exist_ok=True)
    card = {traces.SHA256: traces.write_traces(run.directory, episodes := [{"role": "worst"}])}
    for folder in (run.directory, run.directory.with_name("replacement")):
        assert pipeline.make_result(folder, run.plan, PipelineStatus(run.plan), QUICK)
    with storage.copy_for_report(run.store.uri) as copy:
        assert traces.read_traces(copy, card) == traces.read_traces(folder, card) == episodes


def test_a_hosting_learner_reports_a_refusal_as_a_failure(run, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    results = HostedResults(run.plan, run.directory)
    results.start()
    eventually(lambda: results.status()["state"] == "failed", SECONDS)
    assert "access is denied" in results.status()["message"]
