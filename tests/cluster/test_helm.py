"""The chart on a full cluster: upgrade and uninstallation.

`test_documentation.py` covers the first installation, and tests/api_server covers helm 3 and Kubernetes 1.29.
"""

import shutil
from pathlib import Path

import pytest
import yaml

from live_cluster import CRD

PROJECT = Path(__file__).parents[2]
CHART = PROJECT / "charts/gala-operator"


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
    """The chart, packaged as an earlier version with a different CRD."""
    folder = tmp_path / "gala-operator"
    shutil.copytree(CHART, folder)
    described = yaml.safe_load((folder / "Chart.yaml").read_text()) | {"version": "0.0.9", "appVersion": "0.0.9"}
    (folder / "Chart.yaml").write_text(yaml.safe_dump(described))
    definition = folder / "files/crds/galarun.yaml"
    old = definition.read_text().replace("name: Steps/s", "name: Speed")
    assert old != definition.read_text()
    definition.write_text(old)
    cluster.helm("package", str(folder), "-d", str(tmp_path))
    return tmp_path / "gala-operator-0.0.9.tgz"


def columns(cluster) -> set[str]:
    definition = cluster.read(f"/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{CRD}")
    return {column["name"] for column in definition["spec"]["versions"][0]["additionalPrinterColumns"]}


def operator_pod(namespace) -> dict:
    (pod,) = namespace.items("pods", "app.kubernetes.io/name=gala-operator,app.kubernetes.io/component=operator")
    return pod


@pytest.mark.usefixtures("bare")
@pytest.mark.timeout(750, func_only=True)
def test_a_run_trains_through_upgrade_uninstallation_and_reinstallation(
    cluster, namespace, stand_in, release, previous, until
):
    def progresses() -> None:
        seen = namespace.status("pole").get("steps", 0)
        namespace.wait("galaruns", "pole", lambda run: run["status"]["steps"] > seen, what="its steps rise")

    quick = ("controller.pollSeconds=1", "controller.statusSeconds=1")
    # Give the images of the previous version another tag.
    image, worker = (name.rsplit(":", 1)[0] + ":previous" for name in (cluster.operator_image, cluster.worker_image))
    for present, earlier in ((cluster.operator_image, image), (cluster.worker_image, worker)):
        cluster.enter("ctr", "images", "tag", "--force", present, earlier)
    release("install", previous, "image.tag=previous", "worker.image.tag=previous", "controller.workers=2", *quick)
    assert "Speed" in columns(cluster)

    namespace.apply(stand_in("pole"))
    namespace.wait_state("pole", "Running")
    before, old = namespace.incarnations("pole"), operator_pod(namespace)
    assert {pod["spec"]["containers"][0]["image"] for pod in namespace.pods("pole").values()} == {worker}

    release("upgrade", CHART, *quick)
    new = operator_pod(namespace)
    assert new["spec"]["containers"][0]["image"] == cluster.operator_image
    assert new["metadata"]["labels"]["helm.sh/chart"] != old["metadata"]["labels"]["helm.sh/chart"]
    assert "Steps/s" in columns(cluster), "the chart upgrades the CRD"
    progresses()
    assert namespace.incarnations("pole") == before
    assert namespace.status("pole")["state"] == "Running"
    cluster.helm("test", "gala", "-n", namespace.name, "--timeout", "120s", seconds=150)

    # A replaced learner gets the new image.
    namespace.delete("pod", "pole-1", "--grace-period=1")
    pod = namespace.wait_replaced("pole-1", before["pole-1"][0])
    assert pod["spec"]["containers"][0]["image"] == cluster.worker_image
    namespace.wait_state("pole", "Running")
    assert namespace.incarnations("pole")["pole-0"] == before["pole-0"]
    before = namespace.incarnations("pole")

    cluster.helm("uninstall", "gala", "-n", namespace.name, "--wait")
    until("the operator is gone", lambda: not namespace.items("pods", "app.kubernetes.io/name=gala-operator"))
    assert columns(cluster), "the CRD stays"
    assert namespace.incarnations("pole") == before

    release("install", CHART, *quick)
    progresses()
    assert namespace.incarnations("pole") == before
