"""Admission of the results pod: its size, and its wait for room."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from action_names import deleted, made
from gala_operator.reconcile.status.status import with_problem

FORBIDDEN = 'pods "pong-results" is forbidden: '
NO_PLACE = f"{FORBIDDEN}exceeded quota: team, requested: pods=1, used: pods=3, limited: pods=3"


def refuse(run: Any, refusal: str) -> None:
    refused = with_problem(run.status, "Refused", refusal, generation=run.run.generation, now=run.now)
    run.run = dataclasses.replace(run.run, status=refused)


@pytest.mark.parametrize(
    ("refusal", "requests"),
    [
        ("minimum cpu usage per Container is 100m, but request is 50m", {"cpu": "4", "memory": "8Gi"}),
        ("cpu max limit to request ratio per Pod is 10, but provided ratio is 80.0", {"cpu": "4", "memory": "8Gi"}),
        ("exceeded quota: pods, requested: pods=1", {"cpu": "50m", "memory": "128Mi"}),
    ],
)
@pytest.mark.parametrize("after_the_end", [False, True])
def test_a_results_pod_refused_by_a_limit_range_gets_a_learners_requests(
    scene: Any, refusal: str, requests: dict[str, str], after_the_end: bool
) -> None:
    run = scene(
        learners=1,
        worker={"resources": {"requests": {"cpu": "4", "memory": "8Gi"}}},
        checkpoint={"volume": {"size": "1Gi"}},
    ).start()
    run.answer(0, state="finished")
    if after_the_end:
        end_without_its_results_pod(run)
    (pod,) = run.step().create
    assert pod["spec"]["containers"][0]["resources"]["requests"] == {"cpu": "50m", "memory": "128Mi"}
    refuse(run, f"{FORBIDDEN}{refusal}")
    (pod,) = run.step(after=5).create
    assert pod["spec"]["containers"][0]["resources"]["requests"] == requests


def end_without_its_results_pod(run: Any) -> None:
    run.step()
    run.pod(None)
    run.answer_results()
    run.step()
    assert run.status["state"] == "Succeeded"
    del run.pods["pong-results"]


LITTLE = {"cpu": "50m", "memory": "128Mi"}
LOW = {"cpu": "500m", "memory": "1Gi"}
LEARNERS = {"cpu": "4", "memory": "8Gi"}
QUOTA = "exceeded quota: team, requested: limits.cpu=4,limits.memory=8Gi, used: limits.cpu=4, limited: limits.cpu=6"
MINIMUM = "minimum cpu usage per Container is 100m, but request is 50m"


def resources_after(run: Any, refusal: str, requests: dict[str, str], limits: dict[str, str]) -> None:
    refuse(run, refusal)
    (pod,) = run.step(after=5).create
    assert pod["spec"]["containers"][0]["resources"] == {"requests": requests, "limits": limits}


def test_a_results_pod_whose_limits_a_quota_refuses_is_made_with_lower_ones(scene: Any) -> None:
    run = scene(learners=1, worker={"resources": {"requests": LEARNERS, "limits": LEARNERS}}).start()
    run.answer(0, state="finished")
    run.step()
    resources_after(run, "exceeded quota: team, requested: requests.cpu=50m, used: limits.cpu=4", LITTLE, LEARNERS)
    resources_after(run, QUOTA, LITTLE, LOW)
    assert run.status["results"]["requestedSize"]["reducedLimits"]
    resources_after(run, "exceeded quota: team, requested: pods=1, used: pods=2, limited: pods=2", LITTLE, LOW)


@pytest.mark.parametrize("limits", [{}, {"memory": "8Gi"}])
def test_reduced_limits_are_set_even_if_the_learners_have_none(scene: Any, limits: dict[str, str]) -> None:
    """A LimitRange would add its defaults, which the quota has just refused."""
    run = scene(learners=1, worker={"resources": {"limits": limits}}).start()
    run.answer(0, state="finished")
    run.step()
    resources_after(run, QUOTA, LITTLE, LOW)
    resources_after(run, QUOTA, LITTLE, LOW)


def test_a_results_pod_killed_for_memory_gets_lower_limits_only_under_a_full_quota(scene: Any) -> None:
    """The waiting learners hold the missing quota, so waiting would never end."""
    run = scene(learners=1, worker={"resources": {"requests": LEARNERS, "limits": LEARNERS}}).start()
    run.answer(0, state="finished")
    run.step()
    run.pod(None)
    run.step()
    run.fail(None, termination_reason="OOMKilled", exit_code=137)
    run.step()
    del run.pods["pong-results"]
    (pod,) = run.step(after=60).create
    assert pod["spec"]["containers"][0]["resources"]["limits"] == LEARNERS
    resources_after(run, QUOTA, LITTLE, LOW)


@pytest.mark.parametrize("after_the_end", [False, True])
@pytest.mark.parametrize("refusals", [(QUOTA, MINIMUM), (MINIMUM, QUOTA)], ids=["quota first", "limit range first"])
def test_refusals_by_a_quota_and_a_limit_range_are_both_heeded(
    scene: Any, refusals: tuple[str, str], after_the_end: bool
) -> None:
    resources = {"requests": LEARNERS, "limits": LEARNERS}
    run = scene(learners=1, worker={"resources": resources}, checkpoint={"volume": {"size": "1Gi"}}).start()
    run.answer(0, state="finished")
    if after_the_end:
        end_without_its_results_pod(run)
    run.step()
    usual = run.condition("Progressing")["message"]
    one = {QUOTA: (LITTLE, LOW), MINIMUM: (LEARNERS, LEARNERS)}
    resources_after(run, refusals[0], *one[refusals[0]])
    resources_after(run, refusals[1], LOW, LOW)
    resources_after(run, refusals[1], LITTLE, LEARNERS)  # start again: the limits may have changed
    assert run.condition("Progressing")["message"] == usual


@pytest.mark.parametrize("queue", [True, False], ids=["a queue", "a quota"])
def test_no_learner_is_deleted_to_make_room(scene: Any, queue: bool) -> None:
    run = scene().start()
    for rank in range(3):
        run.answer(rank, state="finished")
    run.step()
    if queue:
        run.pod(None, phase="Pending", ready=False, gates=("kueue.x-k8s.io/admission",))

    for after in (60, 3600):
        if not queue:
            refuse(run, NO_PLACE)
        assert deleted(run.step(after=after)) == []
        assert run.status["results"].get("waitingReason") == ("SchedulingGated" if queue else None)


@pytest.mark.parametrize("after_the_end", [False, True])
def test_a_results_pod_that_a_node_rejects_is_replaced_at_a_limited_rate(scene: Any, after_the_end: bool) -> None:
    run = scene(learners=1, checkpoint={"volume": {"size": "1Gi"}}).start()
    run.answer(0, state="finished")
    if after_the_end:
        end_without_its_results_pod(run)
    run.step()
    run.fail(None, disrupted=True)
    assert deleted(run.step(after=9)) == []
    assert deleted(run.step(after=1)) == ["pong-results"]


def test_the_results_pods_back_off_applies_even_if_it_is_gone(scene: Any) -> None:
    run = scene().start().finish()
    run.fail(None)
    run.step()
    failed = run.seconds
    del run.pods["pong-results"]
    actions = run.step(after=0.5)
    assert (made(actions), actions.requeue_at) == ([], run.at(failed + 1))
    assert made(run.step(after=0.5)) == ["pong-results"]
