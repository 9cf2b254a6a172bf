"""A new run's protections, the pods that they give, and that a run keeps them whichever record of them is lost."""

import dataclasses

import kubernetes_validate
import pytest

from gala import names
from gala_operator.settings import OperatorSettings
from gala_worker.system.network.access import Access
from pod_manifests import SERVERS, environment_of, mounts_of
from pod_standard import laxities

SECRET = "pong-credentials-run1"
STRICT = OperatorSettings()
MESH = OperatorSettings(mutual_tls=False)
ALL = ["MutualTLS", "OperatorOnly", "TokenRequired", "HTTPS"]


def tls_secret(pod):
    volume = mounts_of(pod).get(names.TLS_MOUNT)
    assert (volume is not None) == (names.ENV_TLS_DIR in environment_of(pod))
    return volume and volume["secret"]["secretName"]


def checks(pod):
    """Return whether the pod checks the run's token, and the operator's."""
    return tuple(name in environment_of(pod) for name in (names.ENV_TOKEN_FILE, names.ENV_OPERATOR_FILE))


def tls(**fields):
    return {"gossip": {"tls": fields}}


@pytest.mark.parametrize(
    ("spec", "settings", "mounted"),
    [
        ({}, OperatorSettings(), SECRET),
        ({"algorithm": "A3C"}, OperatorSettings(), SECRET),
        ({"algorithm": "IMPALA"}, OperatorSettings(), SECRET),
        ({"algorithm": "A2C"}, OperatorSettings(), SECRET),
        (tls(secretName="mine"), OperatorSettings(), "mine"),
        (tls(enabled=False), OperatorSettings(), None),
        ({}, MESH, None),
        (tls(enabled=True), MESH, SECRET),
        (tls(secretName="mine"), MESH, "mine"),
    ],
)
def test_a_new_run_gets_a_certificate_unless_it_has_one_or_wants_none(scene, spec, settings, mounted):
    run = scene(**spec)
    run.settings = settings
    actions = run.step()
    assert [tls_secret(pod) for pod in actions.create] == [mounted] * 3
    assert {environment_of(pod).get(names.ENV_HTTPS) for pod in actions.create} == {"1" if mounted else None}
    assert actions.create_secret
    assert run.status["protections"] == (ALL[spec.get("algorithm") == "A2C" :] if mounted else ALL[1:3])
    assert not run.step().create_secret


@pytest.mark.parametrize(("per_pod", "settings"), [(1, OperatorSettings()), (2, MESH)])
def test_every_pod_refuses_another_pod_without_a_token(scene, per_pod, settings):
    run = scene(worker={"learnersPerPod": per_pod})
    run.settings = settings
    pod = run.step().create[0]
    assert checks(pod) == (True, True)
    assert not Access.from_environment(environment_of(pod)).admits({}, client="10.0.0.9", server="10.0.0.1")
    assert names.ANNOTATION_OPERATOR_DIGEST in pod["metadata"]["annotations"]
    assert not list(laxities(pod))
    kubernetes_validate.validate(dict(pod), SERVERS[0], strict=True)


def test_the_results_pod_gets_the_token_and_the_certificate_also_after_the_end(scene):
    run = scene(algorithm="A2C", checkpoint={"volume": {"size": "1Gi"}})
    run.settings = STRICT
    assert run.decide().create_secret
    run.start().end()
    run.settings = OperatorSettings()
    del run.pods["pong-results"]
    [pod] = run.step().create
    assert checks(pod) == (True, True)
    assert (tls_secret(pod), environment_of(pod)[names.ENV_HTTPS]) == (SECRET, "1")


@pytest.mark.parametrize("began_with", [["MutualTLS", "OperatorOnly"], ["OperatorOnly"], ALL[:3]])
def test_a_new_pod_of_a_run_of_0_8_0_has_a_token_and_speaks_as_the_others_do(scene, began_with):
    run = scene().start()
    run.run = dataclasses.replace(run.run, status={**run.status, "protections": began_with})
    run.edit(learners=4)
    added = run.step().create[-1]
    assert (run.status["protections"], checks(added)) == (began_with, (True, True))
    assert tls_secret(added) == (SECRET if "MutualTLS" in began_with else None)
    assert names.ENV_HTTPS not in environment_of(added)


@pytest.mark.parametrize("left", ["status", "config map", "pods"])
@pytest.mark.parametrize(("first", "later", "kept"), [(STRICT, MESH, ALL), (MESH, STRICT, ALL[1:3])])
def test_one_record_is_enough_to_keep_the_protections_when_the_chart_changes(scene, left, first, later, kept):
    run = scene()
    run.settings = first
    annotations = run.decide().create[0]["metadata"]["annotations"]
    run.start()
    for rank in range(3):
        run.pod(rank, protections=annotations[names.ANNOTATION_PROTECTIONS])
    if left != "status":
        run.run = dataclasses.replace(run.run, status={})
    if left != "config map":
        del run.children["ConfigMap/pong-plan"]
    if left != "pods":
        run.pods.clear()
    run.settings = later
    run.edit(learners=4)
    added = run.step().create[-1]
    assert run.status["protections"] == kept
    assert (tls_secret(added), checks(added)) == (SECRET if kept == ALL else None, (True, True))


def test_a_suspended_run_resumes_with_its_protections_and_one_created_suspended_gets_its_secret_then(scene):
    run = scene(runPolicy={"suspend": True})
    assert not run.step().create_secret
    run.edit(runPolicy={"suspend": False})
    assert run.decide().create_secret
    run.start().edit(runPolicy={"suspend": True})
    run.pods.clear()
    run.step()
    run.settings = MESH
    run.edit(runPolicy={"suspend": False})
    assert [tls_secret(pod) for pod in run.step().create] == [SECRET] * 3
