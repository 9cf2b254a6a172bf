"""The bottleneck that a run's time shares point to."""

import pytest

from gala.display.bottleneck import find_bottleneck
from gala.formats.worker_status import TimeShares, WorkerStatus


def learner(*shares, gpu=None):
    return WorkerStatus.read({"timeShares": TimeShares(*shares).to_json(), "gpuUtilization": gpu})


def test_the_bottleneck_is_the_largest_mean_share():
    found = find_bottleneck([learner(0.8, 0.1, 0.1, 0, gpu=0.1), learner(0.2, 0.1, 0.6, 0.1, gpu=0.3), WorkerStatus()])
    assert str(found).startswith("simulators (50% of the time): give the learners more CPU")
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
    found = find_bottleneck([document])
    assert found.name == name
    assert advice in found.advice


@pytest.mark.parametrize(
    "document",
    [WorkerStatus(), WorkerStatus.read({"timeShares": {"acting": 1}}), learner(2, 0, 0, 0), learner(0, 0, 0, 0)],
)
def test_missing_or_malformed_shares_name_no_bottleneck(document):
    assert find_bottleneck([document]) is None
