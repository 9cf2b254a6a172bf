"""Polling of pods with several learners, over real HTTP."""

import asyncio

import pytest

from api_objects import RUN_UID, pod_raw, run_raw
from fake_shared_pod import FakeSharedPod
from gala.formats import pod_status
from gala.formats.pod_status import LearnerState
from gala_operator.kube.cache import Cache
from gala_operator.kube.parse import parse_pod
from gala_operator.metrics import Metrics
from gala_operator.poller import Poller

KEY = ("lab", "pong")


@pytest.fixture
def pod():
    with FakeSharedPod("pong", RUN_UID, range(3, 6)).serving() as served:
        yield served


@pytest.fixture
def cache(pod):
    cache = Cache()
    cache.put("GalaRun", run_raw(spec={"learners": 6, "worker": {"learnersPerPod": 3}}))
    cache.put("Pod", pod_raw(3, phase="Running", podIP=pod.ip))
    return cache


def poll(cache):
    async def once():
        async with Poller(cache=cache, add=lambda key: None, poll_seconds=1, metrics=Metrics()) as poller:
            await poller.poll(KEY)

    asyncio.run(once())
    return cache.observed(KEY)


def test_each_running_learner_is_asked_at_its_own_port(pod, cache):
    pod.states[4] = LearnerState(rank=4, state="backoff", restarts=1, failures=1, exit_code=1, message="no")
    shares = {"simulators": 0.5, "acting": 0.1, "learning": 0.3, "gossip": 0.1}
    pod.answers[5] |= {"timeShares": shares, "gpuUtilization": 0.4, "storage": {"healthy": False, "message": "down"}}
    observed = poll(cache)
    assert (sorted(observed.progress), observed.supervisors["pong-3"].learners) == ([3, 5], pod.states)
    last = observed.progress[5]
    assert (last.time_shares.to_json(), last.gpu_utilization, last.storage.message) == (shares, 0.4, "down")


@pytest.mark.parametrize("fields", [{"state": "running", "restarts": 1}, {"state": "stopped"}])
def test_the_response_of_a_process_that_has_ended_is_outdated(pod, cache, fields):
    poll(cache)
    pod.states[4], pod.answers[4] = LearnerState(rank=4, **fields), {}
    assert [each.pod_uid for _, each in sorted(poll(cache).progress.items())] == ["pod-pong-3", "", "pod-pong-3"]


@pytest.mark.parametrize(
    "changes", [{"uid": "another run"}, {"learners": [{"rank": 0, "state": "failed"}]}], ids=["run", "pod"]
)
def test_another_supervisor_at_the_address_is_ignored(pod, cache, changes):
    pod.supervisor |= changes
    observed = poll(cache)
    assert (observed.supervisors, observed.progress) == ({}, {})


def test_the_last_report_is_read_from_a_long_termination_message():
    learners = [LearnerState(rank=rank, state="failed", exit_code=1, message="x" * 900) for rank in range(4)]
    ended = {"exitCode": 1, "message": pod_status.format_termination(learners, "all have failed")}
    statuses = [{"name": "learner", "state": {"terminated": ended}}]
    parsed = parse_pod(pod_raw(0, phase="Failed", containerStatuses=statuses))
    assert [each.rank for each in parsed.last_learners] == [0, 1, 2, 3]
    assert parsed.termination_message.endswith("all have failed\n")
