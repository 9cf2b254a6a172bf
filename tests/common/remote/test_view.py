"""`gala status` and `gala logs` against the fake API server."""

from __future__ import annotations

import re
import threading
from typing import Any

import pytest

from remote_cluster import SPEC, Gala
from waiting import eventually

pytestmark = pytest.mark.usefixtures("cluster")


def test_status_lists_runs_like_kubectl(gala: Gala, cluster: Any) -> None:
    assert gala("status")[1] == "no runs in namespace default\n"
    cluster.add_run(
        "pole", SPEC, cluster.status("Degraded", steps=12345, stepsPerSecond=99.6, meanReturn=7.25, ready="1/2")
    )
    cluster.add_run("away", SPEC, namespace="team")
    _, out, _ = gala("status")
    header, row = out.splitlines()
    assert header.split() == ["NAME", "STATE", "READY", "STEPS", "STEPS/S", "RETURN", "ENVIRONMENT", "AGE"]
    assert row.split()[:7] == ["pole", "Degraded", "1/2", "12,345", "100", "7.25", "CartPole-v1"]
    everywhere = gala("status", "-A")[1].splitlines()
    assert [line.split()[:3] for line in everywhere[1:]] == [
        ["default", "pole", "Degraded"],
        ["team", "away", "Pending"],
    ]


def test_a_new_run_has_no_negative_age_where_this_machines_clock_is_behind(gala: Gala, cluster: Any) -> None:
    cluster.add_run("pole", SPEC)
    cluster.runs["default", "pole"]["metadata"]["creationTimestamp"] = "2999-01-01T00:00:00Z"
    assert gala("status")[1].endswith(" 0 s\n")


def test_status_of_a_run_says_why_it_is_stuck(gala: Gala, cluster: Any) -> None:
    stuck = cluster.condition("PodsReady", "False", "Unschedulable", "pole-1: 0/1 nodes: Insufficient nvidia.com/gpu.")
    learners = [
        {"rank": 1, "state": "pending", "failures": 0},
        {
            "rank": 0,
            "state": "training",
            "steps": 5,
            "failures": 2,
            "lastFailure": {"reason": "OOMKilled", "message": "killed"},
        },
    ]
    cluster.add_run(
        "pole", SPEC, cluster.status("Degraded", message="1 of 2", conditions=[stuck], learnerStatuses=learners)
    )
    code, out, _ = gala("status", "pole")
    assert code == 0
    assert out.startswith("pole: Degraded, 1 of 2\n")
    assert "Unschedulable  pole-1: 0/1 nodes: Insufficient nvidia.com/gpu." in out
    rows = out.splitlines()[-2:]
    assert rows[0].split() == ["0", "training", "-", "5", "-", "-", "-", "2", "OOMKilled:", "killed"]
    assert rows[1].split()[:2] == ["1", "pending"]


def test_status_shows_the_traffic_and_the_learners_of_a_lost_node(gala: Gala, cluster: Any) -> None:
    learners = [{"rank": 0, "state": "training", "sentBytesPerSecond": 36_600}, {"rank": 1, "state": "stopping"}]
    lost = [{"name": "pole-1", "podUID": "u", "node": "gpu-7"}]
    status = cluster.status("Degraded", learnerStatuses=learners, sentBytesPerSecond=1.2e6, lostPods=lost)
    cluster.add_run("pole", SPEC, status)
    out = gala("status", "pole")[1]
    assert re.search(r"traffic +1.2 MB/s .* 36.6 kB/s", out)
    assert re.search(r"\n0 +training .* 36.6 kB/s +0\n1 +lost ", out)


def test_status_shows_the_mode_and_the_steps_of_rollouts_in_progress(gala: Gala, cluster: Any) -> None:
    learners = [{"rank": rank, "state": "training", "steps": 100, "pendingSteps": 21} for rank in range(2)]
    cluster.add_run("pole", SPEC, cluster.status("Running", learnerStatuses=learners, steps=200, mode="whole rollouts"))
    out = gala("status", "pole")[1]
    assert re.search(r"progress +242 of .*mode +whole rollouts.*\n0 +training .* 121 ", out, re.DOTALL)


def test_status_names_each_learners_node(gala: Gala, cluster: Any) -> None:
    learners = [{"rank": 0, "state": "training", "node": "gpu-7"}, {"rank": 1, "state": "pending"}]
    cluster.add_run("pole", SPEC, cluster.status("Degraded", learnerStatuses=learners))
    rows = [line.split()[:3] for line in gala("status", "pole")[1].splitlines()[-3:]]
    assert rows == [["LEARNER", "NODE", "STATE"], ["0", "gpu-7", "training"], ["1", "-", "pending"]]


def test_status_shows_the_learners_of_shared_pods_their_time_and_the_bottleneck(gala: Gala, cluster: Any) -> None:
    shares = {"simulators": 0.6, "acting": 0.2, "learning": 0.15, "gossip": 0.01}
    learners = [
        {"rank": 0, "state": "training", "pod": "pole-0", "timeShares": shares, "gpuUtilization": 0.07},
        {"rank": 1, "state": "backing off", "pod": "pole-0", "failures": 1},
        {"rank": 2, "state": "training", "pod": "pole-2", "timeShares": {**shares, "simulators": 0.4}},
    ]
    starved = cluster.condition("CPUSufficient", "False", "GPUStarved", "0.3 cores feed 48 simulators")
    status = cluster.status("Degraded", learnerStatuses=learners, conditions=[starved])
    cluster.add_run("pole", {**SPEC, "learners": 3, "worker": {"learnersPerPod": 2}}, status)
    out = gala("status", "pole")[1]
    rows = [line.split() for line in out.splitlines()]
    assert [row[:2] for row in rows[-9:-5]] == [["LEARNER", "POD"], ["0", "pole-0"], ["1", "pole-0"], ["2", "pole-2"]]
    assert rows[-3:] == [["0", "60%", "20%", "15%", "1%", "7%"], ["1", *"-----"], ["2", "40%", "20%", "15%", "1%", "-"]]
    assert "  bottleneck   simulators (50% " in out
    assert "  warning      0.3 cores feed 48 simulators" in out
    assert "warning: pole: 0.3 cores" in gala("status")[2]


def test_status_shows_the_operators_default_storage_and_its_outage(gala: Gala, cluster: Any) -> None:
    outage = cluster.condition("StorageAvailable", "False", "StorageUnavailable", "connection refused")
    cluster.add_run("pole", SPEC, cluster.status("Running", storage={"uri": "s3://all/default"}, conditions=[outage]))
    out = gala("status", "pole")[1]
    assert "  storage      s3://all/default/pole, unavailable\n" in out
    assert "  warning      the storage is unavailable: connection refused\n" in out


@pytest.mark.parametrize("follow", [(), ("--follow",)])
def test_a_stored_model_is_never_called_lost(gala: Gala, cluster: Any, follow: tuple[str, ...]) -> None:
    policy = {"cleanPodPolicy": "All", "ttlSecondsAfterFinished": 0}
    model = {"meanReturn": 500.0, "uri": "s3://all/default/pole/final/model.safetensors"}
    status = cluster.status(
        "Succeeded", storage={"uri": "s3://all/default"}, finalModel=model, completionTime="2026-01-01T00:02:00Z"
    )
    cluster.add_run("pole", {**SPEC, "checkpoint": {}, "runPolicy": policy}, status)
    cluster.runs["default", "pole"]["metadata"]["deletionTimestamp"] = "2026-01-01T00:03:00Z"
    out = gala("status", "pole", *follow)[1]
    assert "gala fetch s3://all/default/pole\n" in out
    assert not re.search("lost|deletes|cannot", out)


def test_status_of_a_run_shows_its_progress(gala: Gala, cluster: Any) -> None:
    cluster.add_run("pole", SPEC, cluster.status("Running", steps=250, stepsPerSecond=99.6, meanReturn=7.25))
    assert "  progress     250 of 1,000 steps (25.0%), 100/s, return 7.25\n" in gala("status", "pole")[1]


@pytest.mark.parametrize(
    ("algorithm", "output"),
    [
        ("GALA-A2C", "CartPole-v1, GALA-A2C, Ring of 2"),
        ("IMPALA", "CartPole-v1, IMPALA with 2"),
        ("of the future", "CartPole-v1, of the future, Ring of 2"),
    ],
)
def test_status_of_a_run_shows_its_algorithm_and_topology(
    gala: Gala, cluster: Any, algorithm: str, output: str
) -> None:
    cluster.add_run("pole", {**SPEC, "algorithm": algorithm}, cluster.status("Running"))
    assert f"  environment  {output}\n" in gala("status", "pole")[1]


def test_status_of_a_succeeded_run_suggests_fetch_with_the_same_flags(gala: Gala, cluster: Any) -> None:
    uid = cluster.add_run("pole", SPEC, cluster.status("Succeeded", finalModel={"meanReturn": 500.0}))
    cluster.add_pod("pole-results", "pole", uid, rank=None)
    assert "; gala fetch pole\n" in gala("status", "pole")[1]
    assert "; gala fetch pole --context here\n" in gala("status", "pole", "--context", "here")[1]


def test_a_run_with_a_custom_trainer_shows_a_score_and_no_policy(gala: Gala, cluster: Any) -> None:
    spec = {"algorithm": "GALA", "trainer": {"id": "mine:Own"}, "learners": 2, "totalSteps": 1000}
    uid = cluster.add_run("own", spec, cluster.status("Succeeded", steps=1000, finalModel={"meanReturn": -0.0123}))
    cluster.add_pod("own-results", "own", uid, rank=None)
    status, followed = gala("status", "own")[1], "".join(gala("status", "own", "--follow")[1:])
    assert "mine:Own, GALA, Ring of 2" in status
    assert "1,000 of 1,000 steps" in status
    assert "final model  score -0.0123; gala fetch own" in status
    assert "succeeded: 1,000 steps" in followed
    assert "final score     -0.0123" in followed
    assert not re.search("policy|decisions", status + followed)


def test_status_of_an_unknown_run_is_a_one_line_error(gala: Gala) -> None:
    assert gala("status", "nix") == (2, "", "error: there is no run nix in namespace default\n")


def test_status_can_follow_a_run_to_its_end(gala: Gala, cluster: Any) -> None:
    cluster.add_run("pole", SPEC, cluster.status("Running"), cluster.status("Failed", message="too bad"))
    code, _, err = gala("status", "pole", "--follow")
    assert code == 1
    assert "too bad" in err


def test_logs_of_all_learners_carry_their_rank(gala: Gala, cluster: Any) -> None:
    uid = cluster.add_run("pole", SPEC, cluster.status("Running"))
    cluster.add_pod("pole-1", "pole", uid, rank=1)
    cluster.add_pod("pole-0", "pole", uid, rank=0)
    cluster.add_pod("pole-results", "pole", uid, rank=None, waiting="ContainerCreating")
    cluster.add_pod("pole-7", "pole", "of-an-earlier-run", rank=7)
    cluster.logs = {"pole-0": [b"one\ntw", b"o\n"], "pole-1": [b"no newline"], "pole-7": [b"old\n"]}
    code, out, err = gala("logs", "pole")
    assert (code, out) == (0, "[0] one\n[0] two\n[1] no newline\n")
    assert err == "pole-results has no log yet: ContainerCreating\n"
    assert gala("logs", "pole", "0")[1] == "one\ntwo\n"


def test_logs_of_the_results_point_to_the_learner_that_made_them(gala: Gala, cluster: Any) -> None:
    cluster.add_run("pole", SPEC, cluster.status("Running", results={"host": "pole-1"}))
    code, _, err = gala("logs", "pole", "results")
    assert code == 2
    assert "learner pod pole-1" in err


@pytest.mark.slow
def test_logs_can_be_followed_to_the_end_of_a_run(gala: Gala, cluster: Any) -> None:
    uid = cluster.add_run(
        "pole", SPEC, cluster.status("Running"), cluster.status("Running"), cluster.status("Succeeded")
    )
    cluster.add_pod("pole-0", "pole", uid, rank=0)
    cluster.logs = {"pole-0": [b"one\n", b"two\n"]}
    assert gala("logs", "pole", "--follow")[:2] == (0, "[0] one\n[0] two\n")


@pytest.mark.slow
def test_following_logs_continues_with_a_replacement_pod(gala: Gala, cluster: Any) -> None:
    uid = cluster.add_run("pole", SPEC, cluster.status("Running"))
    cluster.add_pod("pole-0", "pole", uid, rank=0, running=False)
    cluster.logs = {"pole-0": [b"alive\n"]}

    def replace_and_end() -> None:
        eventually(lambda: cluster.logs_sent >= 1)
        cluster.pods.clear()
        cluster.logs = {"pole-0": [b"alive again\n"]}
        cluster.add_pod("pole-0", "pole", uid, rank=0)
        eventually(lambda: cluster.logs_sent >= 2)
        cluster.scripts["pole"] = [cluster.status("Succeeded")]

    thread = threading.Thread(target=replace_and_end)
    thread.start()
    _, out, _ = gala("logs", "pole", "0", "-f")
    thread.join()
    assert out == "alive\nalive again\n"


@pytest.mark.parametrize("rank", ["9", "x", "results"])
def test_logs_of_a_missing_pod_are_a_one_line_error(gala: Gala, cluster: Any, rank: str) -> None:
    uid = cluster.add_run("pole", SPEC, cluster.status("Running"))
    cluster.add_pod("pole-0", "pole", uid, rank=0)
    code, out, err = gala("logs", "pole", rank)
    assert (code, out) == (2, "")
    assert len(err.splitlines()) == 1
