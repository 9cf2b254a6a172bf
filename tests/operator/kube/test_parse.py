"""Parsing of raw objects into records."""

from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from api_objects import CREATED, child_raw, pod_raw
from api_objects import RUN_UID as UID
from gala_operator import times
from gala_operator.kube import parse
from gala_operator.kube.cache import Cache


def test_the_end_of_a_long_log_is_kept() -> None:
    # The kubelet hands over up to 2048 bytes, and the error itself is on the last line.
    ended = {"exitCode": 1, "reason": "Error", "message": "x" * parse.MAX_MESSAGE + "\nRuntimeError: why"}
    pod = parse.parse_pod(
        pod_raw(1, phase="Failed", containerStatuses=[{"name": "learner", "state": {"terminated": ended}}])
    )
    assert pod is not None
    assert pod.termination_message is not None
    assert pod.termination_message.endswith("RuntimeError: why")
    assert len(pod.termination_message) == parse.MAX_MESSAGE


def test_a_pod_is_read_in_full() -> None:
    pod = parse.parse_pod(
        pod_raw(
            1,
            phase="Failed",
            podIP="10.0.0.7",
            conditions=[
                {"type": "Ready", "status": "False"},
                {"type": "PodScheduled", "status": "True", "lastTransitionTime": "2026-11-22T18:01:00Z"},
            ],
            containerStatuses=[
                {
                    "name": "learner",
                    "state": {
                        "terminated": {
                            "exitCode": 137,
                            "reason": "OOMKilled",
                            "message": "the last line",
                            "finishedAt": "2026-11-22T18:05:00Z",
                        }
                    },
                }
            ],
        )
    )
    assert pod is not None
    assert (pod.rank, pod.attempt, pod.plan_epoch, pod.run_uid) == (1, 2, 3, UID)
    assert (pod.phase, pod.ready, pod.ip) == ("Failed", False, "10.0.0.7")
    assert (pod.exit_code, pod.termination_reason, pod.termination_message) == (137, "OOMKilled", "the last line")
    assert [times.format_time(at) for at in (pod.created, pod.scheduled, pod.finished_at) if at is not None] == [
        CREATED,
        "2026-11-22T18:01:00Z",
        "2026-11-22T18:05:00Z",
    ]
    assert not pod.disrupted
    assert pod.scheduling_problem is None


@pytest.mark.parametrize(
    ("started", "ready_until", "minutes"),
    [
        pytest.param("2026-11-22T18:03:00Z", "2026-11-22T18:15:00Z", 12, id="was ready"),
        pytest.param("2026-11-22T18:03:00Z", "2026-11-22T18:01:00Z", 0, id="never ready"),
        pytest.param("1970-01-01T00:00:00Z", "2026-11-22T18:01:00Z", 0, id="never started, as containerd says it"),
    ],
)
def test_ready_duration_ends_when_the_learner_stops_being_ready(started: str, ready_until: str, minutes: int) -> None:
    ended = {"exitCode": 1, "startedAt": started, "finishedAt": "2026-11-22T18:30:00Z"}
    pod = parse.parse_pod(
        pod_raw(
            phase="Failed",
            conditions=[{"type": "Ready", "status": "False", "lastTransitionTime": ready_until}],
            containerStatuses=[{"name": "learner", "state": {"terminated": ended}}],
        )
    )
    assert pod is not None
    assert pod.ready_duration == timedelta(minutes=minutes)


@pytest.mark.parametrize(("finalizers", "read"), [(["a/b", "c"], ("a/b", "c")), (None, ()), (7, ())])
def test_finalizers_are_read(finalizers: Any, read: tuple[str, ...]) -> None:
    raw = pod_raw(1)
    raw["metadata"]["finalizers"] = finalizers
    pod = parse.parse_pod(raw)
    assert pod is not None
    assert pod.finalizers == read


LEARNER_KILLED = {"name": "learner", "state": {"terminated": {"exitCode": 137}}}
NODE_CRASHED = {"name": "learner", "state": {"terminated": {"exitCode": 255, "reason": "Unknown"}}}
FORGOTTEN = {"name": "learner", "state": {"terminated": {"exitCode": 137, "reason": "ContainerStatusUnknown"}}}


@pytest.mark.parametrize(
    "status",
    [
        pytest.param({"phase": "Failed", "reason": "Evicted"}, id="evicted"),
        pytest.param(
            {"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource: ephemeral-storage. "},
            id="evicted since the node is short of storage",
        ),
        pytest.param({"phase": "Failed", "reason": "NodeShutdown"}, id="node shutdown"),
        pytest.param(
            {"phase": "Failed", "conditions": [{"type": "DisruptionTarget", "status": "True"}]}, id="condition"
        ),
        pytest.param(
            {"phase": "Failed", "reason": "Evicted", "containerStatuses": [LEARNER_KILLED]}, id="evicted while it ran"
        ),
        pytest.param({"phase": "Failed", "containerStatuses": [NODE_CRASHED]}, id="its node crashed and is back"),
        pytest.param({"phase": "Failed", "containerStatuses": [FORGOTTEN]}, id="forgotten by its node"),
        pytest.param({"phase": "Failed", "reason": "TopologyAffinityError"}, id="refused by its node"),
        pytest.param(
            {
                "phase": "Failed",
                "reason": "OutOfexample.com/fpga",
                "containerStatuses": [{"name": "learner", "state": {"waiting": {}}, "lastState": {}}],
            },
            id="refused for any resource",
        ),
    ],
)
def test_a_pod_that_the_cluster_ended_is_disrupted(status: dict[str, Any]) -> None:
    pod = parse.parse_pod(pod_raw(0, **status))
    assert pod is not None
    assert pod.disrupted


@pytest.mark.parametrize(
    "status",
    [
        pytest.param({"conditions": [{"type": "DisruptionTarget", "status": "False"}]}, id="condition is false"),
        pytest.param({"containerStatuses": [LEARNER_KILLED]}, id="killed"),
        pytest.param({"reason": "Odd", "containerStatuses": [LEARNER_KILLED]}, id="started, whatever the reason"),
        pytest.param({"reason": "Odd", "containerStatuses": [{"lastState": {"terminated": {}}}]}, id="started before"),
        pytest.param({"reason": "Odd", "initContainerStatuses": [LEARNER_KILLED]}, id="an init container failed"),
        pytest.param({"reason": "DeadlineExceeded"}, id="out of time before it started"),
        pytest.param(
            {"reason": "Evicted", "message": 'Usage of EmptyDir volume "scratch" exceeds the limit "1Gi". '},
            id="evicted for what is in its volume",
        ),
        pytest.param(
            {
                "reason": "Evicted",
                "message": "Pod ephemeral local storage usage exceeds the total limit of containers.",
            },
            id="evicted for what the pod stores",
        ),
        pytest.param(
            {"reason": "Evicted", "message": 'Container learner exceeded its local ephemeral storage limit "1Gi". '},
            id="evicted for what the container stores",
        ),
    ],
)
def test_a_pod_that_fails_by_itself_is_not_disrupted(status: dict[str, Any]) -> None:
    pod = parse.parse_pod(pod_raw(0, phase="Failed", **status))
    assert pod is not None
    assert not pod.disrupted


PREEMPTED = {"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler", "message": "preempting"}
TERMINATED_CONTAINER = {
    "name": "learner",
    "state": {"terminated": {"exitCode": 143, "reason": "Error", "message": "step 7"}},
}


@pytest.mark.parametrize(
    ("status", "reason", "message"),
    [
        pytest.param({"reason": "Evicted", "message": "low on memory"}, "Evicted", "low on memory", id="the kubelet"),
        pytest.param({"conditions": [PREEMPTED]}, "PreemptionByScheduler", "preempting", id="the scheduler"),
        pytest.param({"reason": "NodeLost"}, "NodeLost", None, id="no message"),
        pytest.param({}, "Error", "step 7", id="itself"),
    ],
)
def test_a_disruption_has_the_clusters_reason(status: dict[str, Any], reason: str, message: str | None) -> None:
    pod = parse.parse_pod(pod_raw(0, phase="Failed", containerStatuses=[TERMINATED_CONTAINER], **status))
    assert pod is not None
    assert (pod.termination_reason, pod.termination_message) == (reason, message)


def containers(**states: dict[str, Any]) -> list[dict[str, Any]]:
    """Return container statuses in the kubelet's order."""
    return [{"name": name.replace("_", "-"), "state": states[name]} for name in sorted(states)]


def ended_with(code: int) -> dict[str, Any]:
    return {"terminated": {"exitCode": code, "reason": "Error" if code else "Completed", "message": "last words"}}


def test_a_failed_init_container_gives_the_message_if_the_learner_never_started() -> None:
    statuses = {
        "initContainerStatuses": [{"name": "proxy", "state": ended_with(0)}, {"name": "vault", "state": ended_with(2)}],
        "containerStatuses": containers(learner={"waiting": {"reason": "PodInitializing"}}),
    }
    pod = parse.parse_pod(pod_raw(0, phase="Failed", **statuses))
    assert pod is not None
    assert all(part in pod.termination_message for part in ("last words", "vault", "exit code 2"))
    # Its exit codes are not a worker's, whose 2 means that no restart can help.
    assert (pod.exit_code, pod.disrupted) == (None, False)


@pytest.mark.parametrize("reason", ["ErrImagePull", "ErrImageNeverPull", "CreateContainerError"])
def test_an_init_container_that_cannot_be_created_is_what_the_pod_waits_for(reason: str) -> None:
    preparing = {"waiting": {"reason": "PodInitializing"}}
    statuses = {
        "initContainerStatuses": [{"state": preparing}, {"state": {"waiting": {"reason": reason}}}],
        "containerStatuses": containers(learner=preparing),
    }
    pod = parse.parse_pod(pod_raw(0, **statuses))
    assert pod is not None
    assert pod.waiting_reason == reason


def test_the_learner_container_is_read_and_not_a_sidecar() -> None:
    statuses = containers(istio_proxy={"running": {}}, learner={"waiting": {"reason": "ErrImagePull"}})
    pod = parse.parse_pod(pod_raw(0, phase="Pending", containerStatuses=statuses))
    assert pod is not None
    assert (pod.phase, pod.waiting_reason, pod.lingering) == ("Pending", "ErrImagePull", False)


def test_the_results_container_is_read_and_not_a_sidecar() -> None:
    statuses = containers(a_sidecar={"running": {}}, learner={"running": {}}, results=ended_with(1))
    raw = pod_raw(0, phase="Running", containerStatuses=statuses)
    raw["metadata"]["labels"]["gala.dev/role"] = "results"
    del raw["metadata"]["labels"]["gala.dev/rank"]
    pod = parse.parse_pod(raw)
    assert pod is not None
    assert (pod.phase, pod.exit_code) == ("Failed", 1)


@pytest.mark.parametrize(("code", "phase"), [(0, "Succeeded"), (1, "Failed"), (137, "Failed")])
def test_a_pod_has_ended_when_its_learner_has_even_if_a_sidecar_runs(code: int, phase: str) -> None:
    statuses = containers(istio_proxy={"running": {}}, learner=ended_with(code))
    pod = parse.parse_pod(pod_raw(0, phase="Running", containerStatuses=statuses))
    assert pod is not None
    assert (pod.phase, pod.exit_code, pod.lingering) == (phase, code, True)
    assert pod.termination_message == "last words"
    assert not pod.disrupted


def test_the_kubelet_decides_the_phase_once_all_containers_have_exited() -> None:
    # It reports an evicted pod's containers as terminated before it reports the eviction.
    statuses = containers(istio_proxy=ended_with(0), learner=ended_with(137))
    pod = parse.parse_pod(pod_raw(0, phase="Running", containerStatuses=statuses))
    assert pod is not None
    assert (pod.phase, pod.lingering) == ("Running", False)


def test_the_end_of_a_sidecar_is_not_the_learner_s() -> None:
    statuses = containers(istio_proxy=ended_with(1), learner={"running": {}})
    pod = parse.parse_pod(pod_raw(0, phase="Running", containerStatuses=statuses))
    assert pod is not None
    assert (pod.phase, pod.exit_code, pod.lingering) == ("Running", None, False)


def test_the_scheduler_and_the_kubelet_are_quoted() -> None:
    pod = parse.parse_pod(
        pod_raw(
            0,
            conditions=[
                {"type": "PodScheduled", "status": "False", "message": "0/1 nodes: Insufficient nvidia.com/gpu"}
            ],
            containerStatuses=[
                {"name": "learner", "state": {"waiting": {"reason": "ErrImagePull", "message": "no such host"}}}
            ],
        )
    )
    assert pod is not None
    assert pod.scheduling_problem == "0/1 nodes: Insufficient nvidia.com/gpu"
    assert (pod.waiting_reason, pod.waiting_message) == ("ErrImagePull", "no such host")


def test_the_gates_that_hold_a_pod_back_are_named() -> None:
    raw = pod_raw(0)
    raw["spec"]["schedulingGates"] = [{"name": "kueue.x-k8s.io/admission"}, {"name": "example.com/licence"}]
    pod = parse.parse_pod(raw)
    assert pod is not None
    assert pod.gates == ("kueue.x-k8s.io/admission", "example.com/licence")


@pytest.mark.parametrize("rank", ["", "-1", "1.5", "٣", "99999", "1024", None, 3])
def test_a_pod_with_a_foreign_rank_is_not_ours(rank: Any) -> None:
    raw = pod_raw()
    raw["metadata"]["labels"]["gala.dev/rank"] = rank
    assert parse.parse_pod(raw) is None


def test_a_child_has_its_owner_and_only_gala_annotations() -> None:
    child = parse.parse_child("Service", child_raw("Service"))
    assert child is not None
    assert child.owner_uid == UID
    assert dict(child.annotations) == {"gala.dev/manifest-hash": "abc"}
    foreign = child_raw("Service")
    foreign["metadata"]["ownerReferences"] = [{"kind": "Deployment", "uid": "x"}]
    record = parse.parse_child("Service", foreign)
    assert record is not None
    assert record.owner_uid is None


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=12,
)
STATUS_KEYS = st.sampled_from(
    ["phase", "reason", "podIP", "conditions", "containerStatuses", "initContainerStatuses", "message"]
)


@pytest.mark.slow
@given(status=st.dictionaries(STATUS_KEYS, JSON), labels=JSON, annotations=JSON, extra=JSON)
def test_no_object_that_a_cluster_may_deliver_raises(status: Any, labels: Any, annotations: Any, extra: Any) -> None:
    cache = Cache()
    for kind in ("GalaRun", "Pod", "Service"):
        raw = {"metadata": {**pod_raw()["metadata"], "annotations": annotations}, "status": status, "spec": extra}
        cache.put(kind, raw)
        cache.remove(kind, raw)
        raw["metadata"]["labels"] = labels
        cache.put(kind, raw)
        cache.put(kind, {"metadata": extra})
        cache.observed(("lab", "pong"))


@pytest.mark.parametrize("condition", ["DisruptionTarget", "TerminationTarget"])
@pytest.mark.parametrize(
    ("phase", "deleting", "disrupted"), [("Running", True, True), ("Succeeded", False, True), ("Running", False, False)]
)
def test_a_disruption_condition_counts_once_the_pod_is_deleted_or_has_exited(condition, phase, deleting, disrupted):
    raw = pod_raw(phase=phase, conditions=[{"type": condition, "status": "True", "reason": "Why", "message": "words"}])
    if deleting:
        raw["metadata"]["deletionTimestamp"] = "2026-11-22T18:00:30Z"
    pod = parse.parse_pod(raw)
    expected = (True, "Why", "words") if disrupted else (False, None, None)
    assert (pod.disrupted, pod.termination_reason, pod.termination_message) == expected


@pytest.mark.parametrize(
    ("containers", "reason", "is_marked"),
    [("True", "", True), ("False", "ContainersNotReady", False), ("True", "ReadinessGatesNotReady", False)],
)
def test_only_the_node_controllers_mark_shows_a_lost_node(containers: str, reason: str, is_marked: bool) -> None:
    ready = {"type": "Ready", "status": "False", "reason": reason, "lastTransitionTime": CREATED}
    pod = parse.parse_pod(
        pod_raw(phase="Running", conditions=[ready, {"type": "ContainersReady", "status": containers}])
    )
    assert pod is not None
    assert pod.marked_time == (pod.created if is_marked else None)
