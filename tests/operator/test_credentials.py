"""The controller creates a run's Secret without ever reading it, and proves itself to pods."""

import base64
import json
from datetime import UTC, datetime

import kubernetes_validate
import pytest
from cryptography import x509

from action_names import release
from api_objects import pod_raw, run_object, run_raw
from controller_harness import NOW, STATUS, ControllerHarness
from gala import names
from gala.formats import access
from gala_operator.actions import Actions, WorkerRequest
from gala_operator.credentials import build_secret
from gala_operator.kube.client import ApiError
from gala_operator.reconcile.decide import decide
from gala_operator.settings import OperatorSettings
from pod_manifests import SERVERS

NAME = "pong-credentials-1111111100"
SECRET = ("Secret", "lab", NAME)
QUOTA = ApiError(403, "Forbidden", f'secrets "{NAME}" is forbidden: exceeded quota')


@pytest.fixture
def world():
    made = ControllerHarness(lambda run, observed: decide(run, observed, NOW, OperatorSettings()))
    made.see(run_raw())
    return made


def prepare(world, pod):
    """Play a kubelet that has begun to prepare the pod."""
    container = {"name": "learner", "state": {"waiting": {"reason": "ContainerCreating"}}}
    world.see({**world.cluster.objects["Pod", "lab", pod], "status": {"containerStatuses": [container]}})


def count_attempts(world):
    calls = [verb for verb, kind, _ in world.cluster.calls if kind == "Secret"]
    assert set(calls) <= {"create"}
    return len(calls)


def test_each_secret_is_new_belongs_to_its_run_and_is_valid_under_any_clock():
    run = run_object()
    secret, other = build_secret(run), build_secret(run)
    kubernetes_validate.validate(dict(secret), SERVERS[0], strict=True)
    assert [owner["uid"] for owner in secret["metadata"]["ownerReferences"]] == [run.uid]
    assert secret["data"].keys() == {"ca.crt", "tls.crt", "tls.key", "token"}
    assert not set(secret["data"].values()) & set(other["data"].values())
    certificate = x509.load_pem_x509_certificate(base64.b64decode(secret["data"]["tls.crt"]))
    assert certificate.not_valid_before_utc == datetime.fromtimestamp(0, UTC)
    assert certificate.not_valid_after_utc.year == 9999
    assert names.secret_name(run.name, "2" + run.uid[1:]) != secret["metadata"]["name"]


def test_a_refused_secret_is_reported_and_no_pod_waits_for_it(world):
    world.cluster.fail("create", "Secret", QUOTA)
    with pytest.raises(ApiError):
        world.reconcile()
    assert {kind for kind, _, _ in world.cluster.objects} == {"GalaRun", "Event"}
    assert "exceeded quota" in world.cluster.objects["GalaRun", "lab", "pong"]["status"]["message"]
    world.reconcile()
    assert {SECRET, ("Pod", "lab", "pong-0")} <= world.cluster.objects.keys()


def test_nothing_but_the_secret_holds_its_values(world, caplog):
    caplog.set_level("DEBUG")
    world.reconcile()
    data = world.cluster.objects.pop(SECRET)["data"]
    rest = json.dumps(list(world.cluster.objects.values())) + caplog.text
    assert not any(value in rest or base64.b64decode(value).decode() in rest for value in data.values())


def test_a_starting_pod_leaves_the_secret_as_it_is_and_replaces_a_deleted_one(world):
    world.reconcile()
    first = world.cluster.objects[SECRET]["data"]
    prepare(world, "pong-0")
    for _ in range(3):
        world.reconcile()
    assert (count_attempts(world), world.cluster.objects[SECRET]["data"]) == (2, first)

    del world.cluster.objects[SECRET]
    prepare(world, "pong-1")
    world.cluster.fail("create", "Secret", QUOTA)
    world.reconcile()
    assert count_attempts(world) == 3
    assert "refusal" not in world.cluster.objects["GalaRun", "lab", "pong"]["status"], "it may exist"
    world.reconcile()
    assert world.cluster.objects[SECRET]["data"] != first


def commanding(*pods):
    """Return a new controller that sends a request to each of two IPs in every reconcile."""
    stop = WorkerRequest(ip="10.0.0.1", port=names.PORT_SUPERVISOR, path="/learners/1/stop")
    world = ControllerHarness(lambda run, observed: Actions(requests=(release("10.0.0.0"), stop), status=STATUS))
    for raw in (run_raw(status=STATUS), *pods):
        world.see(raw)
    return world


def guarded(rank, ip, phase="Running"):
    pod = pod_raw(rank, phase=phase, podIP=ip)
    pod["metadata"]["annotations"][names.ANNOTATION_OPERATOR_DIGEST] = "none"
    return pod


def test_each_operator_process_announces_a_token_for_a_pod_once_and_only_before_a_request():
    pods = [guarded(0, "10.0.0.0"), guarded(1, "10.0.0.1"), guarded(2, "10.0.0.2"), guarded(3, "10.0.0.1", "Failed")]
    tokens = set()
    for _ in ("first process", "second process"):
        world = commanding(*pods)
        world.reconcile()
        world.reconcile()
        assert world.cluster.writes == [("patch", "Pod", "pong-0"), ("patch", "Pod", "pong-1")]
        pods = [world.cluster.objects["Pod", "lab", f"pong-{rank}"] for rank in range(4)]
        digests = [pod["metadata"]["annotations"][names.ANNOTATION_OPERATOR_DIGEST] for pod in pods]
        assert [access.digest(token) for token in world.workers.tokens] == digests[:2] * 2
        tokens |= set(world.workers.tokens)
    assert len(tokens) == 4


def test_a_rejected_request_is_repeated_soon():
    world = commanding(guarded(0, "10.0.0.0"))
    world.workers.rejects = True
    assert world.reconcile() == 1.0
    world.workers.rejects = False
    assert world.reconcile() is None


def test_a_pod_that_checks_nothing_is_not_touched_and_gets_no_token():
    world = commanding(pod_raw(0, phase="Running", podIP="10.0.0.0"))
    world.reconcile()
    assert (world.cluster.writes, world.workers.tokens) == ([], ["", ""])
