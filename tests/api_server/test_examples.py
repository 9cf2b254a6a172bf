"""The oldest and the newest supported API server accept every example, without warnings."""

import yaml

from bare_api_server import PROJECT
from pod_standard import admission_errors, laxities

FILES = sorted(path for folder in ("examples", "benchmarks/zoo") for path in (PROJECT / folder).rglob("*.yaml"))
NOT_MANIFESTS = {PROJECT / "examples/ci/github-actions.yaml"}
CRONJOB = PROJECT / "examples/ci/cronjob.yaml"


def test_kubectl_applies_every_example(api_namespace):
    manifests = [path for path in FILES if path not in NOT_MANIFESTS]
    assert {CRONJOB, PROJECT / "examples/cluster/cartpole.yaml", PROJECT / "examples/pong.yaml"} < set(manifests)
    assert any(path.parent.name == "zoo" for path in manifests)
    # A dry run, because several examples have the same name.
    done = api_namespace.kubectl("apply", "--dry-run=server", "-o", "name", *(f"-f={path}" for path in manifests))
    assert done.stderr == ""
    documents = [document for path in manifests for document in yaml.safe_load_all(path.read_text())]
    assert [line.rpartition("/")[2] for line in done.stdout.split()] == [each["metadata"]["name"] for each in documents]


def test_the_runs_inside_other_files_are_accepted(api_namespace):
    [config_map] = (each for each in yaml.safe_load_all(CRONJOB.read_text()) if each["kind"] == "ConfigMap")
    annotations = yaml.safe_load((PROJECT / "charts/gala-operator/Chart.yaml").read_text())["annotations"]
    runs = [yaml.safe_load(config_map["data"]["galarun.yaml"])]
    runs += yaml.safe_load(annotations["artifacthub.io/crdsExamples"])
    for run in runs:
        response = api_namespace.create(run, dry_run=True)
        assert (response.status, response.message, response.warnings) == (201, "", ())


def test_the_gpu_checks_pod_is_as_restricted_as_a_learners(api_namespace):
    job = yaml.safe_load((PROJECT / "examples/cluster/gpu-check.yaml").read_text())
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": job["metadata"], "spec": job["spec"]["template"]["spec"]}
    assert [*admission_errors(api_namespace, pod), *laxities(pod)] == []
