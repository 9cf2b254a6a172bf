"""docs/reference/metrics.md lists every key, event, tag and metric that a learner logs."""

import ast
import json
import re
from dataclasses import fields
from pathlib import Path

import pytest
import torch

import gala_worker
from gala.formats import host_records, metric_records, worker_status
from gala.formats.notices import KINDS
from gala.formats.run_events import CODE_EVENT
from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.algorithms.custom import CustomUpdate
from gala_worker.environments import Episode
from gala_worker.evaluation.results.outcomes import FailedEpisode, PlayedEpisode
from gala_worker.evaluation.results.result import EvaluationResult
from gala_worker.learner.worker import Worker
from gala_worker.observability import prometheus, servers, tensorboard
from gala_worker.observability.episode_summaries import summarise_info
from gala_worker.observability.metrics import CORRECTION_EVENT, RESTART_EVENT
from gala_worker.system.config import WorkerConfig
from gala_worker.transport.stats import EdgeStats
from ports import free_ports

PAGE = "".join(
    (Path(__file__).parents[3] / name).read_text()
    for name in ("docs/reference/metrics.md", "worker/gala_worker/observability/README.md")
)
START_EVENTS = ("seeded", "pretrained", "resumed", "joined")
"""Logged by one call, with the name in a variable."""
EPISODE = Episode(1.0, 1, success=True, info={"<key>": 1.0})
INFO = summarise_info([EPISODE])
OUTCOMES = [PlayedEpisode(EPISODE, is_cut=True), FailedEpisode(0, "error", earned=0.0)]
EVALUATION = EvaluationResult.from_outcomes("", "greedy", OUTCOMES).document()


def rows(heading):
    """Return the quoted names in each cell of each table row under `heading`."""
    section = re.split(r"^#+ ", PAGE.split(f"# {heading}\n")[1], flags=re.MULTILINE)[0]
    lines = [line for line in section.splitlines() if line.startswith("| `")]
    return [[re.findall(r"`([^`]+)`", cell) for cell in line.split("|")[1:]] for line in lines]


def documented(heading):
    return {name for row in rows(heading) for name in row[0]}


@pytest.fixture(scope="module")
def learner(tmp_path_factory):
    """The records and the last /status of a real learner."""
    folder = tmp_path_factory.mktemp("metrics")
    spec = {"environment": {"id": "CartPole-v1"}, "learners": 1, "totalSteps": 200, "worker": {"gpus": 0}}
    run = parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "tiny"}, "spec": spec})
    gossip, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    plan_file = folder / "plan.json"
    plan_file.write_text(plan(run, uid="uid-1", address=lambda rank: Address(gossip=gossip, http=http)).to_json())
    worker = Worker(WorkerConfig(rank=0, plan_file=plan_file, output_dir=folder, threads=1, incarnation=1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch, "set_num_threads", lambda threads: None)
        assert worker.run()
    return [
        json.loads(line) for line in (folder / "learner-0/metrics.jsonl").read_text().splitlines()
    ], worker.learner.monitor.status()


def test_record_keys_are_documented(learner):
    records, _ = learner
    train = [record for record in records if record["kind"] == "train"][-1]
    common = documented("Keys of every record")
    optional = {*INFO, worker_status.GPU_UTILIZATION, *CustomUpdate({}, None).record()}
    optional |= {"gradientSteps", "bufferSteps", "temperature", "lostSteps", "repeatedSteps"}
    optional |= {"stateError", "rewardError", "predictedGain", "loudness", "training"}
    of_ppo = {"approxKl", "updateKl", "clipFraction", "explainedVariance", "actionStd"}
    assert common | documented("Train records") == {*train, *optional, *of_ppo, "simulatorFailures", "discardedSteps"}
    assert documented("Time shares") == set(train[worker_status.TIME_SHARES])
    assert documented("The gossip object") == set(train["gossip"])
    assert documented("The edge objects") == {field.name for field in fields(EdgeStats)}
    assert documented("Evaluation records") == {"globalSteps", *EVALUATION, "seeds", "infoByEpisode", "leastMeanReturn"}


def test_time_shares_are_measured_and_every_record_has_todays_format(learner):
    records, status = learner
    train = [record for record in records if record["kind"] == "train"][-1]
    shares = worker_status.TimeShares.read(train["timeShares"])
    assert min(shares.simulators, shares.acting, shares.learning) > 0
    assert sum(shares) <= 1.002  # each is rounded
    assert (worker_status.WorkerStatus.read(status).time_shares, status["gpuUtilization"]) == (shares, None)
    assert {record["format"] for record in records} == {metric_records.FORMAT}


def test_status_keys_are_documented(learner):
    _, status = learner
    optional = {*INFO, worker_status.RESULTS, worker_status.STORAGE, worker_status.LOST_STEPS, KINDS}
    assert documented("Keys of /status") == {*status, *optional}


def strings(node):
    return [each.value for each in ast.walk(node) if isinstance(each, ast.Constant) and isinstance(each.value, str)]


def events_in_source():
    """Yield (name, keys) for the places that log an event. Most events need a fault, so no single run logs them all."""
    for file in Path(gala_worker.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Call) and node.args and getattr(node.func, "attr", "") in ("event", "record"):
                yield from ((name, {word.arg for word in node.keywords} - {None}) for name in strings(node.args[0]))
            elif isinstance(node, ast.Dict) and {"algorithms", "baselines", "gossip"} & set(file.parts):
                entries = {
                    getattr(key, "value", None): value for key, value in zip(node.keys, node.values, strict=True)
                }
                if "event" in entries:
                    yield entries.pop("event").value, set(entries)


@pytest.mark.slow
def test_events_and_their_keys_are_documented(learner):
    records, _ = learner
    common = {"event", *documented("Keys of every record")}
    logged = [(record["event"], set(record) - common) for record in records if record["kind"] == "event"]
    logged += [(name, logged[0][1]) for name in START_EVENTS]
    logged += [*events_in_source(), (RESTART_EVENT, {"simulators", "failure", "text", "traceback"})]
    logged += [(servers.EVENT, {"address"}), (host_records.KEY, {"name", "firstRank", host_records.PACKAGES})]
    logged += [(CORRECTION_EVENT, {"uid", "globalSteps", "controller", "missingReadings"}), (CODE_EVENT, {"code"})]
    assert documented("Event records") == {name for name, _ in logged}
    for name, keys in logged:
        assert any(row[0] == [name] and keys <= set(row[1]) for row in rows("Event records")), (name, keys)


def complete_records():
    """Return a record of each kind with a value for every exported key."""
    train = (*prometheus.TRAIN_COUNTERS, *prometheus.TRAIN_GAUGES)
    gossip = (*prometheus.GOSSIP_COUNTERS, *prometheus.GOSSIP_GAUGES)
    edge = {field.name: 1 for field in fields(EdgeStats)}
    return [
        {
            "kind": "train",
            **dict.fromkeys([*(row[0] for row in train), *tensorboard.TRAIN_TAGS], 1),
            "gossip": {**dict.fromkeys([*(row[0] for row in gossip), *tensorboard.GOSSIP_TAGS], 1), "edges": [edge]},
            **INFO,
            worker_status.TIME_SHARES: dict.fromkeys(worker_status.TimeShares._fields, 0.25),
            "measures": {"<name>": 1},
        },
        *({"kind": "evaluation", **EVALUATION, "mode": mode} for mode in ("greedy", "sampled")),
        {"kind": "event", "event": "started"},
    ]


def test_tensorboard_tags_are_documented():
    tags = {tag for record in complete_records() for tag, _ in tensorboard.scalars(record)}
    assert documented("TensorBoard tags") == tags


def test_prometheus_metrics_are_documented():
    latest = prometheus.LatestValues(run="tiny", rank=0)
    latest.isolated_seconds = 0.0
    for record in complete_records():
        latest.update(record)
    assert documented("Prometheus metrics") == {sample.name for metric in latest.collect() for sample in metric.samples}
