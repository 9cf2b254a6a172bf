"""A finished learner makes the final model when the results pod cannot start, and hands it over afterwards."""

import dataclasses

import pytest

from action_names import deleted, finalized, made, released
from api_objects import EPHEMERAL
from gala_operator.observed import ResultsProgress
from gala_operator.reconcile.base import conditions
from gala_operator.reconcile.status.status import with_problem
from simulated_cluster import STATUS, check

VOLUME = {"volume": {"size": "1Gi"}}
POD_QUOTA = 'pods "pong-results" is forbidden: exceeded quota: q, requested: pods=1, used: pods=3, limited: pods=3'
CLAIM_QUOTA = 'persistentvolumeclaims "pong-results" is forbidden: exceeded quota: q, requested: requests.storage=1Gi'


def answer(run, rank, state):
    card = {"globalSteps": 300, "averaged": sorted(run.progress), "evaluation": {"greedy": {"meanReturn": 9.5}}}
    results = ResultsProgress(pod_uid=run.pods[f"pong-{rank}"].uid, state=state, card=card, sha256="ab" * 32)
    run.answer(rank, state="finished", results=results)


def refuse(run, message):
    status = with_problem(run.status, "Refused", message, generation=run.run.generation, now=run.now)
    run.run = dataclasses.replace(run.run, status=status)


def finishing(scene, **spec):
    """Return a run whose learners have finished, and whose results pod has just been requested."""
    run = scene(**spec).start()
    for rank in list(run.progress):
        answer(run, rank, "idle")
    assert made(run.step()) == ["pong-results"]
    return run


def hosting(scene, **spec):
    """Return a run in which pong-0 has been chosen to make the model."""
    run = finishing(scene, **spec)
    refuse(run, POD_QUOTA)
    run.step()
    return run


def ended(scene, **spec):
    """Return a run that has succeeded with a model made by pong-0; the other learners have exited."""
    run = hosting(scene, **spec)
    answer(run, 0, "ready")
    run.step()
    actions = run.step(after=1)
    assert (released(actions), made(actions)) == (("10.0.0.1", "10.0.0.2"), [])
    for rank in (1, 2):
        run.pod(rank, phase="Succeeded", ready=False, exit_code=0)
    return run


def availability(run):
    check(dict(run.status), STATUS)
    return run.condition("ModelAvailable")["reason"], run.status["finalModel"]["location"]


@pytest.mark.parametrize("learners", [1, 3])
@pytest.mark.parametrize("refusal", [POD_QUOTA, CLAIM_QUOTA, 'unknown field "spec.affinity.nodeAffinity.required"'])
def test_a_refusal_makes_a_learner_the_host_at_once_and_no_model_is_dropped(scene, learners, refusal):
    run = finishing(scene, learners=learners, checkpoint=VOLUME)
    run.children.pop("PersistentVolumeClaim/pong-results")
    refuse(run, refusal)
    actions = run.step()
    assert run.status["results"] == {"host": "pong-0"}
    assert finalized(actions) == (), "the choice is written first"
    actions = run.step()
    assert (finalized(actions), actions.apply, actions.create, actions.delete) == (("10.0.0.0",), (), (), ())
    answer(run, 0, "evaluating")
    actions = run.step(after=3600)
    assert (finalized(actions), actions.create, actions.delete) == ((), (), ())
    answer(run, 0, "ready")
    run.step()
    assert (run.status["state"], run.status["finalModel"]["averaged"]) == ("Succeeded", list(range(learners)))
    assert availability(run) == ("Served", "pod/pong-0")
    assert run.status["finalModel"]["claimName"] == "pong-0"


@pytest.mark.parametrize(
    "waits", [{"scheduling_problem": "Insufficient cpu"}, {"gates": ("kueue.x-k8s.io/admission",)}]
)
def test_a_results_pod_that_finds_no_room_is_given_up_after_ten_seconds(scene, waits):
    run = finishing(scene)
    run.pod(None, phase="Pending", ready=False, **waits)
    assert run.step(after=9).requeue_at == run.at(run.seconds + 1)
    assert "host" not in run.status["results"]
    run.step(after=1)
    actions = run.step()
    assert (deleted(actions), finalized(actions)) == (["pong-results"], ("10.0.0.0",))


def test_a_limit_range_is_satisfied_by_a_larger_results_pod_instead(scene):
    run = finishing(scene)
    refuse(run, 'pods "pong-results" is forbidden: minimum cpu usage per Container is 1, but request is 50m')
    assert made(run.step()) == ["pong-results"]
    assert run.status["results"] == {"requestedSize": {"learnerRequests": True, "reducedLimits": False}}


def test_the_claim_of_the_results_pod_is_made_with_that_pod(scene):
    run = scene(checkpoint=VOLUME).start()
    assert "PersistentVolumeClaim/pong-results" not in run.children
    assert "PersistentVolumeClaim/pong-results" in run.finish().children


def test_a_restarted_operator_keeps_the_host(scene):
    run = hosting(scene)
    run.progress.clear()
    actions = run.step()
    assert (run.status["results"], made(actions)) == ({"host": "pong-0"}, [])


def test_a_host_that_gives_up_is_replaced_by_another_learner(scene):
    run = hosting(scene)
    run.answer(0, state="finished")
    assert made(run.step()) == ["pong-results"]
    refuse(run, POD_QUOTA)
    run.step()
    assert finalized(run.step()) == ("10.0.0.1",)


def test_a_host_that_finds_no_usable_model_fails_the_run(scene):
    run = hosting(scene)
    answer(run, 0, "failed")
    run.step()
    assert run.condition("Failed")["reason"] == "NoFinalModel"
    assert len(released(run.step())) == 3


def test_without_a_volume_the_host_exits_only_when_the_results_pod_has_a_copy(scene):
    run = ended(scene, checkpoint=EPHEMERAL, worker={"gpus": 1})
    (pod,) = run.step().create
    (container,) = pod["spec"]["containers"]
    assert container["command"][-2:] == ["--copy-from", "pong-0.pong.default.svc:7071"]
    assert "nvidia.com/gpu" not in container["resources"].get("limits", {})
    refuse(run, POD_QUOTA)
    assert run.status["message"].startswith(run.condition("Succeeded")["message"])
    assert conditions.get_refusal(run.run.recorded) == POD_QUOTA
    actions = run.step(after=100_000)
    assert (made(actions), released(actions), actions.delete, actions.events) == (["pong-results"], (), (), ())
    run.pod(None, ready=False)
    assert released(run.step()) == ()
    assert availability(run) == ("Served", "pod/pong-0")
    run.pod(None, ready=True)
    assert released(run.step()) == (), "the new location is written first"
    assert availability(run) == ("Served", "pod/pong-results")
    assert released(run.step(after=1)) == ("10.0.0.0",)
    assert deleted(run.step(after=30)) == ["pong-0"]


def test_with_a_volume_the_host_exits_and_the_results_pod_mounts_its_claim(scene):
    run = ended(scene, checkpoint=VOLUME)
    actions = run.step()
    assert (made(actions), released(actions)) == ([], ())
    run.step(after=30)
    assert availability(run) == ("Restoring", "pod/pong-results")
    actions = run.step(after=1)
    assert (made(actions), released(actions)) == ([], ("10.0.0.0",))
    run.pod(0, phase="Succeeded", ready=False, exit_code=0)
    (pod,) = run.step().create
    assert {"name": "gala-output", "persistentVolumeClaim": {"claimName": "pong-0"}} in pod["spec"]["volumes"]
    run.pod(None)
    run.step()
    assert availability(run) == ("Served", "pod/pong-results")


def test_a_quota_that_counts_terminated_pods_gets_one_of_them_back(scene):
    run = ended(scene, checkpoint=EPHEMERAL)
    assert deleted(run.step()) == []
    refuse(run, POD_QUOTA.replace("pods=", "count/pods="))
    assert deleted(run.step()) == ["pong-2"]


def test_a_host_that_is_evicted_before_the_copy_takes_the_model_with_it(scene):
    run = ended(scene, checkpoint=EPHEMERAL)
    run.pod(None, phase="Pending", ready=False)
    run.evict(0, removed=True)
    assert deleted(run.step()) == ["pong-results"]
    assert availability(run)[0] == "ResultGone"
    assert "pong-0 (EvictionByEvictionAPI" in run.status["message"]


def test_clean_pod_policy_all_removes_the_host_too(scene):
    run = hosting(scene, checkpoint=VOLUME, runPolicy={"cleanPodPolicy": "All"})
    answer(run, 0, "ready")
    run.step()
    assert len(released(run.step())) == 3
    assert deleted(run.step(after=30)) == ["pong-0", "pong-1", "pong-2"]
    assert (availability(run)[0], run.status["finalModel"]["claimName"]) == ("OnVolumeOnly", "pong-0")
