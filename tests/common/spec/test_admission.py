"""`gala validate` refuses the pod settings that real API servers refuse in a pod, and others that can never start."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from typer.testing import CliRunner

from bare_api_server import ApiNamespace, BareApiServer
from gala import spec
from gala.cli import app
from gala.errors import Problem, SpecError
from gala.plan import RunPlan, plan
from gala.run_folder.rundir import RunDirectory
from run_documents import MINIMAL, with_spec

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
ZONE = {"key": "zone", "operator": "In", "values": ["a"]}
SELECTOR = {"matchLabels": {"app": "a"}, "matchExpressions": [{"key": "b", "operator": "Exists"}]}


def node_term(**term: Any) -> dict[str, Any]:
    return {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}}}


def node_label(**fields: Any) -> dict[str, Any]:
    return node_term(matchExpressions=[ZONE | fields])


def pod_term(**term: Any) -> dict[str, Any]:
    return {"affinity": {"podAntiAffinity": {REQUIRED: [{"topologyKey": "zone", **term}]}}}


def pod_spec(**fields: Any) -> dict[str, Any]:
    return {"podTemplate": {"spec": fields}}


def volume(**source: Any) -> dict[str, Any]:
    return pod_spec(volumes=[{"name": "a", **source}], volumeMounts=[{"name": "a", "mountPath": "/a"}])


def claim(metadata: Any = None, **fields: Any) -> dict[str, Any]:
    fields = {"resources": {"requests": {"storage": "1Gi"}}} | fields
    return volume(ephemeral={"volumeClaimTemplate": {"metadata": metadata, "spec": fields}})


def sub_path(path: str) -> dict[str, Any]:
    mount = {"name": "a", "mountPath": "/a", "subPath": path}
    return pod_spec(volumes=[{"name": "a", "emptyDir": {}}], volumeMounts=[mount])


def resources(requests: Any = None, limits: Any = None) -> dict[str, Any]:
    return {"resources": {"requests": requests, "limits": limits}}


def secret_variable(name: str, key: str) -> dict[str, Any]:
    return {"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": name, "key": key}}}]}


def pod_variables(*fields: str) -> dict[str, Any]:
    sources = [{"fieldRef": {"fieldPath": field}} for field in fields]
    return {"env": [{"name": f"A{index}", "valueFrom": source} for index, source in enumerate(sources)]}


def init_container(image: str = "a", **mount: str) -> dict[str, Any]:
    container = {"name": "b", "image": image, "volumeMounts": [{"name": "a", "mountPath": "/a", **mount}]}
    return pod_spec(volumes=[{"name": "a", "emptyDir": {}}], initContainers=[container])


def spread(*constraints: dict[str, Any]) -> dict[str, Any]:
    return pod_spec(topologySpreadConstraints=[{"topologyKey": "zone"} | each for each in constraints])


ACCEPTED = [
    node_label(),
    node_label(values=[f"node-{number}" for number in range(100)]),
    node_label(operator="Gt", values=["4"]),
    node_label(operator="Exists", values=None),
    node_term(matchFields=[{"key": "metadata.name", "operator": "In", "values": ["node.a"]}]),
    {"affinity": {"nodeAffinity": {PREFERRED: [{"weight": 100, "preference": {"matchExpressions": [ZONE]}}]}}},
    {"affinity": {"podAffinity": {PREFERRED: [{"weight": 1, "podAffinityTerm": {"topologyKey": "zone"}}]}}},
    {"affinity": {"nodeAffinity": {}}},
    pod_term(labelSelector=SELECTOR, namespaces=["a"], namespaceSelector={}),
    pod_term(labelSelector={}, matchLabelKeys=["c"], mismatchLabelKeys=["d"]),
    {"tolerations": [{"key": "a.b/c", "value": "d"}, {"operator": "Exists"}]},
    {"image": "Registry.example:5000/a/b_c:1.0-X@sha256:" + "a" * 64},
    resources({"cpu": "500m", "memory": "1G", "ephemeral-storage": "1Gi"}, {"cpu": 1, "memory": "1Gi"}),
    resources({"a.b/c": "2000m"}, {"a.b/c": 2, "a.b/d": 1}),
    resources({"cpu": 1}, {"hugepages-2Mi": "4Mi", "memory": 0}),
    secret_variable("a.b", ".A_b-c"),
    volume(configMap={"name": "a", "items": [{"key": "a", "path": "b/c..d"}]}),
    claim({"annotations": {"Example.com/a": "b c"}}, accessModes=["ReadWriteOncePod"]),
    sub_path("a/..b"),
    pod_variables("metadata.name", "metadata.namespace", "metadata.uid", "spec.nodeName", "spec.serviceAccountName"),
    pod_variables("status.hostIP", "status.hostIPs", "status.podIP", "status.podIPs"),
    pod_variables("metadata.labels['gala.dev/rank']", "metadata.annotations['Example.com/a']"),
    {"envFrom": [{"secretRef": {"name": "a.b"}, "prefix": "A_"}, {"configMapRef": {"name": "a", "optional": True}}]},
    init_container(subPath="a"),
    pod_spec(dnsConfig={"nameservers": ["10.0.0.1", "fd00::1"], "searches": ["a.b."], "options": [{"name": "a"}]}),
    pod_spec(hostAliases=[{"ip": "10.0.0.1", "hostnames": ["a", "a.b"]}]),
    volume(nfs={"server": "Files.example.com", "path": "/"}),
    volume(nfs={"server": "[fd00::1]", "path": "/a"}),
    volume(csi={"driver": "A.b", "volumeAttributes": {"a b": "c"}, "nodePublishSecretRef": {"name": "a"}}),
    spread({"labelSelector": SELECTOR}, {"whenUnsatisfiable": "DoNotSchedule"}),
    {"podTemplate": {"metadata": {"labels": {"kueue.x-k8s.io/queue-name": "a"}}}},
]
REFUSED_IN_A_POD = [
    ("nodeAffinity.requiredDuringScheduling", {"affinity": {"nodeAffinity": {"requiredDuringScheduling": {}}}}),
    (REQUIRED, {"affinity": {"nodeAffinity": {REQUIRED: []}}}),
    (REQUIRED, {"affinity": {"podAffinity": {REQUIRED: {}}}}),
    ("nodeSelectorTerms", {"affinity": {"nodeAffinity": {REQUIRED: {}}}}),
    ("nodeSelectorTerms", {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": []}}}}),
    ("weight", {"affinity": {"nodeAffinity": {PREFERRED: [{"weight": 101, "preference": {}}]}}}),
    ("podAffinityTerm", {"affinity": {"podAffinity": {PREFERRED: [{"weight": 1}]}}}),
    ("matchExpression", node_term(matchExpression=[ZONE])),
    ("operator", node_label(operator="in")),
    ("key", node_label(key="a b")),
    ("values", node_label(values=[])),
    ("values", node_label(values="a")),
    ("values[0]", node_label(values=[1])),
    ("values", node_label(operator="Exists")),
    ("values", node_label(operator="Lt", values=["1", "2"])),
    ("key", node_term(matchFields=[ZONE])),
    ("values", node_term(matchFields=[ZONE | {"key": "metadata.name", "values": ["a", "b"]}])),
    ("topologyKey", pod_term(topologyKey=None)),
    ("topologyKey", pod_term(topologyKey="a..b/c")),
    ("namespaces[0]", pod_term(namespaces=["A"])),
    ("labelSelector.app", pod_term(labelSelector={"app": "a"})),
    ("matchLabels.app", pod_term(labelSelector={"matchLabels": {"app": "a b"}})),
    ("values", pod_term(namespaceSelector={"matchExpressions": [ZONE | {"values": []}]})),
    ("tolerations[0].key", {"tolerations": [{"key": "a b"}]}),
    ("tolerations[0].value", {"tolerations": [{"key": "a", "value": "b c"}]}),
    ("nodeSelector", {"nodeSelector": {"a..b/c": "d"}}),
    ("priorityClassName", {"priorityClassName": "a..b"}),
    ("serviceAccountName", {"serviceAccountName": "a.-b"}),
    ("runtimeClassName", pod_spec(runtimeClassName="a..b")),
    ("requests.cpu", resources({"cpu": 2}, {"cpu": "1999m"})),
    ("requests.memory", resources({"memory": "1Gi"}, {"memory": "1G"})),
    ("requests.a.b/c", resources({"a.b/c": 1})),
    ("requests.a.b/c", resources({"a.b/c": 1}, {"a.b/c": 2})),
    ("limits.a.b/c", resources(None, {"a.b/c": "500m"})),
    ("limits.requests.a/b", resources(None, {"requests.a/b": 1})),
    ("requests.cpus", resources({"cpus": 1})),
    ("limits.gpu", resources(None, {"gpu": 1})),
    ("resources", resources(None, {"hugepages-2Mi": "2Mi"})),
    ("limits.hugepages-2Mi", resources(None, {"cpu": 1, "hugepages-2Mi": "3Mi"})),
    ("limits.hugepages-big", resources(None, {"cpu": 1, "hugepages-big": "2Mi"})),
    ("requests.hugepages-2Mi", resources({"cpu": 1, "hugepages-2Mi": "2Mi"})),
    ("secretKeyRef.key", secret_variable("a", "a/b")),
    ("secretKeyRef.key", secret_variable("a", "..a")),
    ("secretKeyRef.name", secret_variable("a..b", "a")),
    ("items[0].path", volume(configMap={"name": "a", "items": [{"key": "a", "path": "/a"}]})),
    ("items[0].path", volume(secret={"secretName": "a", "items": [{"key": "a", "path": "..a"}]})),
    ("subPath", sub_path("/a")),
    ("fieldPath", pod_variables("spec.containers")),
    ("fieldPath", pod_variables("metadata.labels")),
    ("fieldPath", pod_variables("metadata.labels['Example.com/a']")),
    ("secretRef.name", {"envFrom": [{"secretRef": {"name": "a..b"}}]}),
    ("initContainers[0].volumeMounts[0].subPath", init_container(subPath="../a")),
    ("nameservers[0]", pod_spec(dnsConfig={"nameservers": ["dns.example.com"]})),
    ("searches[0]", pod_spec(dnsConfig={"searches": ["a b"]})),
    ("ip", pod_spec(hostAliases=[{"ip": "fe80::1%a", "hostnames": ["a"]}])),
    ("hostnames[1]", pod_spec(hostAliases=[{"ip": "10.0.0.1", "hostnames": ["a", "a\nb"]}])),
    ("nfs.path", volume(nfs={"server": "a", "path": "a"})),
    ("csi.driver", volume(csi={"driver": "a/b"})),
    ("nodePublishSecretRef.name", volume(csi={"driver": "a", "nodePublishSecretRef": {"name": "a..b"}})),
    ("subPath", sub_path("a/../b")),
    ("requests.storage", claim(resources={"requests": {}})),
    ("requests.storage", claim(resources={"requests": {"storage": 0}})),
    ("accessModes", claim(accessModes=["ReadWriteOncePod", "ReadWriteOnce"])),
    ("storageClassName", claim(storageClassName="a..b")),
    ("metadata.labels", claim({"labels": {"a..b/c": "d"}})),
    ("topologySpreadConstraints[1]", spread({}, {"maxSkew": 2})),
    ("matchLabels", spread({"labelSelector": {"matchLabels": {"a..b/c": "d"}}})),
    ("key", spread({"labelSelector": {"matchExpressions": [ZONE | {"key": "x" * 64}]}})),
    ("annotations", {"podTemplate": {"metadata": {"annotations": {f"k{n}": "x" * 4096 for n in range(64)}}}}),
]
NEVER_RUNS = [
    ("nodeSelectorTerms", node_term()),
    ("values", node_label(operator="Gt", values=["a"])),
    ("values[0]", node_label(values=["a b"])),
    ("labelSelector", pod_term(matchLabelKeys=["a"])),
    ("mismatchLabelKeys", pod_term(labelSelector={}, matchLabelKeys=["a"], mismatchLabelKeys=["a"])),
    ("image", {"image": "example.com/Gala:1"}),
    ("initContainers[0].image", init_container("example.com/Tools:1")),
    ("nfs.server", volume(nfs={"server": "files:/maps", "path": "/"})),
    ("limits.memory", resources(None, {"memory": "512m"})),
    ("topologyKey", spread({"topologyKey": "a..b/c"})),
    ("claimName", volume(persistentVolumeClaim={"claimName": "a..b"})),
    ("items[0].key", volume(configMap={"name": "a", "items": [{"key": "a b", "path": "a"}]})),
    ("imagePullSecrets[0].name", pod_spec(imagePullSecrets=[{"name": "a..b"}])),
]
"""At least one supported API server admits such a pod, but it is never scheduled or never starts."""


def problems(document: dict[str, Any]) -> tuple[Problem, ...]:
    with pytest.raises(SpecError) as error:
        spec.validate(document)
    return error.value.problems


@pytest.fixture(scope="module")
def namespace(each_api_server: BareApiServer) -> ApiNamespace:
    """A namespace without Pod Security, so that only the settings under test can be refused."""
    namespace = each_api_server.create_namespace()
    patch = {"metadata": {"labels": None}}
    each_api_server.request("PATCH", f"/api/v1/namespaces/{namespace.name}", patch).checked()
    return namespace


def pod_of(settings: dict[str, Any]) -> dict[str, Any]:
    worker = spec.parse(with_spec(worker=settings)).document()["spec"]["worker"]
    template = worker.pop("podTemplate", {})
    fields = template.get("spec", {})
    container = {"name": "a", "image": worker.pop("image", "a"), "volumeMounts": fields.pop("volumeMounts", [])}
    container |= {key: worker.pop(key) for key in ("env", "envFrom", "resources", "imagePullPolicy") if key in worker}
    del worker["gpus"]
    metadata = {"name": "a", **template.get("metadata", {})}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": worker | fields | {"containers": [container]},
    }


def test_valid_settings_pass_and_make_a_pod(namespace: ApiNamespace) -> None:
    for settings in ACCEPTED:
        spec.validate(with_spec(worker=settings))
        namespace.create(pod_of(settings), dry_run=True).checked()


def test_the_api_server_refuses_the_pods_that_validate_refuses(namespace: ApiNamespace) -> None:
    assert [each for _, each in REFUSED_IN_A_POD if namespace.create(pod_of(each), dry_run=True).ok] == []


@pytest.mark.parametrize(("field", "settings"), [*REFUSED_IN_A_POD, *NEVER_RUNS])
def test_a_setting_that_never_starts_is_one_problem_at_its_field(field: str, settings: dict[str, Any]) -> None:
    (problem,) = problems(with_spec(worker=settings))
    assert problem.path.startswith("spec.worker.")
    assert problem.path.endswith(f".{field}")
    assert "None" not in str(problem).replace("got None", "")


@pytest.mark.slow
def test_a_stored_run_or_plan_with_such_settings_still_opens(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path)
    for _, settings in (*REFUSED_IN_A_POD[:-1], *NEVER_RUNS):  # the last one is larger than a YAML file may be
        document = with_spec(worker=settings, checkpoint={"volume": {"size": 0}})
        run = spec.parse(document | {"metadata": {"name": "pong", "labels": {"a..b/c": "d"}}})
        directory.write_run(run)
        assert directory.read_run() == run
        assert RunPlan.from_json(plan(run).to_json()).spec == run.spec


def test_a_misspelt_affinity_field_gets_a_suggestion() -> None:
    (problem,) = problems(with_spec(worker=REFUSED_IN_A_POD[0][1]))
    assert REQUIRED in problem.remedy
    assert "affinity" in problem.message


@pytest.mark.parametrize("amount", [-1, "-1", "-500m"])
def test_a_negative_quantity_is_refused(amount: int | str) -> None:
    document = with_spec(worker=resources({"cpu": amount}), checkpoint={"volume": {"size": amount}})
    assert [it.path for it in problems(document)] == [
        "spec.worker.resources.requests.cpu",
        "spec.checkpoint.volume.size",
    ]


@pytest.mark.parametrize(
    ("field", "key"),
    [("labels", "pod-group-name"), ("annotations", "pod-group-total-count"), ("annotations", "retriable-in-group")],
)
def test_a_kueue_pod_group_of_the_users_is_refused(field: str, key: str) -> None:
    metadata = {field: {f"kueue.x-k8s.io/{key}": "4"}}
    found = problems(
        with_spec(worker={"podTemplate": {"metadata": metadata}}) | {"metadata": {"name": "a", **metadata}}
    )
    assert [it.path for it in found] == [f"metadata.{field}", f"spec.worker.podTemplate.metadata.{field}"]
    assert all(key in str(it.value) and "queue-name" in it.remedy for it in found)


def test_an_error_in_another_section_does_not_hide_these_problems() -> None:
    found = problems(with_spec(learners=0, worker=resources({"cpus": 1}), checkpoint={"volume": {"size": 0}}))
    assert [it.path for it in found] == [
        "spec.learners",
        "spec.worker.resources.requests.cpus",
        "spec.checkpoint.volume.size",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["GalaRun", "GalaExperiment"])
def test_validate_exits_with_2_for_a_problem_and_0_for_a_warning(tmp_path: Path, kind: str) -> None:
    def validate(**worker: Any) -> tuple[int, list[str]]:
        fields = with_spec(worker=worker)["spec"]
        fields = fields if kind == "GalaRun" else {"base": fields, "figures": ["curves"], "matrix": {"seed": [1, 2]}}
        (file := tmp_path / "a.yaml").write_text(json.dumps(MINIMAL | {"kind": kind, "spec": fields}))
        result = CliRunner().invoke(app, ["validate", str(file)])
        return result.exit_code, result.stderr.splitlines()

    assert validate(gpus=1) == (0, [])
    code, (warning,) = validate(gpus=2)
    assert code == 0
    assert "warning: spec.worker.gpus" in warning
    code, (problem,) = validate(**resources({"cpu": 2}, {"cpu": 1}))
    assert code == 2
    assert "worker.resources.requests.cpu" in problem


def test_generate_name_gives_a_new_name_each_time_unless_there_is_a_name(tmp_path: Path) -> None:
    document = MINIMAL | {"metadata": {"generateName": "pong-"}}
    generated = {spec.parse(document).metadata.name for _ in range(5)}
    assert len(generated) > 1
    assert all(name.startswith("pong-") and len(name) == 10 for name in generated)
    (file := tmp_path / "a.yaml").write_text(json.dumps(document))
    assert spec.load(file, ["metadata.name=mine"]).metadata.name == "mine"
    assert CliRunner().invoke(app, ["plan", str(file)]).stdout.startswith("pong-")


def test_a_bad_generate_name_is_reported_with_the_other_problems() -> None:
    prefix, learners = problems(with_spec(learners=0) | {"metadata": {"generateName": "p" * 46}})
    assert (prefix.path, learners.path) == ("metadata.generateName", "spec.learners")
    assert "45" in prefix.message


@pytest.mark.slow
@hypothesis_settings(max_examples=300, deadline=None, derandomize=True, database=None)
@given(st.sampled_from(ACCEPTED), st.data())
def test_a_damaged_setting_never_raises_anything_but_a_spec_error(valid: dict[str, Any], data: st.DataObject) -> None:
    def damage(value: Any) -> Any:
        if isinstance(value, dict | list) and value and data.draw(st.integers(0, 7)):
            key = data.draw(st.sampled_from(list(value) if isinstance(value, dict) else range(len(value))))
            copy = value.copy()
            copy[key] = damage(value[key])
            return copy
        return data.draw(st.sampled_from([None, True, 0, 0.5, "", "a b", "\ud800", [], [None], [{}], {}, {"a": []}]))

    try:
        run = spec.validate(with_spec(worker=damage(valid)))
    except SpecError as error:
        assert all(problem.path.startswith("spec.worker") for problem in error.problems)  # noqa: PT017
    else:
        assert spec.validate(run.document()) == run
