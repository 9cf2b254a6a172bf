"""The chart's RBAC rules, compared with the operator's requests in the API server's audit log."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from live_cluster import restricted_pod

Right = tuple[str, str, str]
"""API group, resource with subresource, verb."""

NO_REQUEST: dict[Right, str] = {
    ("", "persistentvolumeclaims", "delete"): "used when a claim is bound to a lost node",
    ("gala.dev", "galaruns/finalizers", "update"): "checked by an admission plugin when a child gets its owner",
    ("kueue.x-k8s.io", "workloads", "get"): "used while a pod waits in a queue",
    ("kueue.x-k8s.io", "workloads", "patch"): "used after an eviction from a queue",
    ("", "configmaps", "delete"): "checked by an admission plugin when a restored run adopts it",
    **{
        (group, resource, verb): why
        for group, resource in (
            ("", "services"),
            ("", "persistentvolumeclaims"),
            ("networking.k8s.io", "networkpolicies"),
            ("policy", "poddisruptionbudgets"),
        )
        for verb, why in (
            ("get", "used when the name is taken, which this test does for the ConfigMap"),
            ("delete", "checked by an admission plugin when a restored run adopts it"),
            ("patch", "used when the content changes, which this test does for the ConfigMap"),
        )
    },
}
IF_SLOW: set[Right] = {("", "events", "list")}
"""Used if a node takes ten seconds to create a container, as a busy one may."""


def granted(cluster, namespace: str) -> set[Right]:
    """Return the rights in all Roles of the release."""
    roles = cluster.read(f"/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/roles")["items"]
    return {
        (group, resource, verb)
        for role in roles
        for rule in role["rules"]
        for group in rule["apiGroups"]
        for resource in rule["resources"]
        for verb in rule["verbs"]
    }


def requests(state: str, namespace: str) -> list[dict[str, Any]]:
    """Return the requests of the operator's service account, without API discovery, which needs no rights."""
    log = Path(state, "log/audit.log")
    account = f"system:serviceaccount:{namespace}:gala-operator"
    records = [json.loads(line) for line in log.read_text().splitlines() if account in line]
    return [record for record in records if record["user"]["username"] == account and "objectRef" in record]


def right(request: dict[str, Any]) -> Right:
    about = request["objectRef"]
    resource = "/".join(filter(None, (about["resource"], about.get("subresource"))))
    return about.get("apiGroup", ""), resource, request["verb"]


@pytest.mark.timeout(720, func_only=True)
def test_the_operator_has_the_rights_that_it_uses_and_no_others(cluster, namespace, stand_in, deployed, until):
    if not cluster.node:
        pytest.skip("needs the API server's audit log")
    deployed("leaderElection.enabled=true", "replicas=2")

    # One run that needs every right: a name that is taken for a while, volumes, learners that join and leave,
    # completion, and a TTL.
    mine = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "pole-plan"}}
    namespace.apply(mine)
    run = stand_in("pole", learners=1, checkpoint={"everySteps": 1000})
    run["spec"]["runPolicy"] = {"ttlSecondsAfterFinished": 1}
    namespace.apply(run)

    def has_event(reason: str, pattern: str, times: int = 1) -> bool:
        events = [event for event in namespace.items("events") if event["reason"] == reason]
        return any(re.search(pattern, event["message"]) and event["count"] >= times for event in events)

    until("an Event reports the taken name", lambda: has_event("NameTaken", "pole-plan"))
    namespace.kubectl("delete", "configmap", "pole-plan")
    namespace.wait_state("pole", "Running")
    namespace.apply(restricted_pod("pole-1", cluster.operator_image, "sleep", "600"))
    namespace.patch("pole", learners=2)
    until("the pod's name is taken", lambda: has_event("NameTaken", "pole-1"))
    namespace.delete("pod", "pole-1", "--grace-period=1")
    for times in (1, 2):  # a repeated Event is counted by a patch, which needs a separate right
        namespace.patch("pole", learners=2)
        namespace.wait("galaruns", "pole", lambda run: run["status"]["readyLearners"] == 2, what="both are ready")
        namespace.patch("pole", learners=1)
        until("the second learner has left", lambda: list(namespace.pods("pole")) == ["pole-0"])
        until("an Event reports it", lambda times=times: has_event("Scaled", r"\b2 to 1\b", times))
    namespace.patch("pole", totalSteps=1)
    until("the run has finished and is gone", lambda: not namespace.items("galaruns"), 180)

    # A watch's audit record is complete only after the watch has ended.
    rights = granted(cluster, namespace.name)
    namespace.kubectl("scale", "deployment/gala-operator", "--replicas=0")
    until("the operators are gone", lambda: not namespace.items("pods", "app.kubernetes.io/name=gala-operator"))
    made = requests(cluster.environment["GALA_STATE"], namespace.name)
    refused = [record for record in made if record.get("responseStatus", {}).get("code") == 403]
    assert not refused
    elsewhere = [record for record in made if record["objectRef"].get("namespace") != namespace.name]
    assert not elsewhere
    account = f"--as=system:serviceaccount:{namespace.name}:gala-operator"
    for place, answer in ((namespace.name, "yes"), ("default", "no")):
        assert cluster.kubectl("auth", "can-i", "create", "pods", "-n", place, account, check=False).strip() == answer
    used = {right(record) for record in made}
    assert used - rights == set(), "used without a right: the audit log and the roles are of different accounts?"
    assert rights - used - IF_SLOW == set(NO_REQUEST), "unused rights"
