"""One short `gala run` per algorithm on a GPU: the machine's, or else the fake one."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml

from gala.formats import worker_status
from gpu_process import HAS_REAL_GPU, FakeGpuWorkers
from run_documents import lasting

pytestmark = [pytest.mark.gpu, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

REPOSITORY = Path(__file__).parents[3]
LEVERS = {"id": "levers:Levers-v0", "simulators": 2}
RUNS = {
    "GALA-A2C": {
        "algorithm": "GALA-A2C",
        "learners": 2,
        "gossip": {"maxStaleness": 1, "peerTimeoutSeconds": 120},  # so that neither finishes before the other starts
        "environment": LEVERS | {"kwargs": {"vectorization_mode": "async"}},
        # The run ends with its first periodic score, however long the evaluation process takes to start.
        "totalSteps": 10**9,
        "evaluation": {"everySteps": 100, "episodes": 1, "stopAtReturn": -1000},
    },
    "GALA-PPO": {
        "algorithm": "GALA-PPO",
        "environment": {"id": "Pendulum-v1", "simulators": 2},
        "hyperparameters": {"rolloutLength": 32, "epochs": 2},
    },
    "simulators on the GPU": {
        "algorithm": "GALA-PPO",
        "environment": {
            "id": "intrusive_environments:HiddenGpu",
            "simulators": 2,
            "independent": True,
            "kwargs": {"device": "cuda"},
        },
        "hyperparameters": {"rolloutLength": 32, "epochs": 1},
        "evaluation": {"episodes": 1, "everySteps": 0},
    },
    "A2C": {"algorithm": "A2C", "learners": 2, "environment": LEVERS},
    "A3C": {"algorithm": "A3C", "learners": 2, "environment": LEVERS},
    "IMPALA": {"algorithm": "IMPALA", "learners": 2, "environment": LEVERS},
    "trainer": {"algorithm": "GALA", "trainer": {"id": "examples.spirals:Spirals"}, "totalSteps": 2000},
}


def document(**fields):
    worker = {"gpus": 1} | ({} if "trainer" in fields else {"cudaGraphs": True})  # or a small MLP stays on the CPU
    return lasting("gpu", **({"learners": 1, "totalSteps": 400, "worker": worker} | fields))


def assert_finished_on_cuda(run):
    """Assert that the run made its final model, and that every rank trained on CUDA. Return the ranks."""
    code = run.process.wait(500)
    logs = "\n".join(file.read_text()[-3000:] for file in [run.log, *run.directory.glob("learner-*/log.txt")])
    assert code == 0, logs
    assert "Traceback" not in logs
    assert run.card()["evaluation"]
    ranks = [learner["rank"] for learner in run.plan()["learners"]]
    for rank in ranks:
        devices = {event["device"].partition(":")[0] for event in run.events(rank, "seeded", "joined", "resumed")}
        assert devices == {"cuda"}, logs
    return ranks


@pytest.mark.parametrize("name", RUNS)
def test_a_run_trains_on_the_gpu(live_run, tmp_path, monkeypatch, name):
    monkeypatch.chdir(REPOSITORY)  # for examples.spirals
    fake = None if HAS_REAL_GPU else FakeGpuWorkers(tmp_path)
    run = live_run(document(**RUNS[name]), env=fake and fake.env)
    ranks = assert_finished_on_cuda(run)
    assert max(record["updates"] for rank in ranks for record in run.records(rank, "train")) > 1
    if name == "GALA-A2C":
        assert any(run.records(rank, "train")[-1]["gossip"]["mixes"] for rank in ranks)
        assert any(run.records(rank, "evaluation") for rank in ranks)
        for log in run.directory.glob("learner-*/log.txt"):
            assert "resource_tracker" not in log.read_text()
    if fake:
        operations = {operation for rank in (*ranks, "final") for operation in fake.trace(rank)}
        assert any(operation.endswith("_backward") for operation in operations), operations
        assert "fork" not in operations


def test_the_pong_example_trains_through_graphs(live_run, tmp_path):
    example = yaml.safe_load((REPOSITORY / "examples/cluster/pong.yaml").read_text())
    example["spec"] |= {"learners": 2, "totalSteps": 320, "evaluation": {"episodes": 1, "everySteps": 0}}
    example["spec"]["gossip"] = {"maxStaleness": 1, "peerTimeoutSeconds": 120}  # so that both train
    example["spec"]["environment"] |= {"simulators": 4, "kwargs": {"max_num_frames_per_episode": 400}}
    fake = None if HAS_REAL_GPU else FakeGpuWorkers(tmp_path)
    run = live_run(example, env=fake and fake.env)
    for rank in assert_finished_on_cuda(run):
        modes = re.findall(r" mode: (.*)", (run.directory / f"learner-{rank}/log.txt").read_text())
        assert modes[-1].endswith("GPU with CUDA graphs")
        assert not fake or "graph" in fake.trace(rank)


def test_a2c_reconnects_after_a_rank_dies_while_nccl_connects(live_run, tmp_path):
    fake = FakeGpuWorkers(tmp_path, nccl_connect_seconds=5)
    run = live_run(document(**RUNS["A2C"]), env=fake.env)
    run.until(lambda: "nccl: stuck" in fake.trace(0) and "nccl: died" in fake.trace(1), "the fault fires", 300)
    status = run.status(0)
    assert (status[worker_status.DEVICE], status[worker_status.GPU_PROBLEM]) == ("cuda:0", "")
    assert_finished_on_cuda(run)
    collectives = f"nccl: collectives have {run.plan()['spec']['gossip']['peerTimeoutSeconds']:.0f} s"
    assert {"nccl: aborted after 5 s", "nccl: connected", collectives} <= set(fake.trace(0))
    assert len(run.events(0, "started")) == 1, "the surviving rank was restarted"
    assert run.events(0, "assembled")[0]["generation"] > 1
