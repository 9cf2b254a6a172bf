"""A run with a new uid and no status, whose objects have no owner."""

from dataclasses import replace

import pytest

VOLUME = {"volume": {"size": "1Gi"}}
CLAIM = "PersistentVolumeClaim/pong-0"


def restore(run, *, pods=False, status=False):
    run.run = replace(run.run, uid=f"{run.run.uid}-new", status=run.status if status else {}, created=run.now)
    run.children = {key: replace(each, owner_uid=None, is_orphan=True) for key, each in run.children.items()}
    run.pods = {key: replace(each, owner_uid=None, is_orphan=True) for key, each in run.pods.items() if pods}
    run.progress, run.results = {}, None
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


def test_claims_alone_are_adopted_and_keep_their_spec(scene):
    run = restore(scene(checkpoint=VOLUME).start())
    run.children = {CLAIM: replace(run.children[CLAIM], annotations={})}
    actions = adopt(run)
    assert (len(actions.create), "pong-0" in [each["metadata"]["name"] for each in actions.apply]) == (3, False)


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


def test_a_claim_that_is_taken_from_an_ended_run_stays_free(scene):
    run = scene(checkpoint=VOLUME).start().end()
    run.children[CLAIM] = replace(run.children[CLAIM], owner_uid=None, is_orphan=True)
    assert run.step().adopt == ()


def test_a_claim_that_the_spec_names_stays_the_users(scene):
    kept = restore(scene(checkpoint=VOLUME).start()).children[CLAIM]
    run = scene(checkpoint={"volume": {"claimName": "pong-0"}})
    run.children[CLAIM] = kept
    assert (len(run.step().create), run.step().adopt) == (3, ())
