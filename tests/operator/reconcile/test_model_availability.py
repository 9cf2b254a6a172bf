"""The condition ModelAvailable: where the final model is after the end, and why it was lost."""

import dataclasses

import pytest

from action_names import made
from api_objects import EPHEMERAL

VOLUME = {"volume": {"size": "1Gi"}}


def test_the_status_that_ends_the_run_says_where_the_model_is(scene):
    run = scene(checkpoint=VOLUME).start().finish()
    assert run.condition("ModelAvailable") == {}
    run.pod(None, ready=False)  # its probe is slower than the operator's poll
    run.answer_results()
    run.step()
    available = run.condition("ModelAvailable")
    assert (available["status"], available["reason"]) == ("True", "Served")
    assert run.status["finalModel"]["claimName"] == "pong-results"


@pytest.mark.parametrize("removed", [False, True])
def test_an_eviction_without_a_volume_is_named_as_the_cause_for_good(scene, removed):
    run = scene(checkpoint=EPHEMERAL).start().end()
    run.evict(None, removed=removed)
    (event,) = run.step().events
    available = run.condition("ModelAvailable")
    assert (available["status"], available["reason"], event.reason) == ("False", "ResultGone", "ResultGone")
    assert "EvictionByEvictionAPI" in available["message"]
    run.pods.clear()
    run.disrupted_pods.clear()  # the operator has restarted
    assert run.step(after=100).events == ()
    assert run.condition("ModelAvailable") == available


def test_a_volume_that_is_added_after_the_end_does_not_have_the_model(scene):
    run = scene(checkpoint=EPHEMERAL).start().end()
    run.edit(checkpoint=VOLUME)
    del run.pods["pong-results"]
    assert made(run.step()) == []
    assert run.condition("ModelAvailable")["reason"] == "ResultGone"


def test_a_run_that_an_older_operator_ended_is_served_again_from_its_volume(scene):
    run = scene(checkpoint=VOLUME).start().end()
    conditions = [each for each in run.status["conditions"] if each["type"] != "ModelAvailable"]
    model = {key: value for key, value in run.status["finalModel"].items() if key != "claimName"}
    run.run = dataclasses.replace(run.run, status={**run.status, "conditions": conditions, "finalModel": model})
    del run.pods["pong-results"]
    assert made(run.step()) == ["pong-results"]
    available = run.condition("ModelAvailable")
    assert (available["status"], available["reason"]) == ("False", "Restoring")
    assert "claim pong-results" in available["message"]


@pytest.mark.parametrize(("checkpoint", "reason"), [(EPHEMERAL, "ResultGone"), (VOLUME, "OnVolumeOnly")])
def test_clean_pod_policy_all_is_named_as_the_cause(scene, checkpoint, reason):
    available = (
        scene(checkpoint=checkpoint, runPolicy={"cleanPodPolicy": "All"}).start().end().condition("ModelAvailable")
    )
    assert (available["status"], available["reason"]) == ("False", reason)
    assert "cleanPodPolicy" in available["message"]


@pytest.mark.parametrize(("volume", "words"), [({"size": "1Gi"}, "deleted too"), ({"claimName": "mine"}, "claim mine")])
def test_the_ttl_leaves_an_event_that_says_whether_the_model_survives(scene, volume, words):
    run = scene(checkpoint={"volume": volume}, runPolicy={"ttlSecondsAfterFinished": 60}).start().end()
    (event,) = run.step(after=60).events
    assert event.reason == "Expired"
    assert "ttlSecondsAfterFinished" in event.message
    assert words in event.message
