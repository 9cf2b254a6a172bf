"""A run gets claims by default, and a suspension never deletes the only copy of its training unasked."""

from dataclasses import replace

import pytest

from action_names import deleted, made
from api_objects import EPHEMERAL
from gala import names
from gala_operator.kube.parse import parse_child, parse_pod
from gala_operator.manifests.defaults import add_remedy
from gala_operator.observed import ANNOTATION_CLAIMS_BY_DEFAULT

SUSPEND = {"suspend": True}
CHOICES = ("volume.storageClassName", "spec.storage.uri", "volume.ephemeral")
OWN_OUTPUT = {
    "volumes": [{"name": "own", "persistentVolumeClaim": {"claimName": "own"}}],
    "volumeMounts": [{"name": "own", "mountPath": names.OUTPUT_MOUNT}],
}


def list_claims(actions):
    return {each["metadata"]["name"]: each["spec"] for each in actions.apply if each["kind"] == "PersistentVolumeClaim"}


def list_mounted_claims(actions):
    return [parse_pod({**pod, "metadata": {**pod["metadata"], "uid": "new"}}).claim for pod in actions.create]


def forget(run, field):
    run.run = replace(run.run, status={key: value for key, value in run.status.items() if key != field})


def observe_claims(run, **spec):
    """Let the first two claims be as the API server shows them with this spec, and their pods wait for them."""
    for rank in (0, 1):
        key = f"PersistentVolumeClaim/pong-{rank}"
        seen = parse_child("PersistentVolumeClaim", {"metadata": {"name": f"pong-{rank}"}, "spec": spec})
        run.children[key] = replace(run.children[key], storage_class=seen.storage_class, is_empty=seen.is_empty)
        run.pod(rank, phase="Pending", ready=False, claim=f"pong-{rank}")


@pytest.mark.parametrize(
    ("spec", "size", "storage_class"),
    [
        ({}, "10Gi", None),
        ({"checkpoint": {"volume": {"storageClassName": "fast"}}}, "10Gi", "fast"),
        ({"checkpoint": {"volume": {"size": "1Gi", "ephemeral": False}}}, "1Gi", None),
    ],
)
def test_a_run_without_storage_gets_claims_and_keeps_them_when_suspended(scene, spec, size, storage_class):
    run = scene(learners=2, **spec)
    actions = run.step()
    claims = list_claims(actions)
    assert list(claims) == list_mounted_claims(actions) == ["pong-0", "pong-1"]
    assert {(each["resources"]["requests"]["storage"], each.get("storageClassName")) for each in claims.values()} == {
        (size, storage_class)
    }
    run.start().edit(runPolicy=SUSPEND)
    actions = run.step()
    assert (deleted(actions), actions.delete_claims) == (["pong-0", "pong-1"], ())
    run.pods.clear()
    assert "suspensionLoss" not in run.step().status
    run.edit(runPolicy={})
    assert list_mounted_claims(run.step()) == ["pong-0", "pong-1"]


@pytest.mark.parametrize(
    "spec",
    [{"checkpoint": EPHEMERAL}, {"storage": {"uri": "s3://runs"}}, {"worker": {"podTemplate": {"spec": OWN_OUTPUT}}}],
)
def test_a_run_that_keeps_its_files_elsewhere_gets_no_claims(scene, spec):
    actions = scene(**spec).step()
    assert (list_claims(actions), list_mounted_claims(actions)) == ({}, [None] * 3)


def test_the_final_model_outlives_its_pod(scene):
    run = scene().start().end()
    del run.pods["pong-results"]
    assert list_mounted_claims(run.step(after=60)) == ["pong-results"]


@pytest.mark.parametrize("lost", ["status", "plan"])
def test_a_run_keeps_its_claims_when_one_record_of_them_is_lost(scene, lost):
    run = scene().start()
    if lost == "status":
        forget(run, "claimsByDefault")
    else:
        del run.children["ConfigMap/pong-plan"]
    del run.pods["pong-1"]
    assert list_mounted_claims(run.step(after=20)) == ["pong-1"]
    assert run.status["claimsByDefault"]


def test_a_cluster_without_a_default_class_is_reported_with_the_choices(scene):
    run = scene(learners=2)
    run.step()
    observe_claims(run)
    actions = run.step()
    assert (run.condition("PodsReady")["reason"], actions.delete_claims) == ("NoStorageClass", ())
    [event] = (each for each in actions.events if each.reason == "NoStorageClass")
    assert all(choice in text for choice in CHOICES for text in (event.message, run.status["message"]))
    observe_claims(run, storageClassName="standard")  # an administrator has named a default
    run.step()
    assert run.condition("PodsReady")["reason"] == "Waiting"


@pytest.mark.parametrize("volume", [{"storageClassName": "fast"}, {"ephemeral": True}, {"claimName": "mine"}])
@pytest.mark.parametrize(
    ("claim", "is_replaced"),
    [({}, True), ({"storageClassName": "typo"}, True), ({"volumeName": "a"}, False), ({"dataSource": {"a": 1}}, False)],
)
def test_after_a_training_only_empty_claims_make_way_for_another_choice(scene, volume, claim, is_replaced):
    run = scene(learners=2).start()
    observe_claims(run, **claim)
    run.edit(checkpoint={"volume": volume})
    actions = run.step()
    assert [each.name for each in actions.delete_claims] == deleted(actions) == ["pong-0", "pong-1"] * is_replaced


def change_claim(run, **fields):
    key = "PersistentVolumeClaim/pong-0"
    run.children[key] = replace(run.children[key], **fields)


@pytest.mark.parametrize("volume", [{"storageClassName": "fast"}, {"ephemeral": True}])
@pytest.mark.parametrize(
    "doubt",
    [
        None,
        lambda run: change_claim(run, created=run.at(-60)),
        lambda run: run.pod(0, phase="Running", ready=True),
        lambda run: change_claim(run, run_uid="a"),
    ],
    ids=["none", "a claim of an earlier run", "a learner that has not been asked", "a restored run"],
)
def test_before_a_training_bound_claims_make_way_too_unless_they_may_hold_one(scene, volume, doubt):
    run = scene(learners=2)
    run.step()
    observe_claims(run, volumeName="a", storageClassName="standard")
    run.edit(checkpoint={"volume": volume})
    if doubt:
        doubt(run)
    actions = run.step()
    assert [each.name for each in actions.delete_claims] == ["pong-0", "pong-1"] * (not doubt)
    assert doubt or deleted(actions) == ["pong-0", "pong-1"]


@pytest.mark.parametrize(
    ("node", "problem", "is_named"),
    [
        ("a", None, True),  # the class has no driver
        (None, "0/1 nodes are available: pod has unbound immediate PersistentVolumeClaims. not found", True),
        (None, "0/1 nodes are available: 1 Insufficient nvidia.com/gpu.", False),
    ],
)
def test_a_claim_without_a_volume_is_named_within_a_minute_if_its_pod_waits_for_it(scene, node, problem, is_named):
    run, key = scene(learners=2), "PersistentVolumeClaim/pong-0"
    run.step()
    observe_claims(run, storageClassName="nodriver")
    del run.pods["pong-1"]
    run.children[key] = replace(run.children[key], node=node, event="ExternalProvisioning: Waiting for a volume")
    run.pod(0, scheduling_problem=problem)
    due = run.step(after=39).requeue_at
    assert run.condition("PodsReady")["reason"] != "NoVolume"
    run.step(after=1)
    assert (run.condition("PodsReady")["reason"] == "NoVolume") == is_named
    if is_named:
        assert due == run.at(40)
        parts = "the claim pong-0 of class nodriver has no volume", "ExternalProvisioning", *CHOICES
        assert all(part in run.status["message"] for part in parts)


def test_a_volume_that_cannot_be_attached_is_named_with_the_choices(scene):
    run = scene(learners=2)
    run.step()
    observe_claims(run, volumeName="a", storageClassName="standard-rwo")
    run.pod(
        0, node="g4", waiting_reason="ContainerCreating", warning="FailedAttachVolume: pd-balanced is not supported"
    )
    run.step(after=20)
    parts = "the claim pong-0 of class standard-rwo cannot be attached to g4", "pd-balanced", *CHOICES
    assert all(part in run.status["message"] for part in parts)


@pytest.mark.parametrize(("volume", "expected"), [({}, "fast"), ({"storageClassName": "own"}, "own")])
def test_the_chart_names_the_class_unless_the_run_does(scene, volume, expected):
    run = scene(checkpoint={"volume": volume})
    run.settings = replace(run.settings, default_storage_class="fast")
    assert {claim["storageClassName"] for claim in list_claims(run.step()).values()} == {expected}


def test_a_scale_down_waits_until_a_remaining_learner_has_the_training(scene):
    run = scene(learners=3).start()
    run.pod(0, uid="successor", phase="Pending", ready=False)
    run.edit(learners=1)
    assert deleted(run.step(after=20)) == ["pong-2"]
    del run.pods["pong-2"]
    epoch = run.status["epoch"]
    assert "scaled to 1 once a remaining learner has its newest training, of which pong-1" in run.status["message"]
    run.pod(0, phase="Running", ready=True)
    run.answer(0, global_steps=100)
    assert (deleted(run.step(after=20)), run.status["epoch"]) == ([], epoch), "it has only its old checkpoint"
    run.answer(0, global_steps=300)
    assert (deleted(run.step(after=20)), run.status["epoch"]) == (["pong-1"], epoch + 1)
    assert "scaled to" not in run.status["message"]


def test_a_scale_down_does_not_wait_with_storage(scene):
    run = scene(learners=2, storage={"uri": "s3://runs"}).start()
    run.pod(0, uid="successor", phase="Pending", ready=False)
    run.edit(learners=1)
    assert deleted(run.step(after=20)) == ["pong-1"]


@pytest.mark.parametrize(
    ("cause", "helps"),
    [
        ("exceeded quota: team, requested: requests.storage=10Gi", (True, True)),
        ("exceeded quota: team, requested: persistentvolumeclaims=1", (True, False)),
        ("maximum storage usage per PersistentVolumeClaim is 5Gi, but request is 10Gi", (False, True)),
    ],
)
def test_a_refused_claim_is_reported_with_the_choices(cause, helps):
    message = add_remedy(f'persistentvolumeclaims "pong-0" is forbidden: {cause}')
    assert all(choice in message for choice in CHOICES)
    assert ("free quota" in message, "volume.size" in message) == helps


@pytest.fixture
def earlier(scene):
    """A run that an operator without default claims has started."""
    run = scene(checkpoint=EPHEMERAL).start().place("a", "b", "c")
    run.edit(checkpoint={})
    forget(run, "claimsByDefault")
    del run.children["ConfigMap/pong-plan"].annotations[ANNOTATION_CLAIMS_BY_DEFAULT]
    return run


def test_a_run_of_an_earlier_operator_stays_as_it_is(earlier):
    del earlier.pods["pong-1"]
    actions = earlier.step(after=20)
    assert (list_claims(actions), actions.delete, list_mounted_claims(actions)) == ({}, (), [None])
    assert (earlier.status["epoch"], "claimsByDefault" in earlier.status) == (0, False)


def refuse_suspension(run):
    run.edit(runPolicy=SUSPEND)
    actions = run.step()
    assert (actions.delete, actions.poll, run.status["state"]) == ((), True, "Running")
    assert [run.condition("Suspended")[key] for key in ("status", "reason")] == ["False", "OnlyCopy"]
    assert [(each.type, each.reason) for each in actions.events] == [("Warning", "OnlyCopy")]
    assert "kubectl delete pod" in run.status["message"]
    assert run.step(after=3600).events == ()


def test_its_suspension_waits_until_a_learner_with_a_claim_has_the_training(earlier):
    refuse_suspension(earlier)
    earlier.edit(checkpoint={"volume": {"size": "1Gi"}})
    del earlier.pods["pong-1"]
    assert list_mounted_claims(earlier.step(after=20)) == ["pong-1"]
    earlier.pod(1, ready=False, claim="pong-1")
    assert deleted(earlier.step()) == []
    earlier.pod(1, ready=True)
    assert sorted(deleted(earlier.step())) == ["pong-0", "pong-1", "pong-2"]
    assert "suspensionLoss" not in earlier.status


@pytest.mark.parametrize("way", ["ephemeral", "deleted pods"])
def test_its_user_can_give_the_training_up(earlier, way):
    refuse_suspension(earlier)
    if way == "ephemeral":
        earlier.edit(checkpoint=EPHEMERAL)
    else:
        for rank in range(3):
            earlier.pod(rank, deleting=True)
    assert len(deleted(earlier.step())) == 3 * (way == "ephemeral")
    earlier.pods.clear()
    assert made(earlier.step()) == []
    assert (earlier.status["state"], earlier.status["suspensionLoss"]) == ("Suspended", "CheckpointsDeleted")


def test_its_code_cannot_change_while_the_suspension_waits(earlier):
    refuse_suspension(earlier)
    earlier.edit(code={"requirements": ["minigrid"]})
    assert earlier.step().apply == ()
    assert earlier.condition("Accepted")["reason"] == "ImmutableFieldChanged"


def test_an_edit_of_an_ended_run_leaves_no_condition_that_kubectl_wait_ignores(scene):
    run = scene().start().end()
    run.edit(runPolicy={"ttlSecondsAfterFinished": 3600})
    run.step()
    assert run.condition("Succeeded")["status"] == "True"
    assert {each["observedGeneration"] for each in run.status["conditions"]} == {2}
