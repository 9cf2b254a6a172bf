"""The chart's values: documented, validated, and passed to the operator's settings."""

from __future__ import annotations

import dataclasses
import json
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from conda_forge import OLDEST_KUBERNETES
from gala.errors import UsageError
from gala.spec import parse
from gala_operator.kube.leader_election import LEASE_NAME
from gala_operator.manifests.pod_groups import COSCHEDULING, VOLCANO
from gala_operator.settings import PREFIX, OperatorSettings

ROOT = Path(__file__).parents[2]
CHART = ROOT / "charts" / "gala-operator"
VALUES: dict[str, Any] = yaml.safe_load((CHART / "values.yaml").read_text())
SCHEMA: dict[str, Any] = json.loads((CHART / "values.schema.json").read_text())
ABOUT: dict[str, Any] = yaml.safe_load((CHART / "Chart.yaml").read_text())

Render = Callable[..., list[dict[str, Any]]]
Template = Callable[..., subprocess.CompletedProcess[str]]


def resolved(schema: dict[str, Any]) -> dict[str, Any]:
    reference = schema.get("$ref")
    return SCHEMA["definitions"][reference.rsplit("/", 1)[1]] if reference else schema


def leaves(values: dict[str, Any], schema: dict[str, Any], path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the path and default of every value that the schema names."""
    for name, field in schema["properties"].items():
        inner = resolved(field)
        if path == "" and name == "global":
            continue
        if "properties" in inner and name != "resources":
            yield from leaves(values[name], inner, f"{path}{name}.")
        else:
            yield f"{path}{name}", values[name]


LEAVES = dict(leaves(VALUES, SCHEMA))


def test_helm_lint_passes(helm: Path) -> None:
    done = subprocess.run([str(helm), "lint", "--strict", str(CHART)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "WARNING" not in done.stdout


def test_the_package_holds_what_it_needs_and_nothing_else(helm: Path, tmp_path: Path) -> None:
    subprocess.run([str(helm), "package", str(CHART), "--destination", str(tmp_path)], check=True, capture_output=True)
    (package,) = tmp_path.glob("*.tgz")
    assert package.name == f"gala-operator-{ABOUT['version']}.tgz"
    done = subprocess.run(["tar", "-tzf", str(package)], check=True, capture_output=True, text=True)
    files = {line.removeprefix("gala-operator/") for line in done.stdout.split()}
    assert files >= {"Chart.yaml", "README.md", "values.schema.json", "files/crds/galarun.yaml", "files/alerts.yaml"}
    assert not {name for name in files if name.startswith("crds/")}, "helm would install those once and never upgrade"
    assert package.stat().st_size < 200_000, "the release is kept in a Secret of at most 1 MiB"


def test_the_artifact_hub_annotations_are_valid() -> None:
    notes = ABOUT["annotations"]
    parts = {
        name.removeprefix("artifacthub.io/"): yaml.safe_load(text)
        for name, text in notes.items()
        if name.rsplit("/", 1)[1] in {"crds", "crdsExamples", "changes"}
    }
    (crd,) = parts["crds"]
    assert (crd["name"], crd["kind"], crd["version"]) == ("galaruns.gala.dev", "GalaRun", "v1alpha1")
    assert {change["kind"] for change in parts["changes"]} <= {
        "added",
        "changed",
        "deprecated",
        "removed",
        "fixed",
        "security",
    }
    for example in parts["crdsExamples"]:
        parse(example)
    assert notes["artifacthub.io/operatorCapabilities"] in {"Basic Install", "Seamless Upgrades", "Full Lifecycle"}


# Documented.


def test_every_value_has_a_schema_and_every_schema_a_default() -> None:
    def compare(values: dict[str, Any], schema: dict[str, Any], path: str) -> None:
        assert set(values) == set(schema["properties"]) - {"global"}, path
        assert schema["additionalProperties"] is False, path
        for name, value in values.items():
            inner = resolved(schema["properties"][name])
            if "properties" in inner and name != "resources":
                compare(value, inner, f"{path}{name}.")

    compare(VALUES, SCHEMA, "")


def test_every_value_has_a_comment() -> None:
    lines = (CHART / "values.yaml").read_text().splitlines()
    for path in LEAVES:
        parts = path.split(".")
        pattern = re.compile(rf"^{'  ' * (len(parts) - 1)}{parts[-1]}:")
        places = [number for number, line in enumerate(lines) if pattern.match(line)]
        assert any(lines[number - 1].lstrip().startswith("# -- ") for number in places), path


def test_the_readme_lists_every_value_with_its_default() -> None:
    rows = dict(re.findall(r"^\| `([\w.]+)` \| `(.*?)` \|", (CHART / "README.md").read_text(), re.MULTILINE))
    assert rows == {path: json.dumps(value) for path, value in LEAVES.items()}


# Validated.


@pytest.mark.parametrize(
    ("values", "error"),
    [
        pytest.param({"replica": 1}, "additional properties 'replica' not allowed", id="unknown"),
        pytest.param(
            {"monitoring": {"enabled": True}}, "additional properties 'enabled' not allowed", id="unknown inside"
        ),
        pytest.param({"replicas": "2"}, "got string, want integer", id="type"),
        pytest.param({"watchNamespaces": "team-a"}, "got string, want array", id="namespaces as text"),
        pytest.param({"watchNamespaces": ["Team_A"]}, "does not match pattern", id="namespace"),
        pytest.param({"image": {"digest": "latest"}}, "does not match pattern", id="digest"),
        pytest.param({"fullnameOverride": "3d"}, "does not match pattern", id="digit first"),
        pytest.param({"controller": {"workers": 0}}, "minimum", id="workers"),
        pytest.param({"controller": {"pollSeconds": "soon"}}, "does not match pattern", id="seconds"),
        pytest.param({"controller": {"pollSeconds": "0.05"}}, "pollSeconds must be from 0.1", id="fraction by --set"),
        pytest.param({"leaderElection": {"leaseSeconds": "2.5"}}, "leaseSeconds must be from 3", id="short lease"),
        pytest.param({"gangScheduling": {"volcano": "a", "coscheduling": "a"}}, "must differ", id="one scheduler"),
        pytest.param({"controller": {"logFormat": "xml"}}, "logFormat", id="log format"),
        pytest.param({"crds": {"keep": "yes"}}, "got string, want boolean", id="boolean"),
        pytest.param(
            {"extraEnv": [{"name": "GALA_OPERATOR_WORKERS", "value": "1"}]}, "extraEnv", id="setting by extraEnv"
        ),
        pytest.param({"storage": {"uri": "file:///data"}}, "does not match pattern", id="folder as storage"),
        pytest.param({"storage": {"uri": "s3://key:secret@bucket"}}, "does not match pattern", id="password in uri"),
        pytest.param({"storage": {"secretName": "s3"}}, "storage.secretName needs storage.uri", id="secret alone"),
        pytest.param({"worker": {"defaultResources": {"memoryPerLearner": "1GB"}}}, "memoryPerLearner", id="quantity"),
        pytest.param({"replicas": 2}, "needs leaderElection.enabled=true", id="two without election"),
        pytest.param({"serviceAccount": {"create": False}}, "serviceAccount.name is required", id="no account"),
        pytest.param(
            {"controller": {"restartSeconds": 60, "restartSecondsMax": 10}},
            "restartSecondsMax",
            id="shrinking back-off",
        ),
    ],
)
def test_an_invalid_value_is_rejected(template: Template, values: dict[str, Any], error: str) -> None:
    done = template(values)
    assert done.returncode != 0
    assert error in done.stderr


def test_the_chart_needs_the_oldest_kubernetes_that_is_tested(template: Template) -> None:
    assert template({}, "--kube-version", OLDEST_KUBERNETES).returncode == 0
    assert template({}, "--kube-version", "v1.29.0-gke.1").returncode == 0
    older = template({}, "--kube-version", "1.28.15")
    assert older.returncode != 0
    assert "kubeVersion" in older.stderr


@pytest.mark.parametrize("release", ["3d", "gala.v1"])
def test_a_release_name_that_is_no_valid_service_name_needs_a_fullname_override(
    template: Template, release: str
) -> None:
    done = template({}, release=release)
    assert done.returncode != 0
    assert f"Service name {release}-gala-operator" in done.stderr
    assert "set fullnameOverride" in done.stderr
    assert template({"fullnameOverride": "trainer"}, release=release).returncode == 0


# Read by the operator.


def settings(manifests: list[dict[str, Any]]) -> OperatorSettings:
    """Return the operator's settings for the environment in the rendered Deployment."""
    (deployment,) = [m for m in manifests if m["kind"] == "Deployment"]
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    fields = {"metadata.namespace": "gala-system", "metadata.name": "gala-operator-0"}
    environment = {
        variable["name"]: variable["value"]
        if "value" in variable
        else fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        for variable in container["env"]
    }
    return OperatorSettings.from_environment(environment)


@pytest.mark.slow
@pytest.mark.parametrize(
    "defaults",
    [
        {"labels": {"team": "ML Platform"}},
        {"labels": {"cost center": "a"}},
        {"labels": {"gala.dev/run": "a"}},
        {"labels": {"kueue.x-k8s.io/pod-group-name": "a"}},
        {"labels": {f"key{number}": "a" for number in range(65)}},
        {"annotations": {"a/b/c": "a"}},
        {"annotations": {"note": "a" * 4097}},
        {"annotations": {"container.apparmor.security.beta.kubernetes.io/learner": "unconfined"}},
        {"nodeSelector": {"Example.com/pool": "a"}},
        {"nodeSelector": {f"{'a' * 254}/pool": "a"}},
        {"tolerations": [{"key": "gpu", "operater": "Exists"}]},
        {"tolerations": [{"key": "gpu", "effect": "noSchedule"}]},
        {"tolerations": [{"key": "gpu", "value": True}]},
        {"tolerations": [{"key": "gpu", "operator": "Exists", "value": "a"}]},
        {"tolerations": [{"effect": "NoSchedule"}]},
        {"tolerations": [{"key": "gpu", "tolerationSeconds": 0}]},
        {"priorityClassName": "a..b"},
        {"imagePullSecrets": [{"secretName": "a"}]},
    ],
    ids=lambda defaults: str(defaults)[:60],
)
def test_the_chart_refuses_the_defaults_of_runs_that_would_stop_the_operator(
    template: Template, defaults: dict[str, Any]
) -> None:
    with pytest.raises(UsageError):
        OperatorSettings.from_environment({f"{PREFIX}RUN_DEFAULTS": json.dumps(defaults)})
    done = template({"runDefaults": defaults})
    assert done.returncode == 1
    assert re.search(f"runDefaults.{min(defaults)}|invalid propertyName", done.stderr)


def test_it_accepts_unusual_ones_that_the_operator_does(render: Render) -> None:
    tolerations = [
        {"operator": "Exists"},
        {"key": "", "operator": "Exists", "value": ""},
        {"key": "a.b/c", "operator": None, "value": None, "effect": None, "tolerationSeconds": None},
        {"key": "a", "value": "b", "effect": "NoExecute", "tolerationSeconds": 0},
    ]
    defaults = {"labels": {"a.b/C_d": ""}, "annotations": {"Example.com/note": "ML Platform"}}
    defaults |= {"tolerations": tolerations, "imagePullSecrets": [{"name": "a.b"}]}
    assert len(settings(render({"runDefaults": defaults})).run_defaults.tolerations) == 4


def test_the_charts_defaults_are_the_operators(render: Render) -> None:
    image = f"{OperatorSettings().worker_image}:{ABOUT['appVersion']}"
    expected = OperatorSettings(namespace="gala-system", identity="gala-operator-0", worker_image=image)
    assert settings(render()) == expected


def test_every_setting_is_set_by_the_chart(render: Render) -> None:
    (deployment,) = [m for m in render() if m["kind"] == "Deployment"]
    names = {v["name"] for v in deployment["spec"]["template"]["spec"]["containers"][0]["env"]}
    assert names == {PREFIX + field.name.upper() for field in dataclasses.fields(OperatorSettings)}


def test_values_become_the_operators_settings(render: Render) -> None:
    values = {
        "watchNamespaces": ["team-a", "team-b"],
        "replicas": 2,
        "leaderElection": {"enabled": True, "leaseSeconds": 20},
        "worker": {"image": {"repository": "registry.example.com/w", "tag": "2"}},
        "controller": {
            "workers": 4,
            "apiConcurrency": 8,
            "resyncSeconds": 60,
            "pollSeconds": 5,
            "statusSeconds": 30,
            "restartSeconds": 1.5,
            "restartSecondsMax": 20,
            "logFormat": "text",
            "httpPort": 9090,
        },
        "monitoring": {"namespace": "monitoring"},
    }
    assert settings(render(values)) == OperatorSettings(
        namespaces=("team-a", "team-b"),
        namespace="gala-system",
        identity="gala-operator-0",
        worker_image="registry.example.com/w:2",
        workers=4,
        resync_seconds=60.0,
        poll_seconds=5.0,
        status_seconds=30.0,
        restart_seconds=1.5,
        restart_seconds_max=20.0,
        http_port=9090,
        leader_election=True,
        lease_seconds=20.0,
        monitoring_namespace="monitoring",
        api_concurrency=8,
        log_format="text",
    )


def test_the_default_storage_and_resources_become_the_operators_settings(render: Render) -> None:
    amounts = {"cpuPerLearner": 0.5, "cpuPerGpuLearner": 2, "cpuPerSimulator": 0, "maxCpuPerLearner": "3500m"}
    amounts |= {"memoryPerLearner": "1Gi", "memoryPerGpuLearner": "3Gi", "memoryPerSimulator": "1M"}
    values = {"storage": {"uri": "s3://runs/gala/", "secretName": "s3"}, "worker": {"defaultResources": amounts}}
    found = settings(render(values))
    assert (found.default_storage_uri, found.default_storage_secret) == ("s3://runs/gala", "s3")
    assert dataclasses.astuple(found.resource_defaults) == tuple(map(str, amounts.values()))
    assert settings(render({}, "--set", "worker.defaultResources.enabled=false")).resource_defaults is None


def test_the_defaults_of_runs_reach_the_operator(render: Render) -> None:
    found = settings(render({"runDefaults": {"nodeSelector": {"pool": "a"}, "labels": {"app": "b"}}})).run_defaults
    assert (found.node_selector, found.pod_template.metadata.labels) == ({"pool": "a"}, {"app": "b"})


def test_runs_use_tls_unless_the_values_say_otherwise(render: Render) -> None:
    default, other = settings(render()), settings(render({"security": {"mutualTls": False}}))
    assert (default.mutual_tls, other.mutual_tls) == (True, False)
    assert settings(render({}, "--set", "security.requireToken=true")) == default


def test_the_token_cannot_be_switched_off_and_the_error_names_the_way_from_0_8_0(template: Template) -> None:
    done = template({"security": {"requireToken": False}})
    assert (done.returncode, "--set security.requireToken=true" in done.stderr) == (1, True)


@pytest.mark.parametrize(("value", "api"), [("volcano", VOLCANO), ("coscheduling", COSCHEDULING)])
def test_a_gang_scheduler_gets_its_setting_and_the_rights_for_its_groups(render: Render, value: str, api: Any) -> None:
    manifests = render({"gangScheduling": {value: "mine"}})
    assert settings(manifests) == dataclasses.replace(settings(render()), **{f"{value}_scheduler": "mine"})
    rules = [rule for each in manifests for rule in each.get("rules", ()) if "podgroups" in rule["resources"]]
    group = api.version.split("/")[0]
    assert rules == [{"apiGroups": [group], "resources": ["podgroups"], "verbs": ["create", "patch"]}]


def test_the_values_of_an_older_chart_give_the_defaults(render: Render) -> None:
    older = render({}, "--set", "storage=null,security=null,gangScheduling=null,worker.defaultResources=null")
    assert settings(older) == settings(render())


def test_fractions_from_helm_set_arrive_as_strings_and_are_accepted(render: Render) -> None:
    assert settings(render({}, "--set", "controller.restartSeconds=0.5")).restart_seconds == 0.5


def test_the_role_names_the_operators_lease(render: Render) -> None:
    manifests = render({"leaderElection": {"enabled": True}})
    (role,) = [m for m in manifests if m["kind"] == "Role" and m["metadata"]["name"].endswith("-leader-election")]
    (named,) = [rule["resourceNames"] for rule in role["rules"] if "resourceNames" in rule]
    assert named == [LEASE_NAME]


def test_the_notes_give_next_steps_and_warnings(helm: Path) -> None:
    def notes(*values: str) -> str:
        images = "image.repository=localhost/operator,worker.image.repository=localhost/worker"
        arguments = [argument for value in (images, *values) for argument in ("--set", value)]
        command = [str(helm), "install", "gala", str(CHART), "--dry-run=client", "--namespace", "gala-system"]
        done = subprocess.run([*command, *arguments], check=True, capture_output=True, text=True)
        return done.stdout.split("NOTES:", 1)[1]

    plain = notes()
    assert "kubectl --namespace gala-system rollout status deployment/gala-operator" in plain
    assert not re.search("NOTE:|WARNING:", plain)
    warned = notes("replicas=0", "crds.enabled=false", "monitoring.podMonitor.enabled=true", "watchNamespaces={a,b}")
    assert warned.count("NOTE:") == 3
    assert "of the namespaces a, b." in warned
