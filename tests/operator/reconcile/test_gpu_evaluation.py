"""The final model of an environment that needs a GPU is evaluated in a pod that has one."""

import pytest

from action_names import deleted, made
from api_objects import EPHEMERAL
from gala.formats.notices import Kind, Notice
from gala_operator.observed import ResultsProgress
from pod_manifests import container_of, environment_of, results_of, run_with

GPU = "nvidia.com/gpu"
STORAGE = {"uri": "s3://bucket"}
REPORT = (Notice(Kind.ENVIRONMENT_ON_GPU, "it uses the GPU"),)


def finish(run, ranks=None, state="idle"):
    card = {"globalSteps": 300, "evaluation": {"greedy": {"meanReturn": 9.5}}}
    for rank in ranks or list(run.progress):
        results = ResultsProgress(pod_uid=run.pods[f"pong-{rank}"].uid, state=state, card=card, sha256="ab" * 32)
        run.answer(rank, state="finished", results=results, notices=())
    return run.step()


def reported(scene, **spec):
    run = scene(**spec).start()
    run.answer(0, notices=REPORT)
    actions = run.step()
    assert (made(actions), deleted(actions)) == ([], []), "no learner is restarted"
    return run


def gpus_of(actions):
    (pod,) = actions.create
    return container_of(pod)["resources"].get("limits", {}).get(GPU)


@pytest.mark.parametrize(
    ("spec", "is_reported", "gpus"),
    [
        ({}, False, None),
        ({}, True, "1"),
        ({"evaluation": {"gpu": True}}, False, "1"),
        ({"evaluation": {"gpu": False}}, True, None),
        ({"evaluation": {"gpu": True}, "worker": {"gpus": 0}}, False, None),
        ({"environment": {"id": "a:b", "kwargs": {"device": "cuda:0"}}}, False, "1"),
        ({"environment": {"id": "a:b", "kwargs": {"fish": "barracuda"}}}, False, None),
    ],
)
def test_the_results_pod_of_a_stored_run_has_a_gpu_if_the_environment_needs_one(scene, spec, is_reported, gpus):
    run = reported(scene, storage=STORAGE, **spec) if is_reported else scene(storage=STORAGE, **spec).start()
    assert gpus_of(finish(run)) == gpus


def test_without_storage_a_learner_evaluates_once_all_have_finished_and_no_gpu_is_kept_for_serving(scene):
    run = reported(scene, checkpoint=EPHEMERAL, evaluation={"minReturn": 5})
    assert made(finish(run, [0])) == []
    assert "host" not in run.status.get("results", {})
    assert made(finish(run)) == []
    assert run.status["results"]["host"] == "pong-0"
    finish(run, [0], "ready")
    assert run.status["state"] == "Succeeded"
    run.step(after=1)
    for rank in (1, 2):
        run.pod(rank, phase="Succeeded", ready=False, exit_code=0)
    assert gpus_of(run.step(after=1)) is None


def test_a_server_without_a_gpu_leaves_the_evaluation_to_the_results_pod(scene):
    run = reported(scene, algorithm="A3C", worker={"cpuRoles": ["server"]})
    assert gpus_of(finish(run)) == "1"


def test_if_no_learner_can_evaluate_the_results_pod_gets_the_gpu(scene):
    run = reported(scene)
    for rank in list(run.progress):
        run.answer(rank, state="finished")
    assert run.step().create == ()
    assert gpus_of(run.step(after=10)) == "1"


def test_a_results_pod_with_a_gpu_has_one_device_its_runtime_and_a_learners_memory():
    worker = {"gpus": 2, "resources": {"requests": {"memory": "8Gi"}}}
    pod = results_of(run_with(worker=worker | {"podTemplate": {"spec": {"runtimeClassName": "nvidia"}}}), with_gpu=True)
    assert container_of(pod)["resources"] == {"requests": {"memory": "8Gi", GPU: "1"}, "limits": {GPU: "1"}}
    assert pod["spec"]["runtimeClassName"] == "nvidia"
    assert "NVIDIA_VISIBLE_DEVICES" not in environment_of(pod)
    claims = [{"name": "gpu", "resourceClaimTemplateName": "one-gpu"}]
    pod = results_of(run_with(worker={"resourceClaims": claims}), with_gpu=True)
    assert (pod["spec"]["resourceClaims"], container_of(pod)["resources"]["claims"]) == (claims, [{"name": "gpu"}])
