"""The oldest and the newest supported API server accept the CRD and the chart, without warnings."""

import json

import pytest
import yaml

from bare_api_server import CRD_FILE, CRDS, PROJECT, wait_until
from conda_forge import NEWEST_KUBERNETES, OLDEST_KUBERNETES

CHART = PROJECT / "charts/gala-operator"
CRD = f"{CRDS}/galaruns.gala.dev"
EXAMPLE = yaml.safe_load((PROJECT / "examples/cluster/cartpole.yaml").read_text())


@pytest.fixture(scope="module", params=[OLDEST_KUBERNETES, NEWEST_KUBERNETES])
def separate_server(request, start_api_server):
    """Not the shared server, since these tests create and delete the CRD."""
    with start_api_server(request.param) as server:
        assert server.request("GET", "/version").checked()["gitVersion"].startswith(f"v{request.param}")
        yield server


@pytest.fixture
def server(separate_server):
    """An API server without the CRD."""
    assert separate_server.request("GET", CRD).status == 404
    yield separate_server
    separate_server.request("DELETE", CRD)
    wait_until("the CRD is deleted", lambda: separate_server.request("GET", CRD).status == 404)


def assert_galaruns_are_validated(server):
    server.wait_for_galaruns()
    namespace = server.create_namespace()
    assert namespace.create(EXAMPLE, dry_run=True).checked()["spec"]["topology"]["type"] == "Ring"
    # Only a CEL rule rejects this.
    invalid = EXAMPLE | {"spec": EXAMPLE["spec"] | {"runPolicy": {"minLearners": 100}}}
    rejected = namespace.create(invalid, dry_run=True)
    assert rejected.status == 422
    assert "minLearners" in rejected.message


@pytest.mark.parametrize("mode", ["--server-side=false", "--server-side=true"])
def test_kubectl_applies_the_crd_without_warnings(server, mode):
    assert server.kubectl("apply", mode, "-f", CRD_FILE).stderr == ""
    assert_galaruns_are_validated(server)
    conditions = {each["type"]: each["status"] for each in server.request("GET", CRD).checked()["status"]["conditions"]}
    assert conditions == {"NamesAccepted": "True", "Established": "True"}


def test_helm_installs_upgrades_and_uninstalls_the_chart_without_warnings(server, each_helm):
    namespace, watched = server.create_namespace("gala-system"), server.create_namespace()

    def helm(*arguments):
        done = server.run(each_helm, *arguments, "--namespace", namespace.name)
        assert done.stderr == ""
        return done.stdout

    def can_create_pods(where):
        account = f"system:serviceaccount:{namespace.name}:gala-operator"
        attributes = {"verb": "create", "resource": "pods", "namespace": where}
        review = {"spec": {"user": account, "resourceAttributes": attributes}}
        response = server.request("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", review)
        return response.checked()["status"]["allowed"]

    image = "image.repository=registry.example.com/gala-operator"
    helm("install", "gala", CHART, "--set", image)
    assert_galaruns_are_validated(server)
    wait_until("the operator has rights everywhere", lambda: can_create_pods("default"))

    # No controller creates pods here, so submit those of the Deployment and of `helm test` to Pod Security admission.
    template = namespace.get("deployments", "gala-operator")["spec"]["template"]
    operator_pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "operator"}, "spec": template["spec"]}
    for document in (operator_pod, *filter(None, yaml.safe_load_all(helm("get", "hooks", "gala")))):
        response = namespace.create(document)
        assert (response.message, response.warnings) == ("", ()), json.dumps(document)
    assert {pod["metadata"]["name"] for pod in namespace.items("pods")} == {"operator", "gala-operator-test"}

    values = [image, "replicas=2", "leaderElection.enabled=true", f"watchNamespaces={{{watched.name}}}"]
    values += ["networkPolicy.egress.enabled=true", "monitoring.dashboards.enabled=true"]
    helm("upgrade", "gala", CHART, *(f"--set={value}" for value in values))
    assert namespace.get("deployments", "gala-operator")["spec"]["strategy"]["type"] == "RollingUpdate"
    assert namespace.get("poddisruptionbudgets", "gala-operator")["spec"]["maxUnavailable"] == 1
    wait_until("its rights are confined", lambda: can_create_pods(watched.name) and not can_create_pods("default"))

    helm("uninstall", "gala")
    assert namespace.items("deployments") == []
    assert "deletionTimestamp" not in server.request("GET", CRD).checked()["metadata"], "the CRD is kept"
