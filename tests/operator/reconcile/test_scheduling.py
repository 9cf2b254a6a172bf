"""Tolerations and queue labels of a run's pods, and specs that a cluster cannot schedule."""

import dataclasses

import pytest

from action_names import made

TOLERATION = {"key": "nvidia.com/gpu", "operator": "Exists", "effect": "NoSchedule"}
QUEUE = "kueue.x-k8s.io/queue-name"
MISSPELT = {"affinity": {"nodeAffinity": {"requiredDuringScheduling": {}}}}


def all_pods(run):
    """Return the manifests of the learners and of the results pod."""
    learners = run.decide().create
    run.start()
    for rank in range(3):
        run.answer(rank, state="finished")
    pods = [*learners, *run.step().create]
    assert len(pods) == 4
    return pods


@pytest.mark.parametrize(
    ("worker", "expected"),
    [
        ({"gpus": 0}, None),
        ({"gpus": 1}, [TOLERATION]),
        ({"gpus": 1, "tolerations": [TOLERATION]}, [TOLERATION]),
    ],
)
def test_every_pod_of_a_gpu_run_tolerates_the_gpu_taint(scene, worker, expected):
    assert [pod["spec"].get("tolerations") for pod in all_pods(scene(worker=worker))] == [expected] * 4


@pytest.mark.parametrize(("template", "expected"), [({}, "of-the-run"), ({QUEUE: "of-the-pods"}, "of-the-pods")])
def test_the_queue_label_reaches_every_learner_and_the_pod_template_wins(scene, template, expected):
    run = scene(worker={"podTemplate": {"metadata": {"labels": template}}})
    run.run = dataclasses.replace(run.run, labels={QUEUE: "of-the-run"})
    assert [pod["metadata"]["labels"].get(QUEUE) for pod in all_pods(run)] == [expected] * 3 + [None]


def test_a_new_run_with_a_misspelt_affinity_is_not_started(scene):
    run = scene(worker=MISSPELT)
    assert made(run.step()) == []
    assert run.condition("Accepted")["reason"] == "InvalidSpec"
    assert "requiredDuringScheduling" in run.condition("Accepted")["message"]


def test_a_run_that_trains_with_such_a_spec_is_managed_to_its_end(scene):
    run = scene().start()
    run.edit(worker=MISSPELT)
    assert run.step().delete == ()
    assert run.condition("Accepted")["status"] == "True"
    assert run.end().status["state"] == "Succeeded"


@pytest.mark.parametrize(("per_pod", "nodes", "expected"), [(1, "abc", ["a", "b", "c"]), (2, "ab", ["a", "a", "b"])])
def test_the_status_names_each_learners_node_while_it_has_a_pod(scene, per_pod, nodes, expected):
    run = scene(worker={"learnersPerPod": per_pod}).start().place(*nodes)
    run.step()
    assert [run.entry(rank)["node"] for rank in range(3)] == expected
    del run.pods["pong-2"]
    run.step()
    assert "node" not in run.entry(2)
