"""The bottleneck that a run's time shares point to."""

import pytest

from gala.display.bottleneck import find_bottleneck
from gala.formats.notices import Kind, Notice
from gala.formats.worker_status import TimeShares, WorkerStatus


def learner(*shares, gpu=None):
    return WorkerStatus.read({"timeShares": TimeShares(*shares).to_json(), "gpuUtilization": gpu})


def test_the_bottleneck_is_the_largest_mean_share():
    found = find_bottleneck(
        [learner(0.8, 0.1, 0.1, 0, gpu=0.1), learner(0.2, 0.1, 0.6, 0.1, gpu=0.3), WorkerStatus()], {}, ()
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
    found = find_bottleneck([document], {}, ())
    assert found.name == name
    assert advice in found.advice


def test_more_learners_are_not_advised_against_the_gradient_steps_of_sac():
    advice = find_bottleneck([learner(0.1, 0.1, 0.7, 0.1)], {"algorithm": "GALA-SAC"}, ()).advice
    assert "gradientStepsPerStep" in advice
    assert "learners" not in advice


@pytest.mark.parametrize(
    "document",
    [WorkerStatus(), WorkerStatus.read({"timeShares": {"acting": 1}}), learner(2, 0, 0, 0), learner(0, 0, 0, 0)],
)
def test_missing_or_malformed_shares_name_no_bottleneck(document):
    assert find_bottleneck([document], {}, ()) is None


@pytest.mark.parametrize(
    ("algorithm", "environment", "advice"),
    [
        ("GALA-PPO", {"id": "shop:Shop"}, "environment.independent"),
        ("GALA-SAC", {"id": "shop:Shop"}, "environment.independent"),
        ("GALA-A2C", {"id": "shop:Shop"}, "environment.processes"),
        ("GALA-PPO", {"id": "shop:Shop", "independent": True}, "CPU cores"),
        ("GALA-A2C", {"id": "ALE/Pong-v5"}, "CPU cores"),
    ],
)
def test_cores_are_advised_only_for_simulators_that_can_use_them_and_a_learners_notice_wins(
    algorithm, environment, advice
):
    learners, spec = [learner(0.9, 0.1, 0, 0)], {"algorithm": algorithm, "environment": environment}
    found = find_bottleneck(learners, spec, ()).advice
    assert advice in found
    assert ("CPU cores" in found) == (advice == "CPU cores")
    assert find_bottleneck(learners, spec, [Notice(Kind.WAITS_FOR_SIMULATORS, "measured")]).advice == "measured"
