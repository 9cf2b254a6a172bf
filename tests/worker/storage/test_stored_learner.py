"""A learner in a cluster with `spec.storage`: in process, with a scripted algorithm and a real S3 server."""

from __future__ import annotations

import json
import logging
import shutil
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from gala import names, storage
from gala.errors import SupersededError, UsageError
from gala.formats import conventions
from gala.plan import RunPlan
from gala.run_folder.rundir import RunDirectory
from gala_worker.checkpointing import best_model, checkpoint, model_file
from gala_worker.checkpointing.state import ACTION_GENERATOR
from gala_worker.learner import startup
from gala_worker.observability.health import LearnerHeartbeat
from gala_worker.observability.server import StatusServer
from gala_worker.storage import log_copy
from gala_worker.storage.learner import LearnerStorage, acquire_lease
from gala_worker.system.network.loop_thread import LoopThread
from storage_link import open_link
from stored_runs import read_run_file
from waiting import eventually
from worker_harness import STEPS_PER_UPDATE, ScriptedAlgorithm, WorkerHarness, over_after

HOLD = 600
SECONDS = 120


class Pods(WorkerHarness):
    """Runs workers as pods without volumes: each starts with an empty folder."""

    def __init__(self, folder, monkeypatch, uri):
        super().__init__(folder, monkeypatch)
        self.uri = uri
        self.store = storage.open_store(f"{uri}/led")
        conventions.mark_new_run(folder)

    def write_plan(self, *, uid="uid-1", **spec):
        made = super().write_plan(**{"storage": {"uri": self.uri}, **spec})
        (self.folder / "plan.json").write_text(made.to_json().replace("uid-1", uid))
        return made

    def start(self, after_step, *, rank=0):
        shutil.rmtree(self.folder / "led", ignore_errors=True)
        return self.run(after_step, rank=rank, hold=HOLD)

    def train(self, updates, *, rank=0, on_first=lambda algorithm, counters: None):
        """Make `updates` in a new pod, which is then stopped."""
        made = []

        def after_step(algorithm, counters):
            if not made:
                on_first(algorithm, counters)
            made.append(counters.updates)
            if len(made) == updates:
                self.worker.stop()

        assert not self.start(after_step, rank=rank)

    def status(self):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.ports[1]}/status", timeout=SECONDS) as response:
                return json.load(response)
        except OSError:
            return {}

    def stored_starts(self, rank=0):
        records = map(json.loads, read_run_file(self.store, f"learner-{rank}/metrics.jsonl").splitlines())
        return [(each["event"], each["globalSteps"]) for each in records if "uid" in each]

    def stored_checkpoints(self):
        return sorted(
            {int(path.split("/")[2][5:]) for path in storage.RunFiles(self.store, "learner-0/checkpoints").files}
        )


@pytest.fixture
def link(s3, monkeypatch):
    with open_link(s3.port, monkeypatch) as link:
        yield link


@pytest.fixture
def pods(tmp_path, monkeypatch, s3, link):
    return Pods(tmp_path, monkeypatch, s3.uri)


@pytest.fixture
def background(pods, link):
    """Runs a function on another thread; its worker is stopped after the test."""
    with ThreadPoolExecutor(1) as pool:
        yield pool.submit
        link.is_cut = False
        if pods.worker is not None:
            pods.worker.stop()


def save_best(algorithm, score):
    flat, plan = algorithm.setup.flat, algorithm.plan
    record = {"uid": plan.run_uid, "globalSteps": 10, "evaluation": {"meanReturn": score}}
    best_model.save_if_better(algorithm.setup.learner_dir, flat, flat.vector, plan, record)


def test_a_stopped_learner_has_stored_its_files_and_a_new_pod_goes_on_from_them(pods, tmp_path):
    pods.write_plan(checkpoint={"everySteps": 10, "keep": 2})
    pods.train(3, on_first=lambda *_: print("from the first pod"))  # noqa: T201 an environment may print
    pods.train(2, on_first=lambda *_: print("from the second pod"))  # noqa: T201
    assert pods.stored_starts() == [("seeded", 0), ("resumed", 30)]
    assert pods.stored_checkpoints() == [40, 50]
    assert read_run_file(pods.store, "learner-0/log.txt") == b"from the first pod\nfrom the second pod\n"
    assert len(storage.RunFiles(pods.store, "learner-0/tensorboard").files) == 2
    files = storage.RunFiles(pods.store, "learner-0")  # all are at their own paths too, and no pruned checkpoint is
    assert {path: pods.store.read(path) for path in pods.store.list("learner-0")} == {
        path: files.read(path) for path in list(files.files)
    }
    assert storage.RunFiles(pods.store).sessions.open == {}
    storage.download_run(pods.store.uri, tmp_path / "laptop", checkpoints="newest")
    directory = RunDirectory(tmp_path / "laptop")
    assert (directory.read_record().state, directory.saved_steps()) == ("running", 50)
    assert directory.read_run().spec == directory.read_plan().spec
    assert conventions.read(directory.path) == conventions.CURRENT


def test_another_galarun_resumes_a_stored_run_under_its_former_defaults(pods):
    pods.write_plan(algorithm="GALA-PPO", hyperparameters={"epochs": 4, "clipRange": 0.1})
    pods.train(1)
    pods.write_plan(algorithm="GALA-PPO", uid="uid-2")
    (pods.folder / names.UNSET_FILE).write_text("epochs\nlearning_rate")  # the document sets clipRange
    pods.train(1)
    stored = RunPlan.from_json(read_run_file(pods.store, "plan.json").decode())
    for plan in (pods.algorithm.setup.plan, stored):
        hyper = plan.spec.hyperparameters
        assert (plan.run_uid, hyper.epochs, hyper.clip_range, hyper.learning_rate) == ("uid-2", 4, 0.2, 3e-4)


def test_under_gala_run_a_learner_leaves_the_storage_to_its_launcher(pods):
    pods.write_plan()
    assert pods.run(over_after(1))
    assert pods.store.list() == {}


def test_a_new_rank_of_a_continued_run_starts_from_the_newest_checkpoint_and_the_best_model_is_kept(pods, monkeypatch):
    def mark(algorithm, counters):
        algorithm.setup.flat.vector.fill_(0.5)
        save_best(algorithm, 7.0)

    pods.write_plan(learners=1, uid="laptop")
    pods.train(3, on_first=mark)
    pods.write_plan(learners=2)
    resumed = []
    monkeypatch.setattr(ScriptedAlgorithm, "begin", lambda self, _, counters: resumed.append(dict(counters.progress)))
    monkeypatch.setattr(ScriptedAlgorithm, "resume", lambda self, tensors: resumed.append(ACTION_GENERATOR in tensors))
    pods.train(1, rank=1)
    assert resumed == [False, {0: 30}]
    assert pods.stored_starts(1) == [("resumed", 30)]
    assert torch.all(pods.algorithm.setup.flat.vector == 0.5)
    assert json.loads(pods.store.read("plan.json"))["runUid"] == "uid-1"

    def wait_for_run_best(*_):
        eventually(lambda: b"uid-1" in (pods.store.read("best/model.json") or b""), SECONDS)

    pods.train(1, on_first=wait_for_run_best)
    record = model_file.load_model(pods.learner() / best_model.MODEL).record
    assert (record["uid"], record["evaluation"]["meanReturn"]) == ("uid-1", 7.0)


def test_a_different_run_of_the_same_name_is_refused_and_changes_nothing(pods):
    pods.write_plan()
    pods.train(1)
    before = pods.store.list()
    pods.write_plan(uid="uid-2", environment={"id": "Acrobot-v1", "simulators": 2})
    with pytest.raises(UsageError, match="holds a different run"):
        pods.train(1)
    assert pods.store.list() == before


def test_a_learner_gives_way_to_a_newer_process_of_its_rank(pods):
    plan = pods.write_plan()
    old = LearnerStorage(plan, 0, pods.folder / "old", 1)
    old.connect(give_up=lambda: False)
    (pods.folder / "old/learner-0/log.txt").write_text("old\n")
    assert old.flush(give_up=lambda: False)
    acquire_lease(pods.store, plan, "learner-0", 2).release()
    (pods.folder / "old/learner-0/log.txt").write_text("old\nlate\n")
    with pytest.raises(SupersededError):
        old.flush(give_up=lambda: False)
    with pytest.raises(SupersededError):
        old.check()
    old.close()
    with pytest.raises(SupersededError):
        pods.train(1)  # of incarnation 1
    assert read_run_file(pods.store, "learner-0/log.txt") == b"old\n"


def test_wrong_credentials_are_a_usage_error_at_the_start(pods, monkeypatch):
    pods.write_plan()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(UsageError, match="access is denied"):
        pods.train(1)


def test_a_learner_that_crashes_stores_its_checkpoint_and_the_error(pods):
    def crash(algorithm, counters):
        raise ValueError("the simulator broke")

    pods.write_plan()
    with pytest.raises(ValueError, match="broke"):
        pods.start(crash)
    assert pods.stored_checkpoints() == [STEPS_PER_UPDATE]
    assert b"ValueError: the simulator broke" in read_run_file(pods.store, "learner-0/log.txt")


def test_a_pod_that_starts_in_an_outage_trains_from_a_peer_and_keeps_the_stored_history(
    pods, link, background, monkeypatch
):
    pods.write_plan()
    pods.train(3, on_first=lambda algorithm, _: save_best(algorithm, 7.0))
    state = checkpoint.load(checkpoint.list_checkpoints(pods.learner() / "checkpoints")[0])
    del state.tensors[ACTION_GENERATOR]
    answers = iter([None, None, checkpoint.dumps(state)])
    monkeypatch.setattr(ScriptedAlgorithm, "fetch_state", lambda *_, **__: next(answers))
    monkeypatch.setattr(startup, "OUTAGE_POLL_SECONDS", 0.0)

    def finish(algorithm, counters):
        save_best(algorithm, 3.0)
        algorithm.over = counters.updates == 5

    link.is_cut = True
    done = background(pods.start, finish)
    eventually(lambda: "results" in pods.status(), SECONDS)
    status = pods.status()
    assert (status["globalSteps"], status["storage"]["healthy"], status["storage"]["flushed"]) == (50, False, False)
    assert "unreachable" in status["storage"]["message"]
    urllib.request.urlopen(f"http://127.0.0.1:{pods.ports[1]}/release", b"", timeout=SECONDS).close()
    link.is_cut = False
    assert done.result(SECONDS)
    assert pods.stored_starts() == [("seeded", 0), ("joined", 30)]
    assert json.loads(read_run_file(pods.store, "learner-0/final/model.json"))["globalSteps"] == 50
    assert json.loads(read_run_file(pods.store, "learner-0/best/model.json"))["evaluation"]["meanReturn"] == 7.0


def test_without_a_peer_a_pod_waits_for_the_storage_and_a_stop_ends_with_the_grace_period(
    pods, link, background, caplog
):
    pods.write_plan()
    pods.train(3)
    pods.write_plan(worker={"gpus": 0, "podTemplate": {"spec": {"terminationGracePeriodSeconds": 1}}})
    link.is_cut = True
    steps = []

    def stop_in_outage(algorithm, counters):
        steps.append(counters.global_steps)
        link.is_cut = True
        pods.worker.stop()

    done = background(pods.start, stop_in_outage)
    eventually(lambda: pods.status().get("storage", {}).get("healthy") is False, SECONDS)
    assert pods.status()["state"] == "starting"
    link.is_cut = False
    assert done.result(SECONDS) is False
    assert steps == [40]
    assert "last files are not stored" in caplog.text


def test_a_pretrained_model_comes_from_a_uri_and_errors_name_the_uri(pods, tmp_path):
    pods.write_plan()
    assert pods.run(lambda algorithm, _: (algorithm.setup.flat.vector.fill_(0.5), setattr(algorithm, "over", True)))
    source = storage.open_store(f"{pods.uri}/earlier")
    source.upload("final/model.safetensors", pods.learner() / "final/model.safetensors")
    source.write("best/model.safetensors", b"damaged")

    def start_from(uri):
        shutil.rmtree(tmp_path / "led")
        pods.write_plan(policy={"pretrained": uri})
        pods.run(over_after(1))

    start_from(source.uri)
    assert pods.events()[0]["event"] == "pretrained"
    assert torch.all(pods.algorithm.setup.flat.vector == 0.5)
    assert conventions.read_inherited(tmp_path / "led", "uid-1") == conventions.CURRENT
    with pytest.raises(UsageError, match=f"spec.policy.pretrained: {source.uri}/best is truncated or not a model"):
        start_from(f"{source.uri}/best")
    with pytest.raises(UsageError, match=f"spec.policy.pretrained: there is no model at {pods.uri}/other"):
        start_from(f"{pods.uri}/other")


def test_the_copy_of_the_log_has_each_record_of_a_worker_and_of_its_libraries_once(tmp_path):
    program = """
import logging, sys
from gala_worker.storage.log_copy import copy_output
from gala_worker.system.user_code.user_program import configure_logging

configure_logging(logging.INFO, "%(message)s")
with copy_output(sys.argv[1]):
    logging.getLogger("gala_worker.results").info("own")
    logging.getLogger("library").warning("other")
logging.getLogger("gala").info("later")
"""
    done = subprocess.run([sys.executable, "-c", program, tmp_path / "log.txt"], capture_output=True, text=True)
    assert (done.stderr, (tmp_path / "log.txt").read_text()) == ("own\nother\nlater\n", "own\nother\n")


def test_the_copy_of_the_log_has_log_records_and_is_bounded(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(log_copy, "MAX_BYTES", 20)
    monkeypatch.setattr(logging.getLogger(), "handlers", [logging.StreamHandler()])
    with log_copy.copy_output(tmp_path / "log.txt"):
        for _ in range(5):
            logging.warning("12345678")
    assert capsys.readouterr().err == "12345678\n" * 5
    assert (tmp_path / "log.txt").read_text().splitlines()[:2] == ["12345678"] * 2
    assert (tmp_path / "log.txt").read_text().endswith("8\n\nthis copy of the log ends at 20 bytes; see kubectl logs\n")


def test_in_an_outage_a_rank_of_a2c_starts_without_a_state_only_if_another_rank_has_one(pods):
    loop, status = LoopThread(), {"uid": "uid-1", "state": "starting"}
    plan = pods.write_plan(algorithm="A2C")
    other = StatusServer(
        plan.learner(1).address.http, status=lambda: status, exposition=bytes, heartbeat=LearnerHeartbeat()
    )
    of_a2c, of_gala = (LearnerStorage(each, 0, pods.folder) for each in (plan, pods.write_plan()))
    assert not of_a2c.will_get_state_later()
    loop.run(other.start())
    try:
        assert not of_a2c.will_get_state_later()
        status["globalSteps"] = 30
        assert (of_a2c.will_get_state_later(), of_gala.will_get_state_later()) == (True, False)
    finally:
        loop.run(other.stop())
        loop.stop()


def test_frozen_weights_are_stored_once_and_reach_a_new_pod(pods, monkeypatch):
    environment = {"id": "network_cases:Bit", "simulators": 2}
    pods.write_plan(
        environment=environment, policy={"network": "encoder_cases:Backbone"}, checkpoint={"everySteps": 10}
    )
    seen = []

    def note(algorithm, counters):
        seen.append(algorithm.setup.flat.tensors()["trunk.body.2.weight"])

    pods.train(2, on_first=note)
    monkeypatch.setenv("NO_HUB", "1")
    pods.train(1, on_first=note)
    assert pods.stored_starts() == [("seeded", 0), ("resumed", 20)]
    assert torch.equal(*seen)
    assert [key[:7] for key, each in pods.store.list("").items() if each.size > 1_000_000] == ["frozen/"]
