"""Pod manifests, which meet the restricted Pod Security Standard whatever the spec asks for."""

from __future__ import annotations

import copy
from typing import Any

import kubernetes_validate
import pytest
from hypothesis import HealthCheck, given, settings

from gala import names
from gala.errors import SpecError
from gala.support.installation import installed_version
from gala_operator.kube import parse
from pod_manifests import (
    CREATED,
    SERVERS,
    UID,
    container_of,
    environment_of,
    learner_of,
    mounts_of,
    results_of,
    run_with,
)
from pod_standard import admission_errors, laxities
from worker_specs import EVERYTHING, SHARED, checkpoints, workers

UNRELATED_TO_SECURITY = (
    "imagePullSecrets",
    "topologySpreadConstraints",
    "affinity",
    "priorityClassName",
    "runtimeClassName",
)


@pytest.fixture(scope="module")
def namespace(api_server):
    return api_server.create_namespace()


def find_violations(namespace, pod):
    """Return the objections of the real Pod Security admission, and of this project's stricter rules.

    The server checks pod security only after validating the pod and looking up its classes, so the fields that are
    generated freely and have no bearing on security are left out.
    """
    spec = {key: value for key, value in pod["spec"].items() if key not in UNRELATED_TO_SECURITY}
    for field in {"containers", "initContainers"} & set(spec):
        spec[field] = [{**container, "resources": {}} for container in spec[field]]
    # The server ignores these annotations; GALA refuses them all the same.
    profiles = [key for key in pod["metadata"]["annotations"] if "seccomp.security" in key]
    return [*admission_errors(namespace, {**pod, "spec": spec}), *laxities(pod), *profiles]


@given(worker=workers, checkpoint=checkpoints)
@settings(max_examples=100, suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large])
def test_no_run_gets_a_pod_beyond_the_restricted_standard(
    namespace, worker: dict[str, Any], checkpoint: dict[str, Any]
) -> None:
    run = run_with(worker=worker, checkpoint=checkpoint)
    for pod in (learner_of(run), results_of(run)):
        assert find_violations(namespace, pod) == []
        # The spec cannot override the labels that identify the pods.
        assert pod["metadata"]["labels"][names.LABEL_RUN_UID] == UID
        assert pod["metadata"]["labels"]["app.kubernetes.io/name"] == "gala"
        assert pod["metadata"]["ownerReferences"][0]["uid"] == UID
        assert environment_of(pod)[names.ENV_PLAN_FILE] == "/etc/gala/plan.json"
        assert mounts_of(pod)["/etc/gala"] == {"configMap": {"name": "pong-plan"}}
        assert {"/tmp", "/dev/shm", "/var/lib/gala"} <= set(mounts_of(pod))


@pytest.mark.parametrize(("level", "is_admitted"), [("restricted", False), ("baseline", True)])
def test_the_namespaces_level_decides_about_an_nfs_volume(api_namespace, level: str, is_admitted: bool) -> None:
    namespace = api_namespace
    labels = {f"pod-security.kubernetes.io/{mode}": level for mode in ("enforce", "warn")}
    namespace.server.request(
        "PATCH", f"/api/v1/namespaces/{namespace.name}", {"metadata": {"labels": labels}}
    ).checked()
    volumes = [{"name": "maps", "nfs": {"server": "files.example.com", "path": "/"}}]
    found = find_violations(namespace, learner_of(run_with(worker={"podTemplate": {"spec": {"volumes": volumes}}})))
    assert ['restricted volume type "nfs"' in each for each in found] == ([] if is_admitted else [True])


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize("spec", [{}, EVERYTHING, SHARED], ids=["plain", "everything", "shared"])
def test_a_pod_fits_the_kubernetes_schema(server: str, spec: dict[str, Any]) -> None:
    run = run_with(**spec)
    kubernetes_validate.validate(learner_of(run), server, strict=True)
    kubernetes_validate.validate(results_of(run), server, strict=True)


def test_everything_that_was_asked_for_is_in_the_learners_pod() -> None:
    pod = learner_of(run_with(**EVERYTHING))
    asked = EVERYTHING["worker"]
    spec, container = pod["spec"], container_of(pod)
    assert container["image"] == "registry.example/mine:2"
    assert container["resources"] == {
        "requests": {"cpu": "4", "memory": "16Gi", "nvidia.com/gpu": "2"},
        "limits": {"memory": "32Gi", "amd.com/gpu": "1", "nvidia.com/gpu": "2"},
    }
    assert spec["nodeSelector"].items() >= asked["nodeSelector"].items()
    for field in ("affinity", "priorityClassName", "serviceAccountName"):
        assert spec[field] == asked[field]
    assert spec["tolerations"] == asked["tolerations"]
    template = asked["podTemplate"]["spec"]
    for field in ("imagePullSecrets", "schedulerName", "runtimeClassName", "terminationGracePeriodSeconds"):
        assert spec[field] == template[field]
    assert (spec["dnsConfig"], spec["hostAliases"]) == (template["dnsConfig"], template["hostAliases"])
    assert container["envFrom"] == asked["envFrom"]
    assert environment_of(pod)["NODE"] == {"fieldRef": {"fieldPath": "spec.nodeName"}}
    assert mounts_of(pod)["/maps"] == {"nfs": {"server": "files.example.com", "path": "/maps", "readOnly": True}}
    assert mounts_of(pod)["/vault"] == {
        "csi": {"driver": "a.example.com", "volumeAttributes": {"class": "rl"}, "readOnly": False}
    }
    assert spec["securityContext"].items() >= template["securityContext"].items()
    assert environment_of(pod)["TOKEN"] == {"secretKeyRef": {"name": "hub", "key": "token", "optional": False}}
    assert environment_of(pod)["HOME"] == "/scratch"
    assert mounts_of(pod)["/dev/shm"] == {"emptyDir": {"medium": "Memory", "sizeLimit": "8Gi"}}
    assert mounts_of(pod)["/data"] == {"persistentVolumeClaim": {"claimName": "data", "readOnly": True}}
    assert {volume["name"] for volume in template["volumes"]} <= {volume["name"] for volume in spec["volumes"]}
    assert pod["metadata"]["labels"]["team"] == "rl"
    assert pod["metadata"]["annotations"]["example.com/note"] == "x"


def test_no_pod_comes_to_a_windows_node() -> None:
    run = run_with(worker={"nodeSelector": {"pool": "big"}})
    for pod in (learner_of(run), results_of(run)):
        assert pod["spec"]["nodeSelector"] == {"kubernetes.io/os": "linux", "pool": "big"}


def test_a_learner_is_started_under_its_name_with_its_rank_and_plan() -> None:
    pod = learner_of(run_with(), rank=3)
    assert pod["metadata"]["name"] == "pong-3"
    assert (pod["spec"]["hostname"], pod["spec"]["subdomain"]) == ("pong-3", "pong")
    assert pod["spec"]["restartPolicy"] == "Never"
    container = container_of(pod)
    assert container["command"] == ["python", "-m", "gala_worker"]
    assert container["image"] == "registry.example/gala-worker:1"
    assert (
        environment_of(pod).items()
        >= {
            names.ENV_RANK: "3",
            names.ENV_PLAN_FILE: "/etc/gala/plan.json",
            names.ENV_OUTPUT_DIR: "/var/lib/gala/pong",
            names.ENV_INCARNATION: str(int(CREATED.timestamp()) * 1000 + 250),
            names.ENV_HOLD: "86400",
            "HOME": "/tmp",
        }.items()
    )
    assert "subPath" not in container["volumeMounts"][0]  # else the plan would never refresh


def test_a_pod_is_stamped_with_what_it_was_made_from() -> None:
    run = run_with()
    annotations = learner_of(run, attempt=2, epoch=5)["metadata"]["annotations"]
    assert annotations[names.ANNOTATION_ATTEMPT] == "2"
    assert annotations[names.ANNOTATION_PLAN_EPOCH] == "5"
    assert annotations[names.ANNOTATION_OPERATOR_VERSION] == installed_version()


def test_probes_ask_the_workers_http_server_and_give_it_time_to_start() -> None:
    making, serving = results_of(run_with()), results_of(run_with(), claim="pong-0")
    for pod, readiness in ((learner_of(run_with()), "/readyz"), (making, "/healthz"), (serving, "/readyz")):
        container = container_of(pod)
        probes = {kind: container[f"{kind}Probe"] for kind in ("startup", "liveness", "readiness")}
        assert {kind: probe["httpGet"]["path"] for kind, probe in probes.items()} == {
            "startup": "/healthz",
            "liveness": "/healthz",
            "readiness": readiness,
        }
        assert probes["startup"]["periodSeconds"] * probes["startup"]["failureThreshold"] >= 300
        assert {"name": "http", "containerPort": names.PORT_HTTP, "protocol": "TCP"} in container["ports"]


def test_probes_tolerate_a_slow_worker_and_a_failure_leaves_its_log_tail() -> None:
    """The status quotes the termination message, since the operator cannot read logs."""
    for pod in (learner_of(run_with()), results_of(run_with())):
        container = container_of(pod)
        assert container["livenessProbe"]["timeoutSeconds"] >= 5
        assert container["livenessProbe"]["failureThreshold"] >= 3
        assert container["terminationMessagePolicy"] == "FallbackToLogsOnError"


@pytest.mark.parametrize("policy", ["Always", "IfNotPresent", "Never"])
def test_the_image_is_pulled_when_the_run_says(policy: str) -> None:
    run = run_with(worker={"imagePullPolicy": policy})
    assert [container_of(pod)["imagePullPolicy"] for pod in (learner_of(run), results_of(run))] == [policy] * 2


def test_a_run_without_gpus_gets_none_even_where_every_container_would() -> None:
    pod = learner_of(run_with(worker={"gpus": 0}))
    assert container_of(pod)["resources"].keys() == {"requests"}
    assert container_of(pod)["resources"]["requests"].keys() == {"cpu", "memory"}
    assert environment_of(pod)["NVIDIA_VISIBLE_DEVICES"] == "void"
    assert "NVIDIA_VISIBLE_DEVICES" not in environment_of(learner_of(run_with()))


@pytest.mark.parametrize(
    ("resources", "threads"),
    [
        ({}, "2"),
        ({"requests": {"memory": "1Gi"}}, None),
        ({"requests": {"cpu": "300m"}}, "1"),
        ({"requests": {"cpu": 2}}, "2"),
        ({"requests": {"cpu": 1}, "limits": {"cpu": "2500m"}}, "3"),
        ({"limits": {"cpu": "1e99"}}, "4096"),
    ],
)
def test_the_thread_count_follows_the_cpu_limit_or_request(resources: dict[str, Any], threads: str | None) -> None:
    environment = environment_of(learner_of(run_with(worker={"resources": resources})))
    assert environment.get("GALA_THREADS") == threads
    assert environment.get("OMP_NUM_THREADS") == threads
    assert names.ENV_USER_THREADS not in environment


def test_a_users_thread_count_is_marked_since_it_may_equal_the_default() -> None:
    environment = environment_of(learner_of(run_with(worker={"env": [{"name": "OMP_NUM_THREADS", "value": "2"}]})))
    assert (environment["OMP_NUM_THREADS"], environment[names.ENV_USER_THREADS]) == ("2", "1")


def test_a_user_mount_cannot_replace_the_plan() -> None:
    pod = {"volumes": [{"name": "a", "emptyDir": {}}], "volumeMounts": [{"name": "a", "mountPath": "/etc/x"}]}
    run = run_with(worker={"podTemplate": {"spec": pod}})
    template = run.spec.worker.pod_template
    assert template is not None
    # As if gala.spec had admitted some spelling of that path.
    mount = template.spec.volume_mounts[0].model_copy(update={"mount_path": "/etc//gala"})
    overlaid = template.model_copy(update={"spec": template.spec.model_copy(update={"volume_mounts": (mount,)})})
    worker = run.spec.worker.model_copy(update={"pod_template": overlaid})
    unchecked = run.model_copy(update={"spec": run.spec.model_copy(update={"worker": worker})})
    mounts = container_of(learner_of(unchecked))["volumeMounts"]
    assert {"name": "gala-plan", "mountPath": "/etc/gala", "readOnly": True} in mounts


def test_checkpoints_live_where_the_run_says() -> None:
    def output(checkpoint: dict[str, Any], pod: Any) -> dict[str, Any]:
        return mounts_of(pod(run_with(checkpoint=checkpoint)))["/var/lib/gala"]

    assert output({}, learner_of) == {"emptyDir": {}}
    assert output({"volume": {"size": "1Gi"}}, learner_of) == {"persistentVolumeClaim": {"claimName": "pong-1"}}
    assert output({"volume": {"size": "1Gi"}}, results_of) == {"persistentVolumeClaim": {"claimName": "pong-results"}}
    for pod in (learner_of, results_of):
        assert output({"volume": {"claimName": "all"}}, pod) == {"persistentVolumeClaim": {"claimName": "all"}}


def test_pods_get_the_users_certificate_and_its_variables(namespace) -> None:
    plain, encrypted = run_with(), run_with(gossip={"tls": {"secretName": "gala-tls"}})
    for pod in (learner_of(plain), results_of(plain)):
        assert "/etc/gala-tls" not in mounts_of(pod)
        assert not {"GALA_TLS_DIR", "GALA_TLS_NAME"} & environment_of(pod).keys()
    pod = learner_of(encrypted)
    kubernetes_validate.validate(pod, SERVERS[0], strict=True)
    assert find_violations(namespace, pod) == []
    assert (
        mounts_of(pod)["/etc/gala-tls"]
        == mounts_of(results_of(encrypted))["/etc/gala-tls"]
        == {"secret": {"secretName": "gala-tls"}}
    )
    [mount] = [mount for mount in container_of(pod)["volumeMounts"] if mount["mountPath"] == "/etc/gala-tls"]
    assert mount["readOnly"]
    assert "subPath" not in mount  # else a renewed certificate would never arrive
    assert environment_of(pod)["GALA_TLS_DIR"] == "/etc/gala-tls"
    assert environment_of(pod)["GALA_TLS_NAME"] == "gala-learners.lab.svc"
    observed = parse.parse_pod({**pod, "metadata": {**pod["metadata"], "uid": "pod"}})
    assert observed is not None
    assert "gala-tls" in observed.secrets


def test_a_learner_that_is_not_root_can_write_to_its_claim() -> None:
    context = learner_of(run_with(checkpoint={"volume": {"size": "1Gi"}}))["spec"]["securityContext"]
    assert context["fsGroup"] > 0
    assert context["fsGroupChangePolicy"] == "OnRootMismatch"
    assert "fsGroup" not in learner_of(run_with())["spec"]["securityContext"]


def test_learners_are_spread_among_themselves_unless_the_run_says_otherwise() -> None:
    chosen = {"matchLabels": {"team": "rl"}}
    constraints = [{"topologyKey": "zone"}, {"topologyKey": "zone", "labelSelector": chosen}]
    run = run_with(worker={"podTemplate": {"spec": {"topologySpreadConstraints": constraints}}})
    own, users = learner_of(run)["spec"]["topologySpreadConstraints"]
    assert own["labelSelector"] == {
        "matchLabels": {names.LABEL_RUN: "pong", names.LABEL_RUN_UID: UID},
        "matchExpressions": [{"key": names.LABEL_RANK, "operator": "Exists"}],
    }
    assert users["labelSelector"]["matchLabels"] == chosen["matchLabels"]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("hostPath", {"volumes": [{"name": "a", "hostPath": {"path": "/"}}]}),
        ("projected", {"volumes": [{"name": "a", "projected": {"sources": [{"serviceAccountToken": {}}]}}]}),
        ("namespace", {"volumes": [{"name": "a", "csi": {
            "driver": "x", "nodePublishSecretRef": {"name": "a", "namespace": "other"}}}]}),
        ("medium", {"volumes": [{"name": "a", "emptyDir": {"medium": "HugePages"}}]}),
        ("dataSourceRef", {"volumes": [{"name": "a", "ephemeral": {"volumeClaimTemplate": {"spec": {
            "resources": {"requests": {}}, "dataSourceRef": {"namespace": "other"}}}}}]}),
        ("volumeName", {"volumes": [{"name": "a", "ephemeral": {"volumeClaimTemplate": {"spec": {
            "resources": {"requests": {}}, "volumeName": "pv-of-others"}}}}]}),
        ("hostNetwork", {"hostNetwork": True}),
        ("hostPID", {"hostPID": True}),
        ("containers", {"containers": [{"name": "x"}]}),
        *((field, {"initContainers": [{"name": "x", "image": "x", field: {}}]})
          for field in ("restartPolicy", "resources", "env", "ports", "volumeDevices")),
        *((field, {"initContainers": [{"name": "x", "image": "x", "securityContext": {field: value}}]})
          for field, value in (("runAsUser", 0), ("capabilities", {"add": ["SYS_ADMIN"]}), ("procMount", "Unmasked"))),
        ("hostPort", {"initContainers": [{"name": "x", "image": "x", "ports": [{"containerPort": 1, "hostPort": 1}]}]}),
        ("mountPropagation", {"volumes": [{"name": "a", "emptyDir": {}}], "initContainers": [{"name": "x", "image": "x",
            "volumeMounts": [{"name": "a", "mountPath": "/a", "mountPropagation": "Bidirectional"}]}]}),
        ("dnsPolicy", {"dnsPolicy": "None"}),
        ("automountServiceAccountToken", {"automountServiceAccountToken": True}),
        ("nodeName", {"nodeName": "control-plane"}),
        ("runAsUser", {"securityContext": {"runAsUser": 0}}),
        ("privileged", {"securityContext": {"privileged": True}}),
        ("seccompProfile", {"securityContext": {"seccompProfile": {"type": "Unconfined"}}}),
        ("namespaceSelector", {"topologySpreadConstraints": [{"topologyKey": "a", "namespaceSelector": {}}]}),
    ],
)  # fmt: skip
def test_unlisted_fields_are_refused_by_name(field: str, value: dict[str, Any]) -> None:
    with pytest.raises(SpecError, match=field):
        run_with(worker={"podTemplate": {"spec": value}})


def test_a_profile_by_annotation_is_refused() -> None:
    annotations = {"container.apparmor.security.beta.kubernetes.io/learner": "unconfined"}
    with pytest.raises(SpecError, match="AppArmor"):
        run_with(worker={"podTemplate": {"metadata": {"annotations": annotations}}})


def _set(pod: dict[str, Any], path: str, value: Any) -> None:
    *parents, last = path.split(".")
    node: Any = pod
    for key in parents:
        node = node[int(key)] if isinstance(node, list) else node.setdefault(key, {})
    node[last] = value


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("spec.hostNetwork", True),
        ("spec.hostPID", True),
        ("spec.hostIPC", True),
        ("spec.volumes", [{"name": "a", "hostPath": {"path": "/"}}]),
        ("metadata.annotations.seccomp.security", "unconfined"),
        ("spec.securityContext.sysctls", [{"name": "kernel.msgmax", "value": "1"}]),
        ("spec.securityContext.runAsUser", 0),
        ("spec.securityContext.seccompProfile", {"type": "Unconfined"}),
        ("spec.securityContext.seLinuxOptions", {"type": "spc_t"}),
        ("spec.securityContext.appArmorProfile", {"type": "Unconfined"}),
        ("spec.containers.0.securityContext.runAsNonRoot", False),
        ("spec.containers.0.securityContext.privileged", True),
        ("spec.containers.0.securityContext.allowPrivilegeEscalation", True),
        ("spec.containers.0.securityContext.procMount", "Unmasked"),
        ("spec.containers.0.securityContext.capabilities", {"drop": ["ALL"], "add": ["SYS_ADMIN"]}),
        ("spec.containers.0.securityContext.capabilities", {"drop": ["KILL"]}),
        ("spec.containers.0.ports", [{"containerPort": 1, "hostPort": 1}]),
        ("spec.containers.0.livenessProbe", {"httpGet": {"host": "169.254.169.254"}}),
        ("spec.initContainers", [{"name": "x", "image": "x", "securityContext": {"readOnlyRootFilesystem": True}}]),
        ("spec.automountServiceAccountToken", True),
        ("spec.enableServiceLinks", True),
        ("spec.containers.0.securityContext.readOnlyRootFilesystem", False),
        ("spec.containers.0.startupProbe", {"exec": {"command": ["true"]}}),
    ],
)
def test_the_checker_sees_every_kind_of_violation(namespace, path: str, value: Any) -> None:
    pod = copy.deepcopy(dict(learner_of(run_with())))
    if path.startswith("metadata.annotations."):
        pod["metadata"]["annotations"][path.removeprefix("metadata.annotations.")] = value
    else:
        _set(pod, path, value)
    assert find_violations(namespace, pod)


@pytest.mark.parametrize("volume", [None, {"size": "1Gi"}, {"claimName": "ours"}], ids=str)
def test_a_pod_without_a_claim_is_parsed_as_having_temporary_output(volume: dict[str, str] | None) -> None:
    made = learner_of(run_with(checkpoint={"volume": volume}))
    pod = parse.parse_pod({**made, "metadata": {**made["metadata"], "uid": "pod"}})
    assert pod is not None
    assert pod.temporary_output == (volume is None)
