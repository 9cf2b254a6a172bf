"""Kueue's pod groups of a run, and its time in a queue. tests/api_server/test_queues.py has a controller for them."""

import dataclasses

import pytest

from action_names import deleted, made
from gala.names import KUEUE_FINALIZER, KUEUE_GATE, KUEUE_QUEUE_LABEL
from gala_operator.kube.workloads import parse_workload
from gala_operator.manifests.kueue import GROUP_NAME, GROUP_SIZE, PREBUILT, ROLE
from gala_operator.observed import Workload
from gala_operator.reconcile.learners.queueing import select_released_pods
from gala_operator.reconcile.status.status import with_problem

GATED = {"phase": "Pending", "ready": False, "gates": (KUEUE_GATE,)}
ADMITTED = {"phase": "Running", "ready": True, "gates": ()}
MORE_MEMORY = {"worker": {"resources": {"requests": {"memory": "9Gi"}}}}


def enqueue(run, after=1):
    """Reconcile, and queue the pods that are created. Return their groups' sizes by rank."""
    actions, sizes = run.step(after), {}
    for name in deleted(actions):
        del run.pods[name]
    for metadata in (pod["metadata"] for pod in actions.create):
        rank, size = int(metadata["labels"]["gala.dev/rank"]), int(metadata["annotations"][GROUP_SIZE])
        group = {"queue_group": metadata["labels"][GROUP_NAME], "queue_group_size": size}
        sizes[rank] = run.pod(rank, **GATED, **group, finalizers=(KUEUE_FINALIZER,)).queue_group_size
    return sizes


def admit(run, *ranks):
    for rank in ranks:
        run.pod(rank, **ADMITTED)
    run.step()


def count_groups(run):
    return len({pod.queue_group for pod in run.pods.values()})


@pytest.mark.parametrize(
    ("spec", "sizes", "groups"),
    [
        ({"algorithm": "PPO"}, {0: 3, 1: 3, 2: 3}, 1),
        ({"algorithm": "A2C", "worker": {"learnersPerPod": 2}}, {0: 2, 2: 2}, 1),
        ({"algorithm": "IMPALA"}, {0: 2, 1: 2, 2: 1}, 2),
        ({"algorithm": "GALA-PPO"}, {0: 1, 1: 1, 2: 1}, 3),
    ],
)
def test_the_pods_that_a_run_needs_are_one_group_which_waits_without_a_timeout(scene, spec, sizes, groups):
    run = scene(**spec)
    assert (enqueue(run), count_groups(run)) == (sizes, groups)
    assert [run.step(3600).delete for _ in range(3)] == [()] * 3


def test_a_pod_with_the_users_own_workload_joins_no_group(scene):
    run = scene(learners=1, worker={"podTemplate": {"metadata": {"labels": {PREBUILT: "mine"}}}})
    assert GROUP_NAME not in run.step().create[0]["metadata"]["labels"]


def test_a_replacement_takes_the_vacant_place_unless_it_needs_other_resources(scene):
    run = scene(algorithm="PPO")
    role = run.decide().create[1]["metadata"]["annotations"][ROLE]
    enqueue(run)
    admit(run, 0, 1, 2)
    del run.pods["pong-1"]
    run.edit(worker={"env": [{"name": "A", "value": "b"}]})
    assert run.decide().create[0]["metadata"]["annotations"][ROLE] == role
    assert (enqueue(run), count_groups(run)) == ({1: 3}, 1)
    del run.pods["pong-1"]
    run.edit(**MORE_MEMORY)
    assert (enqueue(run), count_groups(run), run.step().delete) == ({1: 1}, 2, ())


@pytest.mark.parametrize("change", [{"learners": 2}, {"learners": 4}, MORE_MEMORY, None])
def test_a_waiting_group_is_formed_again_when_the_run_changes(scene, change):
    run = scene(algorithm="PPO")
    enqueue(run)
    old = run.pods["pong-0"].queue_group
    if change is None:
        run.run = dataclasses.replace(run.run, labels={KUEUE_QUEUE_LABEL: "corrected"})
    else:
        run.edit(**change)
    enqueue(run)
    enqueue(run)
    size = run.run.document["spec"]["learners"]
    assert [pod.queue_group_size for pod in run.pods.values() if pod.queue_group != old] == [size] * size
    assert (count_groups(run), made(run.step()), run.step().delete) == (1, [], ())


def test_a_release_spares_the_group_that_has_a_place_in_the_queue(scene):
    run = scene(algorithm="IMPALA")
    enqueue(run)
    admit(run, 2)
    run.step(300)
    assert deleted(run.step(1)) == ["pong-2"]


def test_the_deadline_counts_only_the_time_with_an_admitted_pod(scene):
    run = scene(runPolicy={"activeDeadlineSeconds": 60})
    enqueue(run, after=0)
    run.step()
    run.step(1000)
    admit(run, 0)
    run.step(40)
    del run.pods["pong-0"]
    enqueue(run, after=0)
    run.step(1000)
    admit(run, 1)
    assert (run.status["queue"], run.step(19).requeue_at) == ({"waitedSeconds": 2000}, run.at(2060))
    run.step(1)
    assert run.condition("Failed")["reason"] == "DeadlineExceeded"


def test_a_drain_waits_only_briefly_for_a_queued_learner_and_not_for_one_over_quota(scene):
    def list_budgets(actions):
        return [each["spec"]["maxUnavailable"] for each in actions.apply if each["kind"] == "PodDisruptionBudget"]

    run = scene().start()
    run.pod(1, **GATED, created=run.now)
    waiting = run.step(9)
    assert (list_budgets(waiting), waiting.requeue_at) == ([], run.at(run.seconds + 1))
    assert list_budgets(run.step(1)) == [2]
    del run.pods["pong-2"]
    status = with_problem(run.status, "Refused", "exceeded quota: team", generation=1, now=run.now)
    run.run = dataclasses.replace(run.run, status=status)
    assert list_budgets(run.step()) == [3]


def test_only_a_deactivated_pod_of_an_active_run_keeps_kueues_finalizer(scene):
    run = scene(learners=1)
    enqueue(run)
    pod = run.pod(0, deleting=True, was_deactivated=True)
    assert select_released_pods(run.run, [pod]) == []
    for other in (dataclasses.replace(pod, was_deactivated=False), dataclasses.replace(pod, workload=Workload())):
        assert select_released_pods(run.run, [other]) == [other]
    run.edit(runPolicy={"suspend": True})
    assert select_released_pods(run.run, [pod]) == select_released_pods(None, [pod]) == [pod]


def test_a_workload_with_quota_names_the_admission_check_that_it_waits_for():
    status = {
        "conditions": [{"type": "QuotaReserved", "status": "True", "message": "Quota reserved"}],
        "admissionChecks": [{"name": "a", "state": "Ready"}, {"name": "nodes", "state": "Pending", "message": "soon"}],
    }
    assert parse_workload({"status": status}) == Workload(cause="admission check nodes: soon")
