"""Runs with object storage: the default, outages, the end, and what the run no longer needs."""

import dataclasses
import json

import pytest

from action_names import deleted, made, released
from gala.formats.worker_status import StorageStatus
from gala_operator.observed import ResultsProgress
from gala_operator.reconcile.status.status import with_problem
from gala_operator.settings import OperatorSettings
from simulated_cluster import STATUS, check, idle

STORAGE = {"uri": "s3://runs/lab", "secretName": "keys"}
MODEL = "s3://runs/lab/pong/final/model.safetensors"
DEFAULT = OperatorSettings(default_storage_uri="s3://all", default_storage_secret="shared-keys")
PINNED = {"uri": "s3://all/default", "secretName": "shared-keys"}
UP, DOWN = StorageStatus(True), StorageStatus(False, "connection refused", 4096)


def planned_storage(actions):
    (plan,) = (each for each in actions.apply if each["kind"] == "ConfigMap")
    return json.loads(plan["data"]["plan.json"])["spec"].get("storage")


def reasons(actions):
    return [(event.type, event.reason) for event in actions.events]


def stored(scene, score=9.5, **spec):
    """Return a run that has just ended with a stored model."""
    run = scene(storage=STORAGE, **spec).start().finish()
    run.answer_results(score=score, uri=MODEL)
    run.step()
    return run


def test_the_default_is_written_before_any_child_and_then_never_moves(scene):
    run = scene()
    run.settings = DEFAULT
    actions = run.step()
    assert idle(actions)
    assert actions.requeue_at == run.now
    assert (run.status["state"], run.status["storage"]) == ("Pending", PINNED)
    check(dict(run.status), STATUS)

    run.settings = OperatorSettings(default_storage_uri="s3://another")
    actions = run.step()
    assert (planned_storage(actions), run.status["storage"], run.status["conventions"]) == (PINNED, PINNED, 2)
    assert actions.create[0]["spec"]["containers"][0]["envFrom"] == [{"secretRef": {"name": "shared-keys"}}]
    assert reasons(actions) == [("Normal", "Accepted")]

    run.settings = OperatorSettings()
    run.start()
    assert idle(run.step())
    assert run.status["storage"] == PINNED


@pytest.mark.parametrize("left", ["status", "children", "pods"])
def test_a_run_that_started_without_the_default_never_gets_it(scene, left):
    run = scene().start()
    run.settings = DEFAULT
    if left != "status":
        run.run = dataclasses.replace(run.run, status={})
    for name in {"children", "pods"} - {left}:
        getattr(run, name).clear()
    run.step()
    assert "storage" not in run.status
    assert run.condition("Accepted")["status"] == "True"


def test_a_run_that_is_created_suspended_has_the_default_and_its_own_storage_wins(scene):
    suspended, own = scene(runPolicy={"suspend": True}), scene(storage=STORAGE)
    suspended.settings = own.settings = DEFAULT
    suspended.step()
    assert (suspended.status["state"], suspended.status["storage"]) == ("Suspended", PINNED)
    assert planned_storage(own.step()) == own.status["storage"] == STORAGE


def test_a_run_with_the_default_cannot_be_moved(scene):
    run = scene()
    run.settings = DEFAULT
    run.step()
    run.start().edit(storage=STORAGE)
    assert idle(run.step())
    assert (run.condition("Accepted")["reason"], run.status["storage"]) == ("ImmutableFieldChanged", PINNED)


def test_an_outage_is_shown_once_and_disturbs_nothing(scene):
    run = scene(storage=STORAGE).start()
    assert run.condition("StorageAvailable") == {}
    run.answer(0, storage=UP)
    assert (reasons(run.step()), run.condition("StorageAvailable")["status"]) == ([], "True")

    run.answer(1, storage=DOWN)
    actions = run.step()
    assert (reasons(actions), idle(actions)) == ([("Warning", "StorageUnavailable")], True)
    assert run.status["state"] == "Running"
    assert all(words in run.status["message"] for words in ("training", "pong-1", "connection refused"))
    before = run.status
    run.answer(1, storage=DOWN._replace(pending_bytes=10**9))
    assert (reasons(run.step(after=600)), run.status) == ([], before)

    run.progress.clear()  # the operator has restarted
    run.step()
    assert run.condition("StorageAvailable")["status"] == "False"
    run.answer(1, storage=UP)
    assert reasons(run.step()) == [("Normal", "StorageRecovered")]
    assert "refused" not in run.status["message"]


def test_a_learner_that_waits_for_the_storage_to_start_says_so(scene):
    run = scene(storage=STORAGE, learners=1)
    run.step()
    run.pod(0, ready=False)
    run.answer(0, state="starting", storage=DOWN)
    run.step()
    assert (run.status["state"], "connection refused" in run.status["message"]) == ("Starting", True)


@pytest.mark.parametrize("state", ["storing", "ready"])
def test_the_run_waits_for_the_stored_model_however_long_it_takes(scene, state):
    run = scene(storage=STORAGE, runPolicy={"activeDeadlineSeconds": 100}).start().finish()
    run.answer_results(state, storage=DOWN)
    for _ in range(2):
        assert idle(run.step(after=86_400))
        assert (run.status["state"], run.status["results"]) == ("Running", {"storing": True})
        assert all(words in run.status["message"] for words in ("being stored", "connection refused"))
        run.results = None  # the operator has restarted
    run.answer(0, state="finished", storage=DOWN)  # an old response
    run.answer_results(uri=MODEL, storage=UP)
    run.step()
    check(dict(run.status), STATUS)
    assert (run.status["state"], run.status["finalModel"]["uri"]) == ("Succeeded", MODEL)
    assert not {"location", "claimName"} & run.status["finalModel"].keys()
    assert run.condition("StorageAvailable")["status"] == "True"
    assert (run.condition("ModelAvailable")["status"], run.condition("ModelAvailable")["reason"]) == ("True", "Stored")


def test_a_model_below_the_minimum_is_stored_too(scene):
    run = stored(scene, score=1.0, evaluation={"minReturn": 5})
    assert (run.condition("Failed")["reason"], run.status["finalModel"]["uri"]) == ("ScoreTooLow", MODEL)
    assert run.condition("ModelAvailable")["reason"] == "Stored"


@pytest.mark.parametrize("policy", ["None", "Running", "All"])
@pytest.mark.parametrize("checkpoint", [{}, {"volume": {"size": "1Gi"}}])
def test_no_pod_stays_for_a_stored_model_and_none_is_recreated(scene, policy, checkpoint):
    run = stored(scene, runPolicy={"cleanPodPolicy": policy}, checkpoint=checkpoint)
    assert sorted(released(run.step(after=1))) == ["10.0.0.0", "10.0.0.1", "10.0.0.2", "10.0.0.200"]
    assert sorted(deleted(run.step(after=30))) == sorted(run.pods)
    run.evict(None, removed=True)
    run.pods.clear()
    actions = run.step(after=1)
    assert (idle(actions), actions.events, actions.requeue_at) == (True, (), None)
    assert MODEL in run.condition("ModelAvailable")["message"]
    assert run.condition("ModelAvailable")["status"] == "True"


def test_a_host_stores_the_model_and_is_released_with_the_others(scene):
    run = scene(storage=STORAGE).start()

    def answer(state, **more):
        run.answer(0, state="finished", results=ResultsProgress(pod_uid=run.pod_of(0).uid, state=state, **more))

    for rank in (1, 2):
        run.answer(rank, state="finished")
    answer("idle")
    run.step()
    refused = with_problem(run.status, "Refused", "exceeded quota", generation=1, now=run.now)
    run.run = dataclasses.replace(run.run, status=refused)
    run.step()
    answer("storing")
    assert idle(run.step(after=3600))
    assert run.status["results"] == {"host": "pong-0", "storing": True}
    answer("ready", uri=MODEL, card={"evaluation": {"greedy": {"meanReturn": 9.5}}})
    run.step()
    actions = run.step(after=1)
    assert (run.status["state"], len(released(actions)), made(actions)) == ("Succeeded", 3, [])


def test_expiry_and_deletion_say_where_the_files_remain(scene):
    run = stored(scene, runPolicy={"ttlSecondsAfterFinished": 60})
    actions = run.decide(after=61)
    assert actions.delete_run
    assert "remain in s3://runs/lab/pong/" in actions.events[0].message
    run.run = dataclasses.replace(run.run, deleting=True, finalizers=("backup.example/done",))
    assert "remain in s3://runs/lab/pong/" in run.decide().status["message"]


@pytest.mark.parametrize(("health", "kind"), [(UP, "Normal"), (DOWN, "Warning")])
def test_suspending_loses_nothing_unless_the_storage_is_down(scene, health, kind):
    run = scene(storage=STORAGE).start()
    for rank in range(3):
        run.pod(rank, temporary_output=True)
    run.answer(0, storage=health)
    run.step()
    run.edit(runPolicy={"suspend": True})
    run.step()
    run.pods.clear()
    assert (kind, "Suspended") in reasons(run.step())
    assert "start over" not in run.status["message"]
    assert run.status["storage"] == STORAGE


def test_an_essential_rank_resumes_from_the_storage(scene):
    run = scene(storage=STORAGE, algorithm="IMPALA").start()
    run.evict(0)
    run.step()
    assert "resumes from its last checkpoint" in run.status["message"]


def test_finished_learners_resume_from_the_storage_when_the_run_is_extended(scene):
    run = scene(storage=STORAGE, totalSteps=300).start()
    for rank in range(3):
        run.pod(rank, temporary_output=True)
        run.answer(rank, state="finished")
    run.edit(totalSteps=10_000)
    assert deleted(run.step()) == ["pong-0", "pong-1", "pong-2"]


@pytest.mark.parametrize("worker", [{}, {"learnersPerPod": 3}])
def test_a_failed_installation_is_misconfigured_with_the_lines_of_pip(scene, worker):
    run = scene(code={"requirements": ["nothing==1"]}, worker=worker, learners=3 if worker else 1)
    run.step()
    lines = f"cannot install spec.code.requirements: ERROR: no version ({'1.0, ' * 100}) | ERROR: No match for nothing"
    run.fail(0, exit_code=2, termination_message=f"Collecting nothing\n{lines}\n")
    run.step()
    assert (run.status["state"], run.condition("PodsReady")["reason"]) == ("Failed", "Misconfigured")
    assert lines in run.status["message"]


def test_a_bundle_that_is_dropped_later_is_refused_and_the_pods_are_left_alone(scene):
    run = scene(code={"path": ".", "bundle": {"sha256": "ab" * 32, "configMapName": "pong-code"}}).start()
    run.edit(code={"path": "."})
    assert idle(run.step())
    assert run.condition("Accepted")["reason"] == "InvalidSpec"
