"""Admission of the results pod: its size, and the room made for it with worker images that cannot host."""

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
    assert "lower limits" in run.condition("Progressing")["message"]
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


@pytest.mark.parametrize("algorithm", ["GALA-A2C", "IMPALA"])
def test_under_a_full_quota_one_finished_learner_is_dropped(scene: Any, algorithm: str) -> None:
    run = scene(algorithm=algorithm).start()
    for rank in range(3):
        run.answer(rank, state="finished")
    assert deleted(run.step()) == []
    refuse(run, NO_PLACE)
    assert deleted(run.step(after=59)) == [], "room may still become free"
    refuse(run, NO_PLACE)
    actions = run.step(after=1)
    assert (deleted(actions), made(actions)) == (["pong-2"], ["pong-results"])
    run.pod(2, deleting=True, ready=False)
    for _ in range(2):
        refuse(run, NO_PLACE)
        assert deleted(run.step(after=1)) == [], "one is enough, as soon as the quota has heard of it"
        run.pods.pop("pong-2", None)


@pytest.mark.parametrize(
    ("why", "gone"),
    [
        ({"gates": ("kueue.x-k8s.io/admission",)}, ["pong-2"]),
        ({"scheduling_problem": "0/3 nodes are available: 3 Insufficient cpu."}, ["pong-2"]),
        ({"scheduling_problem": "0/3 nodes are available: 3 Too many pods."}, ["pong-2"]),
        ({"scheduling_problem": 'persistentvolumeclaim "pong-results" not found'}, []),
    ],
    ids=["a queue", "nodes", "places", "a claim"],
)
def test_for_an_unschedulable_results_pod_one_finished_learner_is_dropped(
    scene: Any, why: dict[str, Any], gone: list[str]
) -> None:
    run = scene().start()
    for rank in range(3):
        run.answer(rank, state="finished")
    run.step()
    run.pod(None, phase="Pending", ready=False, **why)
    assert deleted(run.step()) == []
    assert deleted(run.step(after=59)) == [], "room may still become free"
    assert deleted(run.step(after=1)) == gone
    run.pods.pop("pong-2")
    assert deleted(run.step(after=1)) == [], "one is enough"


@pytest.mark.parametrize("queue", [True, False], ids=["a queue", "a quota"])
def test_if_another_pod_takes_the_freed_room_a_further_learner_is_dropped(scene: Any, queue: bool) -> None:
    run = scene().start()
    for rank in range(3):
        run.answer(rank, state="finished")
    run.step()
    if queue:
        run.pod(None, phase="Pending", ready=False, gates=("kueue.x-k8s.io/admission",))

    def gone(after: float) -> list[str]:
        if not queue:
            refuse(run, NO_PLACE)
        actions = run.step(after=after)
        assert not queue or actions.requeue_at is not None, "nothing else may happen that would wake the operator"
        assert run.status["results"].get("waitingReason") == ("SchedulingGated" if queue else None)
        return deleted(actions)

    assert gone(60) == ["pong-2"]
    del run.pods["pong-2"]
    assert gone(299) == []
    assert gone(1) == ["pong-1"]
    del run.pods["pong-1"]
    assert gone(3600) == [], "the last one has the model"


def test_no_learner_is_dropped_while_a_smaller_results_pod_may_fit(scene: Any) -> None:
    run = scene(worker={"resources": {"limits": LEARNERS}}).start()
    for rank in range(3):
        run.answer(rank, state="finished")
    run.step()
    refuse(run, f"{FORBIDDEN}{QUOTA}")
    assert deleted(run.step(after=60)) == []
    refuse(run, f"{FORBIDDEN}{QUOTA}")
    assert deleted(run.step(after=1)) == ["pong-2"]


@pytest.mark.parametrize(
    ("learners", "refusal"),
    [
        (1, NO_PLACE),
        (3, f"{FORBIDDEN}denied by a policy"),
        (
            3,
            'persistentvolumeclaims "pong-results" is forbidden: exceeded quota: team, requested: requests.storage=1Gi',
        ),
    ],
    ids=["the only one", "no quota", "a claim"],
)
def test_no_learner_is_dropped_if_that_would_not_help(scene: Any, learners: int, refusal: str) -> None:
    run = scene(learners=learners).start()
    for rank in range(learners):
        run.answer(rank, state="finished")
    run.step()
    refuse(run, refusal)
    assert deleted(run.step(after=60)) == []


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
