"""The status of stuck runs, and runs that end by deadline, failure, score or deletion."""

import asyncio
from typing import Any

import pytest
from kubernetes.aio.client.configuration import Configuration
from kubernetes.aio.config import load_kube_config

from gala_operator.kube.client import KubeClient


def with_pod_fields(run: dict[str, Any], **fields: Any) -> dict[str, Any]:
    """Add to the run's `podTemplate.spec`; a list is extended."""
    pod = run["spec"]["worker"]["podTemplate"]["spec"]
    pod |= {name: pod[name] + value if name in pod else value for name, value in fields.items()}
    return run


def with_volume(run: dict[str, Any], **source: Any) -> dict[str, Any]:
    return with_pod_fields(run, volumes=[{"name": "a", **source}], volumeMounts=[{"name": "a", "mountPath": "/a"}])


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(700, func_only=True)
def test_a_stuck_run_reports_why_and_continues_when_the_cause_is_gone(namespace, stand_in, until):
    secret = {"name": "TOKEN", "valueFrom": {"secretKeyRef": {"name": "token", "key": "token"}}}
    path = {"name": "PYTHONPATH", "value": "/opt/environments"}
    node = {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    variables = {"env": [path, secret, node], "envFrom": [{"secretRef": {"name": "token"}}]}
    fetch = {
        "name": "fetch",
        "image": namespace.cluster.operator_image,
        "command": ["sh", "-c", "echo fetched with $token as $(id -u) > /data/note"],
        "volumeMounts": [{"name": "scratch", "mountPath": "/data"}],
    }
    sidecar = {
        "name": "server",
        "restartPolicy": "Always",
        "command": ["sh", "-c", "touch /tmp/served; trap exit TERM; sleep 1000 & wait"],
        "startupProbe": {
            "exec": {"command": ["test", "-e", "/tmp/served"]},
            "periodSeconds": 2,
            "failureThreshold": 99,
        },
    }
    fails = {"name": "fetch", "command": ["sh", "-c", "echo no such data set; exit 2"]}
    namespace.apply(
        with_pod_fields(stand_in("no-data", learners=1, runPolicy={"backoffLimit": 1}), initContainers=[fails]),
        with_volume(stand_in("no-nfs", learners=1), nfs={"server": "files.invalid", "path": "/"}),
        with_volume(stand_in("no-driver", learners=1), csi={"driver": "none.invalid"}),
        stand_in("no-image", learners=1, worker={"image": "localhost/none:1", "imagePullPolicy": "Never"}),
        stand_in("no-registry", learners=1, worker={"image": "registry.invalid/none:1"}),
        stand_in("no-program", learners=1, env={"PATH": "/nowhere"}, runPolicy={"backoffLimit": 1}),
        stand_in("no-environment", learners=1, environment={"id": "Absent-v0"}),
        stand_in("no-gpus", learners=1, worker={"gpus": 5}),
        with_pod_fields(
            stand_in("no-secret", learners=1, worker=variables),
            initContainers=[fetch, sidecar],
            hostAliases=[{"ip": "127.0.0.9", "hostnames": ["licences.invalid"]}],
            dnsConfig={"searches": ["data.invalid"]},
        ),
    )

    reasons = {
        "no-image": ("ErrImageNeverPull", "localhost/none:1"),
        "no-registry": ("ErrImagePull", "registry.invalid"),
        "no-gpus": ("Unschedulable", "Insufficient nvidia.com/gpu"),
        "no-secret": ("CreateContainerConfigError", 'secret "token" not found'),
    }
    for run, (reason, words) in reasons.items():
        message = namespace.wait_condition(run, "PodsReady", reason)["message"]
        assert f"{run}-0" in message
        assert words in message
        status = namespace.status(run)
        assert status["state"] == "Starting"
        for part in ("0 of 1", reason, message):
            assert part in status["message"]

    namespace.kubectl("create", "secret", "generic", "token", "--from-literal=token=1", "--from-literal=GALA_RANK=7")
    namespace.wait_state("no-secret", "Running")

    # The pod's settings have taken effect, but the Secret has not replaced the operator's variable.
    script = (
        "cat /scratch/note; echo $token $GALA_RANK $NODE; getent hosts licences.invalid; grep search /etc/resolv.conf"
    )
    note, values, host, search = namespace.kubectl("exec", "no-secret-0", "--", "sh", "-c", script).splitlines()
    assert note == "fetched with 1 as 65532"
    assert values.split() == ["1", "0", namespace.get("pods", "no-secret-0")["spec"]["nodeName"]]
    assert (host.split()[0], search.split()[-1]) == ("127.0.0.9", "data.invalid")

    # The sidecar runs beside the learner, and shares its /tmp.
    assert namespace.get("pods", "no-secret-0")["status"]["initContainerStatuses"][1]["started"]
    namespace.kubectl("exec", "no-secret-0", "--", "test", "-e", "/tmp/served")

    # An init container's failure is retried whatever its exit code.
    (learner,) = namespace.wait_state("no-data", "Failed")["learnerStatuses"]
    assert learner["failures"] == 2
    assert all(part in learner["lastFailure"]["message"] for part in ("no such data set", "fetch", "exit code 2"))

    # So is a container that cannot start. A mistake in the spec is not.
    (learner,) = namespace.wait_state("no-program", "Failed")["learnerStatuses"]
    assert (learner["failures"], learner["lastFailure"]["reason"]) == (2, "StartError")
    assert "executable file not found" in learner["lastFailure"]["message"]
    status = namespace.wait_state("no-environment", "Failed")
    assert {c["type"]: c["reason"] for c in status["conditions"]}["PodsReady"] == "Misconfigured"
    assert "Absent-v0" in status["message"]

    # The namespace's level refuses NFS. It allows CSI, and the kubelet looks for the driver.
    namespace.wait("galaruns", "no-nfs", lambda run: 'volume type "nfs"' in run.get("status", {}).get("message", ""))
    assert not namespace.pods("no-nfs")
    until(
        "the kubelet misses the driver",
        lambda: any(e["reason"] == "FailedMount" and "none.invalid" in e["message"] for e in namespace.items("events")),
    )

    # The deadline also applies to a run that never started, and its pods are deleted.
    namespace.patch("no-gpus", runPolicy={"activeDeadlineSeconds": 1})
    status = namespace.wait_state("no-gpus", "Failed")
    assert {c["type"]: c["reason"] for c in status["conditions"]}["Failed"] == "DeadlineExceeded"
    namespace.wait("galaruns", "no-gpus", lambda _: not namespace.pods("no-gpus"), what="its pods are gone")

    # The same for a run that trains. After its TTL it is deleted.
    namespace.wait(
        "galaruns", "no-secret", lambda run: run["status"]["learnerStatuses"][0].get("steps", 0) > 0, what="its steps"
    )
    namespace.patch("no-secret", runPolicy={"activeDeadlineSeconds": 1, "cleanPodPolicy": "None"})
    status = namespace.wait_state("no-secret", "Failed")
    assert status["learnerStatuses"][0]["steps"] > 0
    namespace.wait("galaruns", "no-secret", lambda _: not namespace.pods("no-secret"), what="its pods are gone")
    namespace.patch("no-secret", runPolicy={"ttlSecondsAfterFinished": 1})
    namespace.wait_gone("no-secret")
    assert namespace.get("galaruns", "no-secret") is None

    events = {(event["involvedObject"]["name"], event["reason"]) for event in namespace.items("events")}
    for run, (reason, _) in reasons.items():
        assert (run, reason) in events


def ends(run: dict[str, Any], **spec: Any) -> dict[str, Any]:
    """Shrink the run to one learner that finishes in seconds."""
    run["spec"] |= {"learners": 1, "totalSteps": 100, **spec}
    return run


@pytest.mark.usefixtures("operator")
def test_pods_are_cleaned_up_by_the_policy_and_a_low_score_fails_the_run(namespace, stand_in):
    namespace.apply(
        ends(stand_in("none"), runPolicy={"cleanPodPolicy": "None"}),
        # Ends by its score, not by its steps.
        ends(
            stand_in("running"),
            totalSteps=10**9,
            evaluation={"everySteps": 50, "episodes": 1, "stopAtReturn": 1},
        ),
        ends(stand_in("all"), runPolicy={"cleanPodPolicy": "All"}, evaluation={"episodes": 1, "minReturn": 501}),
    )
    for run in ("none", "running"):
        assert namespace.wait_state(run, "Succeeded", "Failed", seconds=200)["state"] == "Succeeded"
    status = namespace.wait_state("all", "Failed")
    assert {c["type"]: c["reason"] for c in status["conditions"]}["Failed"] == "ScoreTooLow"
    assert status["finalModel"]["meanReturn"] < 501

    def phases(run: str) -> dict[str, str]:
        return {name: pod["status"]["phase"] for name, pod in namespace.pods(run).items()}

    for run in ("none", "running"):
        left = {f"{run}-0": "Succeeded", f"{run}-results": "Running"}
        namespace.wait("galaruns", run, lambda _, run=run, left=left: phases(run) == left, what=f"{run}: {left}")
    namespace.wait("galaruns", "all", lambda _: not phases("all"), what="all: no pods")


@pytest.mark.usefixtures("operator")
def test_a_run_deleted_while_it_starts_can_be_recreated_at_once(namespace, stand_in, until):
    run = stand_in("pole")
    namespace.apply(run)
    namespace.wait("pods", "pole-1", lambda pod: pod["metadata"]["uid"])
    first = namespace.get("galaruns", "pole")["metadata"]["uid"]
    namespace.delete("galarun", "pole")
    run["spec"]["learners"] = 1
    run["spec"]["seed"] = 2
    namespace.apply(run)
    second = namespace.get("galaruns", "pole")["metadata"]["uid"]
    assert second != first

    namespace.wait_state("pole", "Running")

    def owners() -> set[str]:
        """Return the owner uids of all objects with the run's label."""
        found = [namespace.get(*child.split("/")) for child in namespace.children("pole")]
        return {owner["uid"] for child in found if child for owner in child["metadata"]["ownerReferences"]}

    until("the first run's children are gone", lambda: owners() == {second})
    [learner] = namespace.pods("pole").values()
    assert learner["metadata"]["labels"]["gala.dev/run-uid"] == second
    assert namespace.status("pole")["learnerStatuses"][0]["failures"] == 0


def test_a_status_patch_for_a_deleted_run_does_not_reach_its_successor(namespace, stand_in):
    """The API server ignores the metadata in a status patch of a custom resource, even a wrong uid."""

    def made() -> dict[str, Any]:
        namespace.apply(stand_in("pole"))
        metadata: dict[str, Any] = namespace.get("galaruns", "pole")["metadata"]
        return metadata

    async def write(version: str, state: str) -> Any:
        configuration = Configuration()
        await load_kube_config(str(namespace.cluster.kubeconfig), client_configuration=configuration)
        cluster = KubeClient(configuration, concurrency=1)
        try:
            return await cluster.patch_status(namespace.name, "pole", version, {"state": state})
        finally:
            await cluster.close()

    before = made()
    namespace.delete("galarun", "pole")
    after = made()
    assert after["uid"] != before["uid"]
    assert asyncio.run(write(before["resourceVersion"], "Failed")) is None
    assert "status" not in namespace.get("galaruns", "pole")
    assert asyncio.run(write(after["resourceVersion"], "Pending"))["status"] == {"state": "Pending"}
    assert asyncio.run(write(after["resourceVersion"], "Failed")) is None, "it has changed since"
    assert namespace.status("pole") == {"state": "Pending"}
