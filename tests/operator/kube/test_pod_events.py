"""The reading of the Events of pods that are slow to start."""

import asyncio
from dataclasses import replace
from datetime import timedelta

from api_objects import START, FakeCluster, pod_raw
from gala_operator.kube.client import ApiError
from gala_operator.kube.parse import parse_child, parse_pod
from gala_operator.kube.pod_events import PodEvents, find_warning
from gala_operator.observed import Observed

KEY = ("lab", "pong")
PODS = tuple(
    replace(parse_pod(pod_raw(rank)), phase="Pending", waiting_reason="ContainerCreating", scheduled=START)
    for rank in range(2)
)


def event(version, type_, reason):
    return {"metadata": {"resourceVersion": str(version)}, "type": type_, "reason": reason, "message": "why"}


def refresh(reader, seconds, key=KEY, pods=PODS):
    due = asyncio.run(reader.refresh(key, pods, START + timedelta(seconds=seconds)))
    return due and (due - START).total_seconds()


def test_a_warning_counts_only_until_the_node_reports_something_else():
    events = [event(8, "Warning", "FailedScheduling"), event(100, "Normal", "Scheduled")]
    assert find_warning(events) is None
    events += [event(99, "Warning", "FailedMount")]
    assert find_warning(events) == "FailedMount: why"
    assert find_warning([event(101, "Normal", "Pulling"), *events]) is None


def test_pods_are_read_in_turn_and_seldom_and_a_refusal_is_no_error():
    cluster = FakeCluster()
    about = {"kind": "Event", "metadata": {"name": "e", "namespace": "lab"}, "involvedObject": {"uid": PODS[1].uid}}
    cluster.put(event(0, "Warning", "FailedMount") | about)
    reader = PodEvents(cluster)
    assert (refresh(reader, 3), cluster.calls) == (10, [])
    assert [refresh(reader, 10), refresh(reader, 10, ("lab", "other")), refresh(reader, 15)] == [20, 20, 20]
    assert len(cluster.calls) == 1
    assert refresh(reader, 20) == 20, "the run is reconciled at once"
    cluster.fail("list", "Event", ApiError(403, "Forbidden", "no"), times=2)
    assert [refresh(reader, 30), refresh(reader, 40), len(cluster.calls)] == [40, 50, 4]
    assert [pod.warning for pod in reader.add_warnings(KEY, Observed(pods=PODS)).pods] == [None, "FailedMount: why"]
    assert refresh(reader, 50, pods=()) is None
    assert reader.add_warnings(KEY, Observed(pods=PODS)).pods == PODS


def test_the_latest_event_of_a_claim_is_read_while_its_pod_has_no_node():
    cluster, pods = FakeCluster(), (replace(PODS[0], waiting_reason=None, scheduled=None, node=None, created=START),)
    about = {"kind": "Event", "metadata": {"name": "e", "namespace": "lab"}, "involvedObject": {"uid": "claim"}}
    cluster.put(event(0, "Normal", "ExternalProvisioning") | about)
    claim = replace(
        parse_child("PersistentVolumeClaim", {"metadata": {"name": pods[0].name, "uid": "claim"}}), node="a"
    )
    reader = PodEvents(cluster)
    asyncio.run(reader.refresh(KEY, pods, START + timedelta(seconds=10), [claim]))
    assert reader.add_warnings(KEY, Observed(children=(claim,))).children[0].event == "ExternalProvisioning: why"
    assert asyncio.run(reader.refresh(KEY, pods, START, [replace(claim, is_empty=False)])) is None
