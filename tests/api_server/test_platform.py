"""A vendor's container, a policy on labels, and a restore from a backup."""

import contextlib

import pytest
import yaml

from bare_api_server import wait_until
from gala import submit
from user_project import write_document, write_files

KINDS = ("pods", "services", "configmaps", "networkpolicies", "poddisruptionbudgets", "persistentvolumeclaims")
POLICIES = "/apis/admissionregistration.k8s.io/v1/validatingadmission"
VENDORS_POD = yaml.safe_load("""
securityContext: {runAsNonRoot: true, supplementalGroups: [44], seccompProfile: {type: RuntimeDefault}}
resourceClaims: [{name: gpu, resourceClaimTemplateName: gpu}]
volumes:
  - {name: info, downwardAPI: {items: [{path: labels, fieldRef: {apiVersion: v1, fieldPath: metadata.labels}}]}}
  - {name: maps, projected: {sources: [{secret: {name: licence}}, {configMap: {name: maps}}]}}
initContainers:
  - name: world
    image: sim:1
    imagePullPolicy: Always
    restartPolicy: Always
    workingDir: /home/sim
    ports: [{name: rpc, containerPort: 2000, protocol: TCP}]
    env: [{name: CORES, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}]
    envFrom: [{secretRef: {name: licence, optional: false}}]
    resources: {requests: {cpu: "1"}, claims: [{name: gpu}]}
    readinessProbe: {httpGet: {port: rpc, scheme: HTTPS}, successThreshold: 2}
    lifecycle: {preStop: {exec: {command: [stop]}}}
    securityContext:
      runAsUser: 1000
      runAsNonRoot: true
      privileged: false
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: false
      capabilities: {drop: [ALL], add: [NET_BIND_SERVICE]}
""")


@pytest.fixture(scope="module")
def namespace(api_server, tmp_path_factory):
    made, log = api_server.create_namespace(), tmp_path_factory.mktemp("operator") / "log"
    with made.run_operator(log, DEFAULT_STORAGE_URI="s3://runs", RUN_DEFAULTS='{"nodeSelector": {"pool": "a"}}'):
        yield made
    assert "Traceback" not in log.read_text()


@pytest.fixture
def start(namespace, tmp_path):
    """A function that submits a run with its code, and returns its first pod."""

    def run(name, labels=None, **spec):
        write_document(
            write_files(tmp_path, {"maze.py": ""}), learners=1, checkpoint={"volume": {"size": "1Gi"}}, **spec
        )
        file = tmp_path / "galarun.yaml"
        file.write_text(
            yaml.safe_dump(yaml.safe_load(file.read_text()) | {"metadata": {"name": name, "labels": labels or {}}})
        )
        submit(file, kubeconfig=namespace.kubeconfig, output=tmp_path / "runs")
        return namespace.wait("pods", f"{name}-0")

    return run


def list_objects(namespace, run, kinds=KINDS):
    selector = f"app.kubernetes.io/instance={run}"
    return [(kind, each["metadata"]) for kind in kinds for each in namespace.items(kind, selector)]


def test_a_vendors_container_is_admitted_under_the_restricted_standard(start):
    pod = start("vendor", worker={"gpus": 0, "podTemplate": {"spec": VENDORS_POD}})["spec"]
    [given], [sidecar], [learner] = VENDORS_POD["initContainers"], pod["initContainers"], pod["containers"]
    assert {key for key in given if sidecar[key] != given[key]} == {"env", "readinessProbe"}  # these get defaults
    assert "NVIDIA_VISIBLE_DEVICES" not in str(sidecar["env"])
    assert (pod["resourceClaims"], pod["nodeSelector"]["pool"]) == (VENDORS_POD["resourceClaims"], "a")
    assert ("runAsUser" in learner["securityContext"], "claims" in learner["resources"]) == (False, False)


def test_a_run_meets_a_policy_on_labels(namespace, start):
    part = {"app.kubernetes.io/part-of": "driving"}
    rule = {"apiGroups": ["*"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": [*KINDS, "secrets"]}
    check = {"expression": f"has(object.metadata.labels) && '{min(part)}' in object.metadata.labels"}
    here = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace.name}}}
    specs = {
        "policies": {"matchConstraints": {"resourceRules": [rule]}, "validations": [check]},
        "policybindings": {"policyName": namespace.name, "validationActions": ["Deny"], "matchResources": here},
    }
    bare = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "bare"}}
    with contextlib.ExitStack() as stack:
        stack.callback(wait_until, "the policy is gone", lambda: namespace.create(bare, dry_run=True).ok)
        for kind, spec in specs.items():
            namespace.server.request(
                "POST", POLICIES + kind, {"metadata": {"name": namespace.name}, "spec": spec}
            ).checked()
            stack.callback(namespace.server.request, "DELETE", f"{POLICIES}{kind}/{namespace.name}")
        wait_until("the policy is in force", lambda: not namespace.create(bare, dry_run=True).ok)
        start("labelled", part, commonMetadata={"labels": {"app": "a"}, "annotations": {"owner": "b"}})
        run = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "spec": {"environment": {"id": "CartPole-v1"}}}
        namespace.create(bare | run).checked()
        namespace.wait("galaruns", "bare", lambda run: "spec.commonMetadata" in str(run.get("status")))
    found = list_objects(namespace, "labelled", (*KINDS, "secrets"))
    assert [(each["labels"]["app"], each["annotations"]["owner"]) for _, each in found] == [("a", "b")] * 8


def restore(namespace, name):
    """Do what `kubectl delete --cascade=orphan` and a new `kubectl apply` do. Return the old run and the new one."""
    old = namespace.wait("galaruns", name, lambda run: "epoch" in run.get("status", {}) and run)
    namespace.delete("galaruns", name).checked()  # no garbage collector runs here
    for kind, metadata in list_objects(namespace, name):
        namespace.patch(kind, metadata["name"], {"metadata": {"ownerReferences": None}}).checked()
    return old, namespace.create(old | {"metadata": {"name": name}}).checked()


def test_a_label_or_annotation_that_leaves_the_spec_leaves_the_objects_and_those_of_others_stay(namespace, start):
    start("tagged", commonMetadata={"labels": {"old": "x"}, "annotations": {"old": "x"}})
    namespace.patch("services", "tagged", {"metadata": {"annotations": {"theirs": "z"}}}).checked()
    change = {"old": None, "new": "y"}
    namespace.patch(
        "galaruns", "tagged", {"spec": {"commonMetadata": {"labels": change, "annotations": change}}}
    ).checked()

    def list_keys():
        found = [each for _, each in list_objects(namespace, "tagged", KINDS[1:-1]) if "gala.dev/run" in each["labels"]]
        return [each[part].keys() & change for each in found for part in ("labels", "annotations")]

    wait_until("all have the new keys alone", lambda: list_keys() == [{"new"}] * 8)
    assert namespace.get("services", "tagged")["metadata"]["annotations"]["theirs"] == "z"


def test_a_released_claim_is_used_and_stays_released_through_a_restore(namespace, start):
    start("kept")
    namespace.patch("persistentvolumeclaims", "kept-0", {"metadata": {"ownerReferences": None}}).checked()
    namespace.wait("persistentvolumeclaims", "kept-0", lambda it: "gala.dev/released" in it["metadata"]["annotations"])
    restore(namespace, "kept")
    namespace.wait("galaruns", "kept", lambda run: "epoch" in run.get("status", {}))
    first = namespace.get("pods", "kept-0")["metadata"]["uid"]
    namespace.remove_pod("kept-0")
    namespace.wait("pods", "kept-0", lambda pod: pod["metadata"]["uid"] != first)
    assert "ownerReferences" not in namespace.get("persistentvolumeclaims", "kept-0")["metadata"]


def test_a_restored_run_adopts_its_objects_and_its_code_and_keeps_its_storage(namespace, start):
    pod = start("restored")
    labels = {"gala.dev/code-of": "restored", "app.kubernetes.io/instance": "restored"}
    metadata = {"name": "restored-code-0123456789-abcdef", "labels": labels}  # as `gala submit` of 0.8.0 made it
    namespace.create({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}).checked()
    old, new = restore(namespace, "restored")

    def list_owners():
        return [
            owner["uid"] for _, each in list_objects(namespace, "restored") for owner in each.get("ownerReferences", ())
        ]

    wait_until("all are adopted", lambda: list_owners() == [new["metadata"]["uid"]] * 7)
    status = namespace.wait("galaruns", "restored", lambda run: "epoch" in run["status"] and run["status"])
    assert (status["originalUID"], status["storage"]) == (old["metadata"]["uid"], old["status"]["storage"])
    assert namespace.get("pods", "restored-0")["metadata"]["uid"] == pod["metadata"]["uid"]
