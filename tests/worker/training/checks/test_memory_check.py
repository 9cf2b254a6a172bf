"""A run that cannot fit into the memory is refused before it allocates, with the estimate and the field to change."""

import re
import shutil
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
import torch
from gymnasium.spaces import Box

from gala.errors import UsageError
from gala.plan import Address, plan
from gala.spec.pod.quantity import parse_quantity
from gala_operator.manifests import build_learner_pod
from gala_operator.observed import RunObject
from gala_operator.settings import OperatorSettings
from gala_worker.training import agent
from gala_worker.training.checks import memory_check
from local_run import a_run

CPU = torch.device("cpu")
POLE = {"id": "CartPole-v1", "simulators": 2}
WIDE = {"hiddenSizes": [256, 256]}
"""About 134,000 parameters: 1.6 MB for training, and 0.5 MB for a message."""


def make_agent(monkeypatch, limit, *, host="pod", rank=0, **fields):
    monkeypatch.setattr(memory_check, "find_memory_limit", lambda: limit)
    monkeypatch.setattr(memory_check, "measure_process", lambda: 0)  # these limits are scaled down
    address = Address(gossip=f"{host}:1", http=f"{host}:2")
    made = plan(a_run(**{"environment": POLE, "learners": 2} | fields), address=lambda rank: address)
    agent.Agent(made, made.learner(rank), device=CPU, threads=1).close()


@pytest.mark.parametrize(
    ("limit", "fields", "parts"),
    [
        (10**9, {"policy": {"hiddenSizes": [65_536] * 3}}, ("spec.policy.hiddenSizes: ", "206.2 GB", "1.0 GB")),
        (
            10**6,
            {"environment": POLE | {"simulators": 4}, "hyperparameters": {"rolloutLength": 16_384}},
            ("spec.hyperparameters.rolloutLength: ", "16,384 x 4 steps of 28 bytes"),
        ),
        (
            10**8,
            {"policy": WIDE, "learners": 1024, "topology": {"type": "Complete"}},
            ("spec.topology: ", "1,023 peers", "Exponential"),
        ),
        (
            62 * 10**6,
            {"policy": WIDE, "host": "127.0.0.1"},
            ("spec.learners: ", "63.2 MB", "this machine"),
        ),
    ],
)
def test_what_cannot_fit_is_refused_before_the_network_is_built(monkeypatch, limit, fields, parts):
    monkeypatch.setattr(agent.Blueprint, "build", None)
    with pytest.raises(UsageError) as error:
        make_agent(monkeypatch, limit, **fields)
    assert all(part in str(error.value) for part in parts), error.value


def test_a_rollout_of_atari_frames_is_refused_before_its_simulators_are_made(monkeypatch):
    monkeypatch.setattr(agent, "make_simulators", None)
    fields = {"environment": {"id": "ALE/Pong-v5", "simulators": 4096}, "hyperparameters": {"rolloutLength": 16_384}}
    with pytest.raises(UsageError, match=r"rolloutLength: .*1\.9 TB"):
        make_agent(monkeypatch, 10**12, **fields)


@pytest.mark.parametrize(("limit", "warnings"), [(None, 0), (5 * 10**6, 0), (3 * 10**6, 1)])
def test_what_may_fit_gets_at_most_a_warning(monkeypatch, caplog, limit, warnings):
    make_agent(monkeypatch, limit, policy=WIDE)
    assert sum("spec.policy.hiddenSizes" in each for each in caplog.messages) == warnings


def test_an_actor_needs_no_optimiser(monkeypatch):
    make_agent(monkeypatch, 10**6, policy=WIDE, algorithm="IMPALA", rank=1)
    with pytest.raises(UsageError, match="hiddenSizes"):
        make_agent(monkeypatch, 10**6, policy=WIDE, algorithm="IMPALA")


def test_a_built_network_is_compared_with_the_gpu_and_only_its_trainable_part_counts(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: SimpleNamespace(total_memory=10**6))
    check = memory_check.MemoryCheck(plan(a_run(policy={"network": "own:Net"})), 0, torch.device("cuda"))
    network = torch.nn.Linear(500, 500)
    with pytest.raises(UsageError, match=r"spec\.policy\.network: .*3\.0 MB.*the GPU has 1\.0 MB"):
        check.add_network(network, torch.device("cuda"))
    check.add_network(network.requires_grad_(False), torch.device("cuda"))
    check.add_network(network.requires_grad_(True), CPU)  # a learner that turns out to need no GPU


@pytest.mark.processes
@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"policy": {"hiddenSizes": [65_536] * 16}, "learners": 2}, "spec.policy.hiddenSizes"),
        ({"learners": 1024, "topology": {"type": "Complete"}}, "spec.learners"),
    ],
)
def test_gala_run_exits_with_code_2_and_restarts_nothing(live_run, fields, field):
    if field == "spec.learners" and (memory_check.find_memory_limit() or 10**12) > 30 * 10**9:
        pytest.skip("this machine might start that many learners")
    spec = {"environment": POLE, "totalSteps": 10**6, **fields}
    run = live_run({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "large"}, "spec": spec})
    code, log = run.process.wait(250), run.log.read_text()
    assert (code, f"{field}: " in log, "restart" in log, "Traceback" in log) == (2, True, False, False), log


@pytest.mark.parametrize(
    ("host_ranks", "fields", "expected"),
    [
        (None, {}, "46.0 MB of disk for replay buffers of 1 x .* this pod's volume .* room for 30.0 MB"),
        (None, {"worker": {"learnersPerPod": 2}}, "of 2 x"),
        (None, {"checkpoint": {"volume": {"claimName": "shared"}}}, "of 4 x"),
        (
            None,
            {
                "hyperparameters": {"bufferSteps": 500_000},
                "worker": {"resources": {"limits": {"ephemeral-storage": "10M"}}},
            },
            "23.0 MB .*ephemeral-storage has room for 10.0 MB; set it below 500,000",
        ),
        ("1,2", {}, "of 2 x .* the disk of"),
        ("0,1", {}, "of 4 x"),  # the leader keeps a copy of every host's
    ],
)
def test_a_disk_must_hold_the_buffers_of_all_that_write_to_it(monkeypatch, tmp_path, host_ranks, fields, expected):
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=30 * 10**6))
    if host_ranks:
        monkeypatch.setenv("GALA_HOST_RANKS", host_ranks)
    made = plan(a_run(algorithm="GALA-SAC", learners=4, totalSteps=10**9, **fields))
    check = memory_check.MemoryCheck(made, 1, CPU)
    check.add_rollout(Box(0, 1, (2,)), 2)
    with pytest.raises(UsageError, match=expected):
        check.add_buffer(Box(-1, 1, (1,)), tmp_path / "run")


@pytest.mark.parametrize(
    ("readings", "steps", "resources", "expected"),
    [
        (376, 10**6, {}, "3.0 GB .* this pod requests 1.3 GB.*raise spec.worker.resources.requests.memory"),
        (60, 10**6, {}, None),  # what the default request is for
        (4000, 12_500, {"limits": {"memory": "1Gi"}}, "beside 500.0 MB for its processes, so the 1.1 GB of this pod"),
        (4000, 12_500, {"limits": {"memory": "2Gi"}, "requests": {"memory": "500Mi"}}, None),
        (2, 1000, {"requests": {"memory": "200Mi"}}, None),
    ],
)
def test_a_buffer_must_fit_beside_the_process_into_the_limit_or_else_the_request(
    monkeypatch, caplog, readings, steps, resources, expected
):
    run = a_run(algorithm="GALA-SAC", learners=1, totalSteps=steps, worker={"gpus": 0, "resources": resources})
    owner = RunObject(
        namespace="n", name="pole", uid="u", generation=1, deleting=False, document=run.document(), status={}
    )
    pod = build_learner_pod(run, owner, plan(run), 0, attempt=0, created=datetime.now(UTC), settings=OperatorSettings())
    for variable in pod["spec"]["containers"][0]["env"]:
        if variable["name"] == "GALA_MEMORY_REQUEST":
            monkeypatch.setenv(variable["name"], variable["value"])
    limit = int(parse_quantity(resources.get("limits", {}).get("memory", "64Gi")))
    monkeypatch.setattr(memory_check, "find_memory_limit", lambda: limit)
    monkeypatch.setattr(memory_check, "measure_process", lambda: 300 * 10**6)
    check = memory_check.MemoryCheck(plan(run), 0, CPU)
    check.add_rollout(Box(0, 1, (readings,)), 2)
    check.add_buffer(Box(-1, 1, (1,)), None)
    check.add_network(torch.nn.Linear(1, 1), CPU)
    assert [bool(re.search(f"bufferSteps: .*{expected}", each)) for each in caplog.messages] == [True] * bool(expected)


@pytest.mark.parametrize("kind", ["memory", "recorded", "disk", "ephemeral-storage"])
def test_all_bytes_of_a_stored_step_count(monkeypatch, tmp_path, kind):
    def check(room):
        """A million steps of 46 bytes."""
        limits = {"ephemeral-storage": str(room)} if kind == "ephemeral-storage" else {}
        total = 10 if kind == "recorded" else 10**6
        run = a_run(algorithm="GALA-SAC", learners=1, totalSteps=total, worker={"resources": {"limits": limits}})
        monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=room if kind == "disk" else 10**9))
        monkeypatch.setattr(memory_check, "find_memory_limit", lambda: room if kind in ("memory", "recorded") else None)
        checked = memory_check.MemoryCheck(plan(run), 0, CPU)
        checked.add_rollout(Box(0, 1, (2,)), 2)
        checked.add_buffer(Box(-1, 1, (1,)), tmp_path)
        checked.add_network(torch.nn.Linear(1, 1), CPU)
        if kind == "recorded":
            checked.add_recorded(Box(-1, 1, (1,)), 10**6)

    check(10**8)
    with pytest.raises(UsageError, match=r"44\.9 MB"):
        check(44_900_000)
