"""A run with a new uid and no status, whose objects have no owner."""

from dataclasses import replace

import pytest

from action_names import finalized, made
from gala import names
from gala.crd.status_schema import FinalModel
from gala.formats.model_card import ENV_RUN_HAS_ENDED, EXIT_NO_MODEL
from gala_operator.observed import ResultsProgress
from gala_operator.reconcile import results

VOLUME = {"volume": {"size": "1Gi"}}
CLAIM = "PersistentVolumeClaim/pong-0"
RESULTS = "PersistentVolumeClaim/pong-results"


def restore(run, *, pods=False, status=False):
    run.run = replace(run.run, uid=f"{run.run.uid}-new", status=run.status if status else {}, created=run.now)
    run.children = {key: replace(each, owner_uid=None, is_orphan=True) for key, each in run.children.items()}
    run.pods = {key: replace(each, owner_uid=None, is_orphan=True) for key, each in run.pods.items() if pods}
    run.progress, run.results = {}, None
    return run


def release(run, key):
    run.children[key] = replace(run.children[key], owner_uid=None, is_orphan=True)


def end(run):
    """End the run, and let the operator record its final status."""
    run.start().end().step()
    return run


def adopt(run):
    """Make the two steps of a restore, and return the actions of the next."""
    assert [event.reason for event in run.step().events] == ["Restored"]
    assert run.step().adopt
    return run.step()


@pytest.mark.parametrize("status", [False, True])
@pytest.mark.parametrize("pods", [False, True])
def test_it_resumes_under_its_first_uid_however_often_it_is_restored(scene, pods, status):
    run = scene(checkpoint=VOLUME).start()
    before = run.status
    adopt(restore(run, pods=pods, status=status))
    actions = adopt(restore(run, pods=pods))
    assert {each.owner_uid for each in (*run.children.values(), *run.pods.values())} == {run.run.uid}
    assert [pod["metadata"]["labels"]["gala.dev/run-uid"] for pod in actions.create] == ["run-1"] * 3 * (not pods)
    assert (actions.delete, run.status["originalUID"]) == ((), "run-1")
    assert all(run.status[key] == before[key] for key in ("epoch", "protections", "conventions"))


def test_a_finished_run_only_serves_its_model_and_its_ttl_starts_again(scene):
    run = scene(checkpoint=VOLUME, runPolicy={"ttlSecondsAfterFinished": 60}).start().end()
    run.step()
    model, run.seconds = run.status["finalModel"], 10_000
    assert [pod["metadata"]["name"] for pod in adopt(restore(run)).create] == ["pong-results"]
    assert (run.status["state"], run.status["finalModel"]) == ("Succeeded", model)
    assert (run.step(after=59).delete_run, run.step(after=1).delete_run) == (False, True)


def test_claims_alone_are_used_as_they_are_and_outlive_the_run(scene):
    run = restore(scene(checkpoint=VOLUME).start())
    run.children = {CLAIM: replace(run.children[CLAIM], annotations={})}
    [event] = run.step().events
    actions = run.step()
    assert (len(actions.create), "pong-0" in [each["metadata"]["name"] for each in actions.apply]) == (3, False)
    assert ("outlive it: pong-0" in event.message, run.step().adopt, run.status["originalUID"]) == (True, (), "run-1")


@pytest.mark.parametrize("fields", [{"is_orphan": False}, {"run_uid": ""}])
def test_a_claim_with_another_owner_or_without_the_labels_is_left_alone(scene, fields):
    run = restore(scene(checkpoint=VOLUME).start())
    run.children[CLAIM] = replace(run.children[CLAIM], **fields)
    assert (len(adopt(run).create), run.children[CLAIM].owner_uid) == (2, None)
    assert "erases any checkpoints" in run.status["message"]


def test_a_pod_with_another_owner_is_not_taken_for_a_learner(scene):
    run = restore(scene().start(), pods=True)
    run.pod(0, is_orphan=False, owner_uid="run-1")
    adopt(run)
    assert (run.pods["pong-0"].owner_uid, run.status["ready"]) == ("run-1", "2/3")


@pytest.mark.parametrize("has_plan", [True, False])
def test_a_different_run_of_the_same_name_adopts_nothing(scene, has_plan):
    run = restore(scene(checkpoint=VOLUME).start())
    run.children = run.children if has_plan else {CLAIM: run.children[CLAIM]}
    run.edit(environment={"id": "Acrobot-v1"})
    assert run.step().adopt == run.step().adopt == run.step().create == ()
    assert "checkpoints" in run.condition("Accepted")["message"]


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("has_ended", [False, True])
def test_a_released_claim_stays_released_also_through_a_restore(scene, has_ended, is_restored):
    run = end(scene(checkpoint=VOLUME)) if has_ended else scene(checkpoint=VOLUME).start()
    if is_restored:
        adopt(restore(run))
    release(run, CLAIM)
    run.pods.clear()
    actions = run.step()
    assert (actions.adopt, actions.mark_released, run.step().mark_released) == ((), ("pong-0",), ())
    assert ("pong-0" in made(actions)) != has_ended
    adopt(restore(run))
    assert [key for key, each in run.children.items() if each.owner_uid != run.run.uid] == [CLAIM]


def test_the_plan_is_adopted_only_once_the_cache_shows_the_claims_as_orphans(scene):
    run = restore(scene(checkpoint=VOLUME).start())
    run.children[CLAIM] = replace(run.children[CLAIM], owner_uid="run-1", is_orphan=False)
    assert run.step().adopt == run.step().adopt == ()
    release(run, CLAIM)
    assert ("PersistentVolumeClaim", "pong-0") in run.step().adopt


@pytest.mark.parametrize("change", [{}, {"environment": {"id": "Acrobot-v1"}}])
def test_a_new_run_neither_reads_nor_writes_a_kept_results_claim(scene, change):
    run = scene(checkpoint=VOLUME, learners=1, **change)
    run.run = replace(run.run, uid="run-2")
    run.children[RESULTS] = restore(end(scene(checkpoint=VOLUME))).children[RESULTS]
    run.start().answer(0, state="finished")
    assert (made(run.step()), made(run.step(after=10)), "originalUID" in run.status) == ([], [], False)
    assert "results claim is released" in run.status["message"]
    run.answer(0, state="finished", results=ResultsProgress(pod_uid="uid-pong-0", state="idle"))
    assert (made(run.step()), finalized(run.step())) == ([], ("10.0.0.0",))
    run.answer(0, state="finished", results=ResultsProgress(pod_uid="uid-pong-0", state="ready", card={}))
    run.step()
    assert (run.status["finalModel"]["claimName"], run.children[RESULTS].owner_uid) == ("pong-0", None)


def test_the_event_of_the_ttl_names_a_released_claim(scene):
    run = end(scene(checkpoint=VOLUME, runPolicy={"ttlSecondsAfterFinished": 60}))
    release(run, RESULTS)
    assert "remain: pong-results" in run.step(after=60).events[0].message


@pytest.mark.parametrize("status", [False, True])
@pytest.mark.parametrize(
    ("first", "change", "state"),
    [
        (None, {}, "Succeeded"),
        (100, {}, "Failed"),
        (None, {"totalSteps": 10**9}, "Succeeded"),
        (None, {"totalSteps": 10**9, "evaluation": {"minReturn": 100}}, "Failed"),
        (100, {"evaluation": {"minReturn": 9}}, "Succeeded"),
        (100, {"evaluation": {}}, "Succeeded"),
    ],
)
def test_an_ended_run_says_that_it_does_not_train_and_is_judged_by_its_present_spec(
    scene, first, change, state, status
):
    run = end(scene(checkpoint=VOLUME, evaluation={"minReturn": first}))
    run.edit(**change)
    for keeps_status in (status, False):
        restore(run, status=keeps_status)
        assert "does not train again" in run.decide().events[0].message
        assert made(adopt(run)) == ["pong-results"]
        message, is_low = run.status["message"], state == "Failed"
        assert (run.status["state"], run.condition(state)["status"]) == (state, "True")
        assert [message.count(each) for each in ("not train again", "changed spec is not run")] == [bool(change)] * 2
        assert run.condition("Accepted")["reason"] == ("AlreadyEnded" if change else "Valid")
        assert ("below evaluation.minReturn 100" in message, bool(run.condition("Stalled"))) == (is_low, is_low)


@pytest.mark.parametrize("is_of_0_6_0", [False, True])
@pytest.mark.parametrize(("least", "state"), [(9, "Failed"), (4, "Succeeded")])
def test_episodes_that_counted_against_its_score_still_do(scene, monkeypatch, least, state, is_of_0_6_0):
    def read_as_0_8_0(answer, read=results.read_final_model):
        return read(answer) | FinalModel(checked_mean_return=4.5)

    monkeypatch.setattr(results, "read_final_model", read_as_0_8_0)
    run = end(scene(checkpoint=VOLUME, evaluation={"minReturn": 8}))
    notes, key = run.children["ConfigMap/pong-plan"].annotations, names.ANNOTATION_FINAL_STATUS
    assert (run.status["state"], '"checkedMeanReturn":4.5,' in notes[key]) == ("Failed", True)
    if is_of_0_6_0:
        notes[key] = notes[key].replace('"checkedMeanReturn":4.5,', "")
    run.edit(evaluation={"minReturn": least})
    adopt(restore(run))
    assert run.status["state"] == state


def test_a_claim_that_was_not_restored_does_not_have_the_model_until_it_is(scene):
    run = restore(end(scene(checkpoint=VOLUME)))
    del run.children[RESULTS]
    adopt(run)
    cause = '0/1 nodes are available: persistentvolumeclaim "pong-results" not found.'
    run.pod(None, run_uid="run-1", owner_uid=run.run.uid, phase="Pending", ready=False, scheduling_problem=cause)
    assert (
        [event.reason for event in run.step().events] == [run.condition("ModelAvailable")["reason"]] == ["ResultGone"]
    )
    run.pod(None, phase="Running", ready=True, scheduling_problem=None)
    run.step()
    assert run.condition("ModelAvailable")["reason"] == "Served"


def test_an_empty_claim_does_not_have_the_model_and_is_read_again_when_the_pod_is_deleted(scene):
    run = restore(end(scene(checkpoint=VOLUME)))
    [pod] = adopt(run).create
    assert ENV_RUN_HAS_ENDED in [each["name"] for each in pod["spec"]["containers"][0]["env"]]
    run.fail(None, run_uid="run-1", owner_uid=run.run.uid, exit_code=EXIT_NO_MODEL)
    assert [event.reason for event in run.step().events] == ["ResultGone"]
    later = run.step(after=3600)
    assert (later.delete, later.events, run.condition("ModelAvailable")["reason"]) == ((), (), "ResultGone")
    del run.pods["pong-results"]
    assert made(run.step()) == ["pong-results"]


def test_a_claim_that_the_spec_names_stays_the_users(scene):
    kept = restore(scene(checkpoint=VOLUME).start()).children[CLAIM]
    run = scene(checkpoint={"volume": {"claimName": "pong-0"}})
    run.children[CLAIM] = kept
    assert (len(run.step().create), run.step().adopt) == (3, ())
