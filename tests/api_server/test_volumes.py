"""Default claims where the cluster has none to give, and `kubectl wait` after the end. The tests play the kubelet."""

import contextlib

import pytest

from bare_api_server import DEFAULT_CLASS, STORAGE_CLASSES, wait_until
from gala import names

CHOICES = ("volume.storageClassName", "spec.storage.uri", "volume.ephemeral")
CLAIMS = "persistentvolumeclaims"


@pytest.fixture(scope="module")
def namespace(api_server, tmp_path_factory):
    made = api_server.create_namespace()
    with made.run_operator(tmp_path_factory.mktemp("operator") / "log"):
        yield made


def create_run(namespace, name, **fields):
    spec = {"environment": {"id": "CartPole-v1"}, "learners": 1, **fields}
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": name}, "spec": spec}
    namespace.create(document).checked()


def wait_choices(namespace, name, reason):
    def find(run):
        return next((each for each in run.get("status", {}).get("conditions", ()) if each["reason"] == reason), None)

    message = namespace.wait("galaruns", name, find)["message"]
    assert all(choice in message for choice in CHOICES)


@contextlib.contextmanager
def without_default_class(namespace):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    probe = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "probe"}, "spec": spec}

    def has_default():
        return "storageClassName" in namespace.create(probe, dry_run=True).checked()["spec"]

    namespace.server.request("DELETE", f"{STORAGE_CLASSES}/standard").checked()
    try:
        wait_until("there is no default class", lambda: not has_default())
        yield
    finally:
        namespace.server.request("POST", STORAGE_CLASSES, DEFAULT_CLASS).checked()
        wait_until("the default class is back", has_default)


def test_without_a_default_class_a_run_names_the_choices_and_takes_a_class(namespace):
    with without_default_class(namespace):
        create_run(namespace, "classless")
        wait_choices(namespace, "classless", "NoStorageClass")
        namespace.patch("galaruns", "classless", {"spec": {"checkpoint": {"volume": {"storageClassName": "fast"}}}})
        namespace.wait(CLAIMS, "classless-0", lambda claim: "deletionTimestamp" in claim["metadata"])
        namespace.patch(CLAIMS, "classless-0", {"metadata": {"finalizers": None}}).checked()  # as its controller does
        namespace.wait(CLAIMS, "classless-0", lambda claim: claim["spec"].get("storageClassName") == "fast")
        namespace.wait("pods", "classless-0")


def test_without_quota_a_run_names_the_choices_and_starts_once_it_is_ephemeral(namespace):
    hard = {CLAIMS: "0"}
    namespace.create({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "no"}, "spec": {"hard": hard}})
    namespace.patch("resourcequotas", "no/status", {"status": {"hard": hard, "used": hard}}).checked()
    try:
        create_run(namespace, "refused")
        wait_choices(namespace, "refused", "Refused")
        assert namespace.get("pods", "refused-0") is None
        namespace.patch("galaruns", "refused", {"spec": {"checkpoint": {"volume": {"ephemeral": True}}}}).checked()
        assert "persistentVolumeClaim" not in str(namespace.wait("pods", "refused-0")["spec"])
    finally:
        namespace.delete("resourcequotas", "no").checked()


def test_kubectl_wait_returns_after_an_edit_of_a_run_that_has_ended(namespace):
    create_run(namespace, "ended", runPolicy={"activeDeadlineSeconds": 1}, checkpoint={"volume": {"ephemeral": True}})
    namespace.wait("galaruns", "ended", lambda run: run.get("status", {}).get("state") == "Failed")
    namespace.patch("galaruns", "ended", {"spec": {"runPolicy": {"ttlSecondsAfterFinished": 3600}}}).checked()
    namespace.kubectl("wait", "--for=condition=Failed", "--timeout=60s", "galarun/ended")
