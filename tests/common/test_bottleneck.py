"""The bottleneck that a run's time shares point to."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from gala.display.bottleneck import find_bottleneck
from gala.display.table import LearnerRow
from gala.formats.worker_status import TimeShares, WorkerStatus
from gala.local.monitor import RunMonitor
from gala.run_folder.rundir import RunDirectory
from gala.spec import parse


def learner(*shares, gpu=None):
    return WorkerStatus.read({"timeShares": TimeShares(*shares).to_json(), "gpuUtilization": gpu})


def test_the_bottleneck_is_the_largest_mean_share():
    found = find_bottleneck(
        [learner(0.8, 0.1, 0.1, 0, gpu=0.1), learner(0.2, 0.1, 0.6, 0.1, gpu=0.3), WorkerStatus()], {}
    )
    assert str(found).startswith("simulators (50% of the time): ")
    assert found.describe_shares() == "simulators 50%, acting 10%, learning 35%, gossip 5%; GPU utilisation 20%"


@pytest.mark.parametrize(
    ("document", "name", "advice"),
    [
        (learner(0.1, 0.1, 0.1, 0.7), "gossip", "slow learner"),
        (learner(0.1, 0.1, 0.7, 0.1), "learning", "CPU cores"),
        (learner(0.1, 0.1, 0.7, 0.1, gpu=0.95), "learning", "add GPUs"),
        (learner(0.1, 0.7, 0.1, 0.1, gpu=0.2), "acting", "worker.learnersPerPod"),
    ],
)
def test_the_advice_depends_on_the_bottleneck_and_the_gpu(document, name, advice):
    found = find_bottleneck([document], {})
    assert found.name == name
    assert advice in found.advice


def test_more_learners_are_not_advised_against_the_gradient_steps_of_sac():
    advice = find_bottleneck([learner(0.1, 0.1, 0.7, 0.1)], {"algorithm": "GALA-SAC"}).advice
    assert "gradientStepsPerStep" in advice
    assert "learners" not in advice


@pytest.mark.parametrize(
    "document",
    [WorkerStatus(), WorkerStatus.read({"timeShares": {"acting": 1}}), learner(2, 0, 0, 0), learner(0, 0, 0, 0)],
)
def test_missing_or_malformed_shares_name_no_bottleneck(document):
    assert find_bottleneck([document], {}) is None


@pytest.mark.parametrize(
    ("algorithm", "environment", "advice"),
    [
        ("GALA-PPO", {"id": "shop:Shop"}, "environment.independent"),
        ("GALA-SAC", {"id": "shop:Shop"}, "environment.independent"),
        ("GALA-A2C", {"id": "shop:Shop"}, "environment.processes"),
        ("GALA-PPO", {"id": "shop:Shop", "independent": True}, "CPU cores"),
        ("GALA-PPO", {"id": "shop:Shop", "processes": 4}, "environment.independent"),
        ("GALA-PPO", {"id": "shop:Shop", "kwargs": {"vectorization_mode": "async"}}, "environment.independent"),
        ("GALA-SAC", {"id": "shop:Shop", "processes": 4}, "CPU cores"),
        ("GALA-A2C", {"id": "shop:Shop", "processes": 4}, "CPU cores"),
        ("GALA-A2C", {"id": "ALE/Pong-v5"}, "CPU cores"),
    ],
)
def test_cores_are_advised_only_for_simulators_that_can_use_them(algorithm, environment, advice):
    learners, spec = [learner(0.9, 0.1, 0, 0)], {"algorithm": algorithm, "environment": environment}
    found = find_bottleneck(learners, spec).advice
    assert advice in found
    assert ("CPU cores" in found) == (advice == "CPU cores")
    assert ("in a new run" in found) == advice.startswith("environment."), "a resume refuses these fields"


@pytest.mark.parametrize(
    ("spec", "fields"),
    [
        ({"policy": {"network": "mlp"}}, []),
        ({"policy": {"network": "nets:Net"}}, ["policy.encoders"]),
        ({"policy": {"network": "nets:Net", "encoders": [{"id": "nets:Body"}]}}, []),
        ({"trainer": {"id": "own:Trainer"}, "learners": 2}, ["gossip.relay"]),
        ({"trainer": {"id": "own:Trainer"}, "learners": 2, "gossip": {"relay": False}}, []),
        ({"trainer": {"id": "own:Trainer"}}, []),
    ],
)
def test_encoders_and_the_relay_are_advised_only_where_they_can_help(spec, fields):
    advice = find_bottleneck([learner(0.1, 0.1, 0.7, 0.1)], spec).advice
    assert [field for field in ("policy.encoders", "gossip.relay") if field in advice] == fields


def test_gala_run_names_the_bottleneck_once_after_a_time_of_training(tmp_path):
    lines = []
    run = parse(
        {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}}
        | {"spec": {"environment": {"id": "shop:Shop"}, "totalSteps": 1000}}
    )
    starting = LearnerRow(rank=0, state="starting")
    training = LearnerRow(rank=0, state="training", time_shares=TimeShares(0.9, 0.1, 0, 0))
    in_first_update = LearnerRow(rank=0, state="training")
    with closing(RunMonitor(RunDirectory(tmp_path), SimpleNamespace(log=lines.append))) as monitor:
        for now, row, count in [(0, starting, 0), (100, in_first_update, 0), (129, training, 0), (130, training, 1)]:
            monitor._show_bottleneck(SimpleNamespace(learners=[row]), run, now)
            assert len(lines) == count
        monitor._show_bottleneck(SimpleNamespace(learners=[training]), run, 1000)
    (line,) = lines
    assert line.startswith("bottleneck: simulators (90% of the time): ")
    assert "spec.environment.independent" in line
