"""A learner ends for each possible reason: it is replaced under its name, and the others are not affected."""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import pytest

from live_cluster import TIMEOUT_SECONDS

RUN = "pole"


@dataclass
class RingSnapshot:
    """The pods and steps of the run's learners at one time, for later comparison."""

    namespace: Any
    uids: dict[int, str] = field(init=False)
    steps: dict[int, int] = field(init=False)

    def __post_init__(self) -> None:
        pods = self.namespace.pods(RUN)
        self.uids = {int(pod["metadata"]["labels"]["gala.dev/rank"]): pod["metadata"]["uid"] for pod in pods.values()}
        self.steps = self.current_steps()

    def current_steps(self) -> dict[int, int]:
        """Return each learner's steps according to the status."""
        return {entry["rank"]: entry.get("steps", 0) for entry in self.namespace.status(RUN)["learnerStatuses"]}

    def assert_untouched(self, *ranks: int) -> None:
        """Assert that these ranks have the same pods, have never restarted, and keep training."""
        pods = self.namespace.pods(RUN)
        for rank in ranks:
            pod = pods[f"{RUN}-{rank}"]
            assert pod["metadata"]["uid"] == self.uids[rank], f"{RUN}-{rank} was replaced"
            assert [status["restartCount"] for status in pod["status"]["containerStatuses"]] == [0]
        at_least = self.current_steps()
        self.namespace.wait(
            "galaruns",
            RUN,
            lambda found: all(
                entry.get("steps", 0) > max(self.steps[entry["rank"]], at_least[entry["rank"]])
                for entry in found["status"]["learnerStatuses"]
                if entry["rank"] in ranks
            ),
            what=f"the steps of {ranks} rise beyond {at_least}",
        )


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(900, func_only=True)
def test_a_learner_that_ends_for_any_reason_is_replaced_and_the_others_continue(namespace, stand_in):
    namespace.apply(stand_in(RUN, learners=3))
    namespace.wait_condition(RUN, "RingFormed", "Formed", 120)
    namespace.wait_state(RUN, "Running")

    def lose(rank: int, end: Callable[[], object], seen: Callable[[dict[str, Any]], Any] | None = None) -> int:
        """End the learner, check its replacement, and return its number of failures."""
        before = RingSnapshot(namespace)
        end()
        if seen is not None:
            namespace.wait(
                "galaruns", RUN, lambda found: seen(found["status"]), what=f"the end of {rank} in the status"
            )
        namespace.wait_replaced(f"{RUN}-{rank}", before.uids[rank])
        before.assert_untouched(*({0, 1, 2} - {rank}))
        status = namespace.wait_state(RUN, "Running")
        failures: int = status["learnerStatuses"][rank]["failures"]
        return failures

    def degraded_by(*reasons: str) -> Callable[[dict[str, Any]], bool]:
        def seen(status: dict[str, Any]) -> bool:
            pods_ready = next(c for c in status["conditions"] if c["type"] == "PodsReady")
            degraded = (status["state"], pods_ready["status"]) == ("Degraded", "False")
            return degraded and pods_ready["reason"] in reasons

        return seen

    # Its pod is deleted.
    assert lose(0, lambda: namespace.kubectl("delete", "pod", f"{RUN}-0", "--wait=false")) == 0

    # Its process is killed on the node.
    assert lose(1, lambda: namespace.kill_container(f"{RUN}-1"), degraded_by("Error")) == 1
    last = namespace.status(RUN)["learnerStatuses"][1]["lastFailure"]
    assert "137" in last["message"]
    assert "SIGKILL" in last["message"]

    # It exceeds its memory limit.
    def take_memory() -> None:
        namespace.kubectl("exec", f"{RUN}-2", "--", "touch", "/tmp/take-memory")

    # Old versions of containerd sometimes report the exit before its cause (containerd/containerd issue 8180).
    assert lose(2, take_memory, degraded_by("OOMKilled", "Error")) == 1
    last = namespace.status(RUN)["learnerStatuses"][2]["lastFailure"]
    assert last["reason"] == "OOMKilled" or "137" in last["message"], last

    # The kubelet evicts it, because one of its volumes exceeds its size limit.
    def fill_volume() -> None:
        namespace.kubectl("exec", f"{RUN}-1", "--", "dd", "if=/dev/zero", "of=/scratch/full", "bs=1M", "count=8")

    assert lose(1, fill_volume, degraded_by("CrashLoopBackOff")) == 2, "exceeding a storage limit counts as a failure"
    last = namespace.status(RUN)["learnerStatuses"][1]["lastFailure"]
    assert last["reason"] == "Evicted"
    assert "exceeds the limit" in last["message"]

    # Its node is drained: one learner at a time is evicted, and it returns when the node is uncordoned.
    before = RingSnapshot(namespace)
    node = namespace.get("pods", f"{RUN}-2")["spec"]["nodeName"]
    first = f"--pod-selector=gala.dev/run={RUN},gala.dev/rank=0"
    try:
        namespace.cluster.kubectl("drain", node, first, "--delete-emptydir-data", f"--timeout={TIMEOUT_SECONDS:g}s")
        stuck = namespace.wait_condition(RUN, "PodsReady", "Unschedulable")
        assert f"{RUN}-0" in stuck["message"]
        assert namespace.status(RUN)["state"] == "Degraded"
        assert "disruption budget" in evict_rejected(namespace, f"{RUN}-1")
    finally:
        namespace.cluster.kubectl("uncordon", node)
    namespace.wait_replaced(f"{RUN}-0", before.uids[0])
    before.assert_untouched(1, 2)
    assert [entry["failures"] for entry in namespace.status(RUN)["learnerStatuses"]] == [0, 2, 1]


def test_a_learner_that_fails_too_often_is_left_out_and_the_run_fails_with_too_few(namespace, stand_in, make_operator):
    make_operator(RESTART_SECONDS="4").start()
    namespace.apply(stand_in(RUN, env={"BREAKS": "1"}, runPolicy={"backoffLimit": 2}))

    looping = namespace.wait_condition(RUN, "PodsReady", "CrashLoopBackOff", 150)
    assert re.search(rf"{RUN}-1\b.*\b2 failures.*\b2\b", looping["message"]), "the pod, its failures and the limit"
    assert "RuntimeError: the pole broke" in looping["message"]
    failed_at = datetime.fromisoformat(namespace.status(RUN)["learnerStatuses"][1]["lastFailure"]["time"])

    def is_last(pod: dict[str, Any]) -> bool:
        """The attempt's first pod avoids the only node, and is replaced."""
        return pod["metadata"]["annotations"]["gala.dev/attempt"] == "2" and "nodeName" in pod["spec"]

    last = namespace.wait("pods", f"{RUN}-1", lambda pod: is_last(pod) and pod)
    created_at = datetime.fromisoformat(last["metadata"]["creationTimestamp"])
    assert (created_at - failed_at).total_seconds() >= 4, "no back-off"

    left_out = namespace.wait_condition(RUN, "PodsReady", "BackoffLimitExceeded")
    assert re.search(rf"{RUN}-1\b.*\b3 failures", left_out["message"])
    RingSnapshot(namespace).assert_untouched(0)
    status = namespace.status(RUN)
    assert (status["state"], status["ready"]) == ("Degraded", "1/2")
    assert [(entry["state"], entry["failures"]) for entry in status["learnerStatuses"]] == [
        ("training", 0),
        ("failed", 3),
    ]
    [crash] = status["crashLogs"]
    assert (crash["rank"], crash["exitCode"]) == (1, 1)
    assert re.search(r'File ".*[.]py", line \d+.*the pole broke', crash["log"], re.DOTALL)
    assert "the pole broke" in namespace.kubectl("logs", f"{RUN}-1"), "its pod is kept for its log"
    assert namespace.get("pods", f"{RUN}-1")["metadata"]["uid"] == last["metadata"]["uid"]

    namespace.patch(RUN, runPolicy={"minLearners": 2})
    namespace.wait_condition(RUN, "Failed", "TooFewLearners")
    assert namespace.status(RUN)["state"] == "Failed"
    namespace.wait("galaruns", RUN, lambda _: list(namespace.pods(RUN)) == [f"{RUN}-1"], what="the learner is stopped")


def evict_rejected(namespace: Any, pod: str) -> str:
    """Request an eviction that must be rejected, and return the API server's error."""
    document = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod, "namespace": namespace.name}}
    path = f"{namespace.path('pods')}/{pod}/eviction"
    return namespace.cluster.run_rejected("kubectl", "create", "--raw", path, "-f", "-", stdin=json.dumps(document))
