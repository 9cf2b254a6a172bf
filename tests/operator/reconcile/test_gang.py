"""A run that cannot get the pods that it needs releases those that it has, and tries again."""

import dataclasses
import random
from datetime import datetime

import pytest

from action_names import deleted
from api_objects import NO_CLAIMS
from gala.formats.complaints import CHECKPOINT_FAILED
from gala.formats.notices import Notice
from gala.formats.worker_status import StorageStatus
from gala_operator.reconcile.status.status import with_problem

QUOTA = 'pods "pong-1" is forbidden: exceeded quota: team, requested: pods=1, used: pods=2, limited: pods=2'
PENDING = {"phase": "Pending", "ready": False}
NO_NODE = PENDING | {"scheduling_problem": "0/3 nodes are available: 3 Insufficient cpu."}
GATED = PENDING | {"gates": ("kueue.x-k8s.io/admission",)}
VOLUME = {"checkpoint": {"volume": {"size": "1Gi"}}}
STORAGE = {"storage": {"uri": "s3://runs"}}


def record_refusal(run, message=QUOTA):
    status = with_problem(run.status, "Refused", message, generation=run.run.generation, now=run.now)
    run.run = dataclasses.replace(run.run, status=status)


def step(run, after=0, message=QUOTA):
    """Reconcile, with an API server that refuses every pod."""
    actions = run.step(after)
    if actions.create:
        record_refusal(run, message)
    return actions


def hold(run, *ranks, message=QUOTA):
    """Give a new run the pods of these ranks, whose learners wait at 0 steps, and refuse the others."""
    step(run, message=message)
    for rank in ranks:
        run.pod(rank)
        run.answer(rank, state="waiting", steps=0, global_steps=0)
    step(run, message=message)
    return run


def releases_after(run, seconds, message=QUOTA):
    """Return the pods that the run deletes once that time has passed."""
    return deleted(step(run, seconds, message)) + deleted(step(run, message=message))


def test_a_run_releases_its_pods_after_the_timeout_and_tries_again_when_they_are_gone(scene):
    run = hold(scene(algorithm="PPO"), 0, 2)
    waiting = step(run, 14)
    assert (len(waiting.create), waiting.delete, waiting.requeue_at) == (1, (), run.at(15))
    recorded = step(run, 1)
    assert (recorded.create, recorded.delete) == ((), ()), "the status comes first"
    assert [(event.type, QUOTA in event.message) for event in recorded.events if event.reason == "PodsReleased"] == [
        ("Warning", True)
    ]
    retry_time = run.status["gang"]["retryTime"]
    assert all(part in run.status["message"] for part in ("PodsReleased", retry_time, QUOTA))
    assert deleted(step(run, 1)) == ["pong-0", "pong-2"]
    del run.pods["pong-0"]
    run.pod(2, deleting=True)
    assert (step(run, 60).create, step(run).create) == ((), ()), "one pod is still there"
    del run.pods["pong-2"]
    assert (step(run).create, run.status["gang"]) == ((), {"releases": 1}), "the status comes first"
    assert len(step(run, 1).create) == 3
    run.start()
    assert (run.status["state"], "gang" in run.status) == ("Running", False)
    assert [run.entry(rank)["failures"] for rank in range(3)] == [0, 0, 0]


@pytest.mark.slow
def test_the_delay_grows_up_to_five_minutes_and_differs_between_runs(scene):
    def list_delays(uid):
        run, delays = scene(algorithm="A2C"), []
        run.run = dataclasses.replace(run.run, uid=uid)
        for _ in range(7):
            assert releases_after(hold(run, 0), 15) == ["pong-0"]
            run.pods.clear()
            waiting = step(run)
            assert (waiting.create, waiting.requeue_at) == ((), datetime.fromisoformat(run.status["gang"]["retryTime"]))
            delays.append((waiting.requeue_at - run.now).total_seconds())
            step(run, delays[-1])
        return delays

    first, second = list_delays("first"), list_delays("second")
    assert all(most // 2 <= delay <= most for delay, most in zip(first, (15, 30, 60, 120, 240, 300, 300), strict=True))
    assert first != second


def test_a_changed_run_tries_again_at_once(scene):
    run = hold(scene(algorithm="PPO", runPolicy={"gangTimeoutSeconds": 3600}), 0)
    assert (releases_after(run, 3599), releases_after(run, 1)) == ([], ["pong-0"])
    run.pods.clear()
    run.edit(learners=1)
    step(run)
    assert len(step(run, 1).create) == 1


@pytest.mark.parametrize("waits", [NO_NODE, GATED])
def test_a_run_waits_five_minutes_for_a_node_or_a_queue_from_the_last_pod_that_it_gained(scene, waits):
    run = scene(algorithm="PPO")
    run.step()
    for rank in range(3):
        run.pod(rank, **waits)
    assert (releases_after(run, 3600), "gang" in run.status) == ([], False), "it holds nothing"
    for rank in (0, 1):
        run.pod(rank, node="a", scheduled=run.now, scheduling_problem=None, gates=())
        assert run.step().requeue_at == run.at(run.seconds + 300)
        assert releases_after(run, 299) == []
    assert releases_after(run, 1) == ["pong-0", "pong-1", "pong-2"]


@pytest.mark.parametrize(
    ("spec", "held", "message", "is_released"),
    [
        ({"algorithm": "GALA-PPO"}, [1], QUOTA, False),
        ({"algorithm": "A3C"}, [0, 1], QUOTA, False),
        ({"algorithm": "A3C"}, [1, 2], QUOTA, True),
        ({"algorithm": "IMPALA"}, [0], QUOTA, True),
        ({"algorithm": "A2C"}, [0], "admission webhook denied the request", False),
        ({"algorithm": "A2C", "runPolicy": {"gangTimeoutSeconds": 0}}, [0], QUOTA, False),
        ({"algorithm": "A2C", "worker": {"learnersPerPod": 2}}, [2], QUOTA, True),
    ],
)
def test_only_a_run_that_cannot_train_for_lack_of_room_releases(scene, spec, held, message, is_released):
    run = hold(scene(**spec), *held, message=message)
    assert releases_after(run, 3600, message) == [f"pong-{rank}" for rank in held if is_released]


@pytest.mark.parametrize(("spec", "is_released"), [(NO_CLAIMS, False), ({}, True), (VOLUME, True), (STORAGE, True)])
def test_a_run_that_has_trained_waits_longer_and_never_releases_the_only_copy(scene, spec, is_released):
    run = scene(algorithm="PPO", **spec).start()
    del run.pods["pong-1"]
    assert releases_after(run, 0) == releases_after(run, 299) == []
    assert releases_after(run, 1) == ["pong-0", "pong-2"] * is_released


@pytest.mark.parametrize(
    ("spec", "change"),
    [
        pytest.param(NO_CLAIMS, lambda run: run.progress.clear(), id="not polled"),
        pytest.param(VOLUME, lambda run: run.pod(0, temporary_output=True), id="older than the volume"),
        pytest.param(
            VOLUME, lambda run: run.answer(0, complaints=(Notice(CHECKPOINT_FAILED, "full"),)), id="disk full"
        ),
        pytest.param(STORAGE, lambda run: run.answer(0, storage=StorageStatus(False)), id="storage unavailable"),
    ],
)
def test_a_pod_is_kept_if_its_training_may_not_be_saved(scene, spec, change):
    run = scene(algorithm="PPO", **spec).start()
    del run.pods["pong-1"]
    change(run)
    assert releases_after(run, 0) == releases_after(run, 3600) == []


def test_a_recorded_release_is_dropped_if_the_run_got_its_pods_while_the_operator_was_down(scene):
    run = hold(scene(algorithm="PPO", **VOLUME), 0, 2)
    step(run, 15)
    assert "retryTime" in run.status["gang"]
    run.pod(1)
    assert (run.step(after=3600).delete, "gang" in run.status) == ((), False)


def test_the_others_stay_while_a_lost_claim_waits_to_be_replaced(scene):
    run = scene(algorithm="PPO", **VOLUME).start().place("a", "b", "c")
    conflict = "0/3 nodes are available: 2 node(s) had volume node affinity conflict."
    run.pod(1, **NO_NODE | {"scheduling_problem": conflict}, node=None, created=run.now)
    run.pod(2, **NO_NODE, node=None)
    assert releases_after(run, 0) == releases_after(run, 599) == []
    assert run.condition("PodsReady")["reason"] == "VolumeLost"


@pytest.mark.slow
@pytest.mark.parametrize(("count", "learners", "quota", "seed"), [(3, 2, 2, 0), (5, 4, 7, 1)])
def test_runs_that_begin_in_a_deadlock_all_get_their_turn(scene, count, learners, quota, seed):
    """All runs act in the same instant, their requests interleave at random, and pods take 10 s to terminate."""
    chance, runs = random.Random(seed), [scene(algorithm="PPO", learners=learners) for _ in range(count)]
    for number, run in enumerate(runs):
        run.run = dataclasses.replace(run.run, uid=f"run-{number}")
        hold(run, *range(len(range(number, quota, count))))
    releases = 0
    for _ in range(360):
        requests = []
        for run in runs:
            run.pods = {name: pod for name, pod in run.pods.items() if not pod.deleting}
            actions = run.step(after=10)
            for name in deleted(actions):
                releases += 1
                run.pod(run.pods[name].rank, deleting=True)
            requests += [(run, int(pod["metadata"]["name"].removeprefix("pong-"))) for pod in actions.create]
        chance.shuffle(requests)
        for run, rank in requests:
            if sum(len(each.pods) for each in runs) < quota:
                run.pod(rank, ready=False)
            else:
                record_refusal(run)
        runs = [run for run in runs if run.status["ready"] != f"{learners}/{learners}"]  # it trains and ends
        for run in runs:
            if len(run.pods) == learners:
                for rank in range(learners):
                    run.pod(rank, ready=True)
        if not runs:
            break
    assert (runs, releases > 0) == ([], True)


@pytest.mark.parametrize("steps", [0, 300])
def test_a_run_gives_up_its_claims_with_its_pods_unless_it_has_trained(scene, steps):
    run = hold(scene(algorithm="PPO"), 0, 2)
    run.answer(0, state="waiting", global_steps=steps)
    del run.children["PersistentVolumeClaim/pong-1"]
    step(run, 1)
    step(run, 600)
    del run.children["PersistentVolumeClaim/pong-1"]  # the quota has refused it
    actions = step(run, 1)
    assert deleted(actions) == ["pong-0", "pong-2"]
    assert sorted(each.name for each in actions.delete_claims) == ["pong-0", "pong-2"] * (not steps)
    assert not [each for each in actions.apply if each["kind"] == "PersistentVolumeClaim"]


def test_a_run_keeps_its_bound_claims_while_no_learner_has_shown_them_to_be_blank(scene):
    run = scene(algorithm="PPO")
    step(run)
    run.pod(0, **PENDING, node="a")
    step(run, 1)
    step(run, 600)
    actions = step(run, 1)
    assert (deleted(actions), actions.delete_claims) == (["pong-0"], ())
