"""The chart on a full cluster: an upgrade from 0.8.0, and uninstallation.

`test_documentation.py` covers the first installation, and tests/api_server covers helm 3 and Kubernetes 1.29.
"""

import hashlib
import sys
from pathlib import Path

import pytest

from live_cluster import CRD, NODE

PROJECT = Path(__file__).parents[2]
CHART = PROJECT / "charts/gala-operator"
RELEASE = "04fa3e3d"
"""The commit of 0.8.0. The checkout must have its history."""


@pytest.fixture
def release(cluster, namespace):
    """A function that runs helm on the release `gala` in the namespace: `release("upgrade", chart, "name=value")`."""
    values = ["image.pullPolicy=IfNotPresent", *cluster.image_values]

    def helm(action: str, chart: Path, *more: str) -> None:
        sets = [part for value in (*values, *more) for part in ("--set", value)]
        cluster.helm(
            action, "gala", str(chart), "-n", namespace.name, "--wait", "--timeout", "180s", *sets, seconds=200
        )

    yield helm
    cluster.helm("uninstall", "gala", "-n", namespace.name, "--ignore-not-found", "--wait", check=False)


@pytest.fixture
def previous(cluster, tmp_path):
    """The chart of 0.8.0. Its images are in the node, with the tag `previous`."""
    archive = str(tmp_path / "previous.tar")
    cluster.run("git", "archive", "--output", archive, RELEASE, "charts", "common", "operator", "worker")
    cluster.run("tar", "-xf", archive, "-C", str(tmp_path))
    images = cluster.operator_image, cluster.worker_image
    cluster.run(str(NODE / "images/release.sh"), str(tmp_path), "previous", *images, seconds=600)
    return tmp_path / "charts/gala-operator"


def list_status_fields(cluster) -> set[str]:
    definition = cluster.read(f"/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{CRD}")
    return set(definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"]["properties"])


def operator_pod(namespace) -> dict:
    (pod,) = namespace.items("pods", "app.kubernetes.io/name=gala-operator,app.kubernetes.io/component=operator")
    return pod


@pytest.mark.usefixtures("bare")
@pytest.mark.timeout(1200, func_only=True)
def test_a_run_of_0_8_0_finishes_through_upgrade_uninstallation_and_reinstallation(
    cluster, namespace, slow_pole, release, previous, until, tmp_path
):
    def progresses() -> None:
        seen = namespace.status("pole").get("steps", 0)
        namespace.wait("galaruns", "pole", lambda run: run["status"]["steps"] > seen, what="its steps rise")

    quick = ("controller.pollSeconds=1", "controller.statusSeconds=1")
    worker = cluster.worker_image.rsplit(":", 1)[0] + ":previous"
    release(
        "install", previous, "image.tag=previous", "worker.image.tag=previous", "security.requireToken=true", *quick
    )
    assert "claimsByDefault" not in list_status_fields(cluster)

    namespace.apply(slow_pole("pole", env={"STEP_SECONDS": "0.1"}))
    namespace.wait_state("pole", "Running")
    before = namespace.incarnations("pole")
    assert {pod["spec"]["containers"][0]["image"] for pod in namespace.pods("pole").values()} == {worker}

    release("upgrade", CHART, *quick)
    assert operator_pod(namespace)["spec"]["containers"][0]["image"] == cluster.operator_image
    assert "claimsByDefault" in list_status_fields(cluster), "the chart upgrades the CRD"
    progresses()
    assert namespace.incarnations("pole") == before
    assert namespace.status("pole")["state"] == "Running"
    cluster.helm("test", "gala", "-n", namespace.name, "--timeout", "120s", seconds=150)

    # Its pods have the only copy of its training.
    namespace.patch("pole", runPolicy={"suspend": True})
    namespace.wait_condition("pole", "Suspended", "OnlyCopy")
    progresses()
    assert namespace.incarnations("pole") == before
    namespace.patch("pole", runPolicy={"suspend": False})
    namespace.wait_condition("pole", "Suspended", "NotSuspended")

    # A replaced learner gets the new image, and the old one's state.
    namespace.delete("pod", "pole-1", "--grace-period=1")
    pod = namespace.wait_replaced("pole-1", before["pole-1"][0])
    assert pod["spec"]["containers"][0]["image"] == cluster.worker_image
    assert namespace.start_event("pole-1")["event"] == "joined"
    namespace.wait_state("pole", "Running")
    assert namespace.incarnations("pole")["pole-0"] == before["pole-0"]
    before = namespace.incarnations("pole")

    cluster.helm("uninstall", "gala", "-n", namespace.name, "--wait")
    until("the operator is gone", lambda: not namespace.items("pods", "app.kubernetes.io/name=gala-operator"))
    assert list_status_fields(cluster), "the CRD stays"
    assert namespace.incarnations("pole") == before

    release("install", CHART, *quick)
    progresses()
    assert namespace.incarnations("pole") == before

    [status] = namespace.finish("pole")
    assert (status["finalModel"]["averaged"], namespace.items("persistentvolumeclaims")) == ([0, 1], [])
    cluster.run(sys.executable, "-P", "-m", "gala", "fetch", "pole", "-n", namespace.name, "--output", str(tmp_path))
    model = (tmp_path / "pole/final/model.safetensors").read_bytes()
    assert hashlib.sha256(model).hexdigest() == status["finalModel"]["sha256"]
