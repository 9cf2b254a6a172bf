"""Callbacks, patience and trackers in `gala run`: with a real MLflow server, and with Weights & Biases offline."""

import gzip
import json
import os
import re
import signal
import struct
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml

from gala import storage
from gala.plan import plan
from gala.processes import trackers
from gala.spec import Tracking
from gala_worker.learner import worker
from gala_worker.results import pipeline
from gala_worker.results.download import DownloadTimeouts
from gala_worker.results.server import PipelineStatus
from local_run import a_run
from ports import free_ports
from scripted_server import Response, serve
from tracker_servers import NOWHERE, MlflowApi, build_mlflow_command
from waiting import eventually
from worker_harness import WorkerHarness

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def mlflow(tmp_path_factory):
    folder, (port,) = tmp_path_factory.mktemp("mlflow"), free_ports(1)
    with (folder / "log.txt").open("wb") as log:
        command = build_mlflow_command(folder, "127.0.0.1", port)
        server = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log, start_new_session=True)
    try:
        api = MlflowApi(f"http://127.0.0.1:{port}")
        eventually(lambda: server.poll() is not None or api.is_ready(), 300)
        assert server.poll() is None, (folder / "log.txt").read_text()
        yield api
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def read_wandb_records(file):
    """Return the records of an offline run. The file is a LevelDB log of protobuf messages."""
    from wandb.proto.wandb_internal_pb2 import Record

    data, position, message, records = file.read_bytes(), 7, b"", []
    while position + 7 <= len(data):
        if (left := -position % 32768) and left < 7:
            position += left
            continue
        length, kind = struct.unpack_from("<HB", data, position + 4)
        message += data[position + 7 : position + 7 + length]
        position += 7 + length
        if kind in (1, 4):  # a whole message, or its last part
            records.append(Record.FromString(message))
            message = b""
    return records


def to_dict(items):
    return {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}


@pytest.mark.learning
def test_the_curriculum_opens_the_lock_and_its_tracker_is_sent_the_run_after_an_outage(live_run, mlflow):
    document = yaml.safe_load((ROOT / "examples/curriculum.yaml").read_text())
    document["spec"] |= {"tracking": {"mlflow": {"experiment": "late"}}, "totalSteps": 10**7}
    run = live_run(document, env={"PYTHONPATH": str(ROOT), "MLFLOW_TRACKING_URI": NOWHERE})
    assert run.process.wait(500) == 0, run.log.read_text()
    assert run.card()["evaluation"]["greedy"]["meanReturn"] == 1
    assert max(run.records(rank, "train")[-1]["measures"]["level"] for rank in (0, 1)) == 12
    log = run.log.read_text()
    assert "the callback examples.curriculum:Curriculum has asked for the end" in log
    assert "MLflow cannot be updated" in log
    assert f"python -m gala_worker.tracking mlflow {run.directory}" in log

    command = [sys.executable, "-m", "gala_worker.tracking", "mlflow", run.directory]
    subprocess.run(command, env=os.environ | {"MLFLOW_TRACKING_URI": mlflow.uri}, check=True, capture_output=True)
    (tracked,) = mlflow.list_runs("late")
    assert (tracked["status"], tracked["metrics"]["final/return_greedy"]) == ("FINISHED", 1)
    assert max(value for _, value in mlflow.read_curve(tracked, "measures/level")) == 12


def test_one_tracked_run_outlives_a_killed_learner_and_a_resume_until_it_stops_improving(live_run, mlflow, tmp_path):
    spec = {
        "environment": {"id": "slow_pole:SlowPole-v0", "simulators": 2, "kwargs": {"max_episode_steps": 3}},
        "learners": 2,
        "totalSteps": 10**9,
        "evaluation": {"everySteps": 10**8, "episodes": 1},
        "tracking": {"mlflow": {"uri": mlflow.uri}, "wandb": {"project": "poles"}},
    }
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "kept"}, "spec": spec}
    env = {f"WANDB_{name}_DIR": str(tmp_path) for name in ("DATA", "CACHE", "CONFIG")} | {"STEP_SECONDS": "0.02"}
    run = live_run(document, env=env)

    def read_steps(key):
        return [steps for tracked in mlflow.list_runs("gala") for steps, _ in mlflow.read_curve(tracked, key)]

    def wait_for_point(rank, after):
        key = f"learners/{rank}/return"
        # One request a second, because polling faster would take the cores from the learners.
        run.until(lambda: time.sleep(1) or max(read_steps(key), default=0) > after, f"a live point of {key}")

    wait_for_point(0, 0)
    os.kill(run.pid(0), signal.SIGKILL)
    run.until(lambda: len(run.events(0, "started")) == 2, "learner 0 is back")
    wait_for_point(0, run.records(0, "train")[0]["globalSteps"])
    assert [tracked["status"] for tracked in mlflow.list_runs("gala")] == ["RUNNING"]
    assert run.stop() == 130
    assert [tracked["status"] for tracked in mlflow.list_runs("gala")] == ["KILLED"]

    # No policy can drop the pole within three steps, so no evaluation improves on the first.
    changes = ("--set=spec.evaluation.everySteps=100", "--set=spec.evaluation.patience=2")
    resumed = live_run(document, *changes, f"--output={run.directory.parent}", env=env)
    assert resumed.process.wait(300) == 0, resumed.log.read_text()
    assert "has not improved within evaluation.patience (2)" in resumed.log.read_text()

    records = [record for rank in (0, 1) for record in run.records(rank, "train")]
    expected = sorted(record["globalSteps"] for record in records if record["meanReturn"] is not None)
    (tracked,) = mlflow.list_runs("gala")
    assert (tracked["run_name"], tracked["status"], read_steps("return/training")) == ("kept", "FINISHED", expected)
    assert tracked["metrics"]["return/evaluation_greedy"] == tracked["metrics"]["final/return_greedy"] == 3
    assert (tracked["params"]["evaluation.everySteps"], tracked["params"]["evaluation.patience"]) == ("100000000", "2")
    assert tracked["tags"]["gala.changed.evaluation.everySteps"] == "100"
    model = (run.directory / "final/model.safetensors").read_bytes()
    assert mlflow.read_artifact(tracked, "final/model.safetensors") == model

    sessions = [read_wandb_records(file) for file in sorted(run.directory.glob(".tracking/wandb/offline-*/*.wandb"))]
    starts = [next(record.run for record in session if record.HasField("run")) for session in sessions]
    assert [(each.run_id, each.project, each.display_name) for each in starts] == [
        (run.card()["uid"], "poles", "kept")
    ] * 2
    logged = [record for session in sessions for record in session]
    rows = [to_dict(record.history.item) for record in logged if record.HasField("history")]
    assert sorted(row["global_steps"] for row in rows if "return/training" in row) == expected
    assert rows[-1]["final/return_greedy"] == 3
    assert to_dict(item for record in logged for item in record.config.update)["evaluation.patience"] == 2
    (artifact,) = (record.artifact for record in logged if record.HasField("artifact"))
    assert {entry.path for entry in artifact.manifest.contents} == {"model.safetensors", "card.json"}


def test_in_a_cluster_each_learner_reports_itself_and_the_results_pod_ends_the_run(tmp_path, monkeypatch):
    for name in ("TMPDIR", "WANDB_DATA_DIR", "WANDB_CACHE_DIR", "WANDB_CONFIG_DIR"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setattr(trackers, "STOP_SECONDS", 120.0)  # the learner is done before its client is imported
    monkeypatch.setattr(worker, "check_in_subprocess", lambda spec, rank, **_: None)
    harness = WorkerHarness(tmp_path, monkeypatch)
    tracking = {"wandb": {}, "mlflow": {}}  # MLflow has no address, which must not matter to the rest
    made = harness.write_plan(learners=1, totalSteps=10, evaluation={"episodes": 1}, tracking=tracking)

    def end_after_the_notice(algorithm, counters):
        eventually(lambda: "MLFLOW_TRACKING_URI" in str(harness.worker.learner.monitor.telemetry.notices), 120)
        algorithm.over = True

    assert harness.run(end_after_the_notice, hold=1)
    monkeypatch.setattr(pipeline, "_collect", lambda *arguments: {})
    assert pipeline.make_result(tmp_path / "led", made, PipelineStatus(made), DownloadTimeouts())
    learner, results = (
        read_wandb_records(*tmp_path.glob(f"gala-uid-1/{label}/wandb/offline-*/*.wandb"))
        for label in ("learner-0", "results")
    )
    for records, key, has_model in (
        (learner, "learning/parameter_norm", False),
        (results, "final/return_greedy", True),
    ):
        rows = [to_dict(record.history.item) for record in records if record.HasField("history")]
        assert {(row["global_steps"], key in row) for row in rows} == {(10, True)}
        assert any(record.HasField("artifact") for record in records) is has_model


def test_learners_that_both_create_the_run_keep_one_and_any_name_is_accepted(mlflow):
    program = """
import mlflow
source = Source(plan=plan, run_dir=Path())
first, search, misses = MlflowRun(source), mlflow.MlflowClient.search_runs, [[]]
mlflow.MlflowClient.search_runs = lambda *arguments: misses.pop() if misses else search(*arguments)
second = MlflowRun(source)  # its first search comes before the other's creation
assert not misses and first.url == second.url
second.configure({f"kwargs.a[{index}]": "x" * 9000 for index in range(150)})
second.send([Row(1, 1.0, {f"measures//../a+{index}": 1.0 for index in range(1200)})], {0: {"7": 3}})
assert MlflowRun(source).sent == {0: {"7": 3}}
"""
    run_client(program, {"uri": mlflow.uri, "experiment": "race"})
    (tracked,) = mlflow.list_runs("race")
    assert (len(tracked["params"]), len(tracked["metrics"])) == (150, 1200)


PRELUDE = """
import os, sys
from pathlib import Path
from gala.errors import UsageError
from gala.plan import RunPlan
from gala_worker.tracking.base import Row, Source
from gala_worker.tracking.mlflow_run import MlflowRun

plan = RunPlan.from_json(sys.stdin.read())
def open_run(rank=None):
    return MlflowRun(Source(plan=plan, run_dir=Path(), rank=rank, is_in_cluster=True))
"""


def run_client(program, section, **variables):
    """Run a program that uses MLflow's client, whose import would change this process."""
    made = plan(a_run(tracking={"mlflow": section}), uid="uid-1").to_json()
    command = [sys.executable, "-c", PRELUDE + program]
    done = subprocess.run(command, input=made, capture_output=True, text=True, env=os.environ | variables)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_learners_keep_similar_names_apart_and_the_last_to_leave_ends_the_run(mlflow):
    program = """
first, second = open_run(0), open_run(1)
first.send([Row(1, 1.0, {"speed [m/s]": 1.0})], {})
second.send([Row(2, 1.0, {"speed (m/s)": 20.0})], {})
open_run(0).send([Row(3, 1.0, {"speed (m/s)": 30.0, "speed [m/s]": 3.0})], {})
for step in (
    lambda: first.close("stopped"), second.keep_running, lambda: second.close("failed"), lambda: first.close("stopped"),
    lambda: open_run().close("finished"), second.keep_running, lambda: second.close("failed"),
):
    step()
    print(first._client.get_run(first._id).info.status)
"""
    states = run_client(program, {"uri": mlflow.uri, "experiment": "leaving"}).split()
    states = [state for state in states if state in ("RUNNING", "KILLED", "FAILED", "FINISHED")]
    assert states == ["KILLED", "RUNNING", "FAILED", "FAILED", "FINISHED", "FINISHED", "FINISHED"]
    (tracked,) = mlflow.list_runs("leaving")
    curves = {tracked["tags"][f"gala.name.{key}"]: mlflow.read_curve(tracked, key) for key in tracked["metrics"]}
    assert curves == {"speed [m/s]": [(1, 1), (3, 3)], "speed (m/s)": [(2, 20), (3, 30)]}
    assert "speed _m/s_" in tracked["metrics"]


def test_an_experiment_is_found_by_its_id_and_its_bucket_gets_the_model(mlflow, s3, tmp_path):
    created = mlflow.call("experiments/create", {"name": "in-bucket", "artifact_location": s3.uri})
    (tmp_path / "final").mkdir()
    (tmp_path / "final/model.safetensors").write_bytes(b"model")
    program = f"""
open_run().upload([Path({str(tmp_path)!r}, "final/model.safetensors")])
os.environ["MLFLOW_EXPERIMENT_ID"] = "987654"
try:
    open_run()
except UsageError as error:
    print(error)
"""
    said = run_client(program, {"uri": mlflow.uri}, MLFLOW_EXPERIMENT_ID=created["experiment_id"])
    (tracked,) = mlflow.list_runs("in-bucket")
    assert storage.open_store(tracked["artifact_uri"]).read("final/model.safetensors") == b"model"
    assert all(part in said for part in ("MLFLOW_EXPERIMENT_ID", "987654", "spec.tracking.mlflow.experiment"))


def test_a_default_server_takes_the_manuals_host_name_and_a_refused_one_is_explained(mlflow):
    (documented,) = re.findall(r'mlflow: \{uri: "(.*?)"', (ROOT / "docs/reference/dashboard.md").read_text())
    program = """
import socket
resolve = socket.getaddrinfo
socket.getaddrinfo = lambda host, port, *rest: resolve("127.0.0.1", int(os.environ["PORT"]), *rest)
open_run()
os.environ["MLFLOW_TRACKING_URI"] = "http://mlflow.tracking:5000"
try:
    open_run()
except PermissionError as error:
    print(error)
"""
    variables = {"MLFLOW_TRACKING_URI": documented, "PORT": mlflow.uri.rpartition(":")[2], "no_proxy": "*"}
    said = run_client(program, {"experiment": "named"}, **variables)
    assert len(mlflow.list_runs("named")) == 1
    assert all(part in said for part in ("mlflow.tracking:5000", "--allowed-hosts", ".svc.cluster.local"))


def test_points_that_wandb_had_only_queued_when_its_process_was_killed_are_sent_again(tmp_path):
    def respond(request, status=200):
        if not request.path.endswith("/file_stream"):
            project = {"name": "gala", "entity": {"name": "team"}}
            bucket = {"id": "1", "name": "uid-1", "displayName": "led", "project": project}
            answers = {"upsertBucket": {"bucket": bucket}, "createRunFiles": {"files": []}}
            data = {name: answer for name, answer in answers.items() if name.encode() in request.body}
            return Response(200, json.dumps({"data": data}).encode(), "application/json")
        body = gzip.decompress(request.body) if request.body[:2] == b"\x1f\x8b" else request.body
        rows = json.loads(body).get("files", {}).get("wandb-history.jsonl", {}).get("content", ())
        received.extend(json.loads(row)["global_steps"] for row in rows if status == 200)
        return Response(status, b"{}", "application/json")

    def send(server, give_up=lambda: False):
        variables = {f"WANDB_{name}_DIR": str(tmp_path) for name in ("DATA", "CACHE", "CONFIG")}
        variables |= {"WANDB_MODE": "online", "WANDB_BASE_URL": server.url, "WANDB_API_KEY": "0" * 40}
        variables |= {"HOME": str(tmp_path)}
        section = Tracking.model_validate({"wandb": {}})
        return trackers.Trackers(section, [tmp_path], on_message=print, environment=variables).close(150, give_up)

    received = []
    (tmp_path / "plan.json").write_text(plan(a_run(tracking={"wandb": {"entity": "team"}}), uid="uid-1").to_json())
    (tmp_path / "learner-0").mkdir()
    record = {"kind": "train", "uid": "uid-1", "incarnation": 1, "time": 1, "meanReturn": 1}
    lines = (json.dumps(record | {"globalSteps": steps}) + "\n" for steps in (1, 2))
    (tmp_path / "learner-0/metrics.jsonl").write_text("".join(lines))
    with serve(lambda request: respond(request, 503)) as failing:

        def is_finishing():
            return any(b"createRunFiles" in each.body and b"wandb-summary" in each.body for each in failing.requests)

        assert send(failing, is_finishing) == ["wandb"]
        assert is_finishing()
    with serve(respond) as working:
        assert send(working) == send(working) == []
    assert received == [1, 2]
