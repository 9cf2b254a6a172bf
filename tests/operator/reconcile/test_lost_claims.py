"""Claims that are bound to lost nodes: which are given up, and what the status says about the others."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from action_names import deleted, made, variables
from gala import names
from gala_operator.actions import Actions
from simulated_cluster import STATUS, check

VOLUME = {"checkpoint": {"volume": {"size": "1Gi"}}}
DEAD = (
    "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 node(s) didn't match PersistentVolume's node"
    " affinity. preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling."
)
DELETED = "0/2 nodes are available: 2 node(s) had volume node affinity conflict."
ONLY_ITS_NODE = "0/3 nodes are available: 1 node(s) had untolerated taint {node.kubernetes.io/unreachable: }. preemp"
CORDONED = "0/3 nodes are available: 1 node(s) were unschedulable, 2 node(s) had volume node affinity conflict."
ZONE_IS_FULL = "0/3 nodes are available: 1 Insufficient cpu, 2 node(s) had volume node affinity conflict."
NO_ROOM = "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 Insufficient cpu."
COMMAND = "kubectl delete pvc pong-0 --namespace default"


def given_up(actions: Actions) -> list[str]:
    return [claim.name for claim in actions.delete_claims]


def strand(run: Any, rank: int | None, message: str, *, how: str = "lost") -> None:
    """Replace a pod by one that the scheduler cannot place, after its node was `lost`, `deleted` or `drained`."""
    pod = run.pod(rank)
    if how == "lost":
        run.lose(pod.node)
        run.step()
        run.step(after=60)
    elif how == "deleted":
        run.disrupted_pods[pod.name] = run.pod(rank, disrupted=True, termination_reason="DeletionByPodGC")
    del run.pods[pod.name]
    run.step()
    run.pod(rank, uid="successor", phase="Pending", ready=False, scheduling_problem=message, claim=pod.claim)
    run.step()


@pytest.mark.parametrize(
    ("how", "message", "seconds"),
    [
        ("lost", DEAD, 5),
        ("lost", DELETED, 5),
        ("lost", ONLY_ITS_NODE, 5),
        ("lost", CORDONED, 5),
        ("lost", ZONE_IS_FULL, 600),
        ("lost", NO_ROOM, None),
        ("deleted", DELETED, 60),
        ("drained", DELETED, 600),
        ("drained", CORDONED, None),
        ("drained", ZONE_IS_FULL, None),
    ],
)
def test_a_claim_is_given_up_once_it_is_clear_that_its_node_is_gone(
    scene: Any, how: str, message: str, seconds: int | None
) -> None:
    run = scene(**VOLUME).start().place("a", "b", "c")
    strand(run, 0, message, how=how)
    if seconds is None:
        assert given_up(run.step(after=86_400)) == []
        assert run.condition("PodsReady")["reason"] == "Unschedulable"
        assert (COMMAND in run.status["message"]) == (message != NO_ROOM)
        return
    assert run.condition("PodsReady")["reason"] == "VolumeLost"
    actions = run.step(after=seconds - 1)
    assert (given_up(actions), actions.requeue_at) == ([], run.at(run.seconds + 1))
    actions = run.step(after=1)
    assert (given_up(actions), deleted(actions)) == (["pong-0"], ["pong-0"])


def test_a_new_claim_is_made_when_the_old_one_is_gone_and_is_not_taken_for_it(scene: Any) -> None:
    run = scene(**VOLUME).start().place("a", "b", "c")
    strand(run, 0, DEAD)
    assert given_up(run.step(after=5)) == ["pong-0"]
    stale, key = run.pods.pop("pong-0"), "PersistentVolumeClaim/pong-0"
    run.children[key] = dataclasses.replace(run.children[key], deleting=True)
    assert (made(actions := run.step()), actions.events) == ([], ())
    del run.children[key]
    actions = run.step()
    assert (
        made(actions) == ["pong-0"] == [each["metadata"]["name"] for each in actions.apply if "Claim" in each["kind"]]
    )
    run.pods["pong-0"] = stale
    assert given_up(run.step(after=1000)) == []


@pytest.mark.parametrize(
    ("spec", "is_kept"),
    [
        ({"learners": 1}, True),
        ({"algorithm": "IMPALA"}, True),
        ({"runPolicy": {"lostNodeSeconds": 0}}, True),
        ({"learners": 1, "storage": {"uri": "s3://runs"}}, False),
    ],
)
def test_the_only_copy_is_kept_and_the_status_names_the_command(
    scene: Any, spec: dict[str, Any], is_kept: bool
) -> None:
    run = scene(**VOLUME, **spec).start()
    strand(run.place(*"abc"[: len(run.pods)]), 0, DEAD)
    assert given_up(run.step(after=86_400)) == ([] if is_kept else ["pong-0"])
    assert (COMMAND in run.status["message"]) == is_kept


def test_a_pod_that_got_a_node_while_its_claim_was_deleted_is_replaced(scene: Any) -> None:
    run = scene(**VOLUME).start().place("a", "b", "c")
    run.pod(0, phase="Pending", ready=False)
    for key in ("PersistentVolumeClaim/pong-0", "PersistentVolumeClaim/pong-1"):
        run.children[key] = dataclasses.replace(run.children[key], deleting=True)
    assert deleted(run.step()) == ["pong-0"]


def test_a_claim_of_the_user_is_never_given_up(scene: Any) -> None:
    run = scene(checkpoint={"volume": {"claimName": "mine"}}).start().place("a", "b", "c")
    strand(run, 0, DEAD)
    actions = run.step(after=86_400)
    assert (given_up(actions), deleted(actions)) == ([], [])
    assert all(part in run.status["message"] for part in ("VolumeLost", "claim mine", "kubectl patch galarun pong"))


def test_the_results_claim_is_replaced_while_the_learners_still_serve_their_models(scene: Any) -> None:
    run = scene(**VOLUME).start().finish().place("a", "b", "c", "d")
    strand(run, None, DEAD)
    actions = run.step(after=5)
    assert (given_up(actions), deleted(actions)) == (["pong-results"], ["pong-results"])
    del run.pods["pong-results"], run.children["PersistentVolumeClaim/pong-results"]
    actions = run.step()
    assert made(actions) == ["pong-results"] == [each["metadata"]["name"] for each in actions.apply]


def ended_without_its_claim(scene: Any, *nodes: str, **spec: Any) -> Any:
    """Return a run that has succeeded, whose learners have exited, and whose results claim is on the lost node z."""
    run = scene(**VOLUME, **spec).start().end().place(*nodes, "z")
    for pod in list(run.pods.values())[:-1]:
        run.pod(pod.rank, phase="Succeeded", ready=False, exit_code=0)
    strand(run, None, DEAD)
    return run


def claim_of(pod: Any) -> str:
    return next(each for each in pod["spec"]["volumes"] if each["name"] == "gala-output")["persistentVolumeClaim"][
        "claimName"
    ]


def test_after_the_end_the_model_is_made_again_from_the_claims_that_are_left(scene: Any) -> None:
    run = ended_without_its_claim(scene, "z", "b", "c")
    before = run.status["finalModel"]
    actions = run.step(after=5)
    assert (given_up(actions), deleted(actions), made(actions)) == ([], ["pong-results"], ["pong-2-files"])
    (files,) = actions.create
    assert (files["spec"]["hostname"], claim_of(files), variables(files)[names.ENV_RANK]) == ("pong-2", "pong-2", "2")
    run.pods["pong-2-files"] = dataclasses.replace(
        run.pods.pop("pong-results"), name="pong-2-files", uid="files", claim="pong-2"
    )
    (results,) = run.step().create
    assert (claim_of(results), variables(results)[names.ENV_LOST_RANKS]) == ("pong-1", "0,1")

    run.pod(None, uid="again", ready=False, node="b", claim="pong-1")
    assert run.step().poll
    assert (run.condition("ModelAvailable")["reason"], run.status["finalModel"]) == ("Restoring", before)
    run.answer_results(score=9.0)
    run.results = dataclasses.replace(run.results, sha256="cd" * 32)
    actions = run.step(after=20)
    assert ([event.reason for event in actions.events], deleted(actions)) == (["ResultMadeAgain"], ["pong-2-files"])
    assert run.status["finalModel"] == before | {"claimName": "pong-1", "sha256": "cd" * 32, "meanReturn": 9.0}
    check(dict(run.status), STATUS)
    del run.pods["pong-2-files"]
    actions = run.step(after=1)
    assert (run.status["state"], run.condition("ModelAvailable")["reason"]) == ("Succeeded", "Served")
    assert (made(actions), deleted(actions), actions.poll, actions.events) == ([], [], False, ())


def test_every_learners_claim_is_tried_and_then_the_models_own_again(scene: Any) -> None:
    run = ended_without_its_claim(scene, "a", "b", "c")
    for seconds, expected in ((5, "pong-0"), (60, "pong-1"), (60, "pong-2"), (600, "pong-results")):
        assert "pong-results" not in deleted(run.step(after=seconds - 1))
        assert "pong-results" in deleted(run.step(after=1))
        del run.pods["pong-results"]
        assert claim_of(run.step().create[-1]) == expected
        run.pod(None, uid=expected, phase="Pending", ready=False, scheduling_problem=DEAD, claim=expected)


def test_a_model_whose_learners_claims_are_lost_too_waits_for_its_node(scene: Any) -> None:
    run = ended_without_its_claim(scene, "z", "z", "z")
    actions = run.step(after=86_400)
    assert (given_up(actions), deleted(actions), made(actions)) == ([], [], [])
    assert "The model was saved on the claim pong-results" in run.condition("ModelAvailable")["message"]
