"""Changes to a training run: scaling, suspension, a new totalSteps, and invalid changes."""

from typing import Any

import pytest

from live_cluster import TIMEOUT_SECONDS

RUN = "pole"


def epoch(learner: dict[str, Any]) -> int:
    """Return the plan epoch in a learner's /status."""
    return int(learner.get("epoch", -1))


def scale_and_edit(namespace, until):
    """Neither scaling nor an invalid change restarts a learner, and the run keeps its batch."""
    started = namespace.incarnations(RUN)

    def scaled(learners: int) -> None:
        namespace.kubectl("scale", f"galarun/{RUN}", f"--replicas={learners}")
        generation = namespace.get("galaruns", RUN)["metadata"]["generation"]
        status = namespace.wait(
            "galaruns",
            RUN,
            lambda found: found["status"] if found["status"]["observedGeneration"] == generation else None,
        )
        for name in started:
            until(
                f"{name} adopts the plan of epoch {status['epoch']}",
                lambda name=name: epoch(namespace.worker_status(name)) == status["epoch"],
            )

    def wait_all_training(learners: int) -> None:
        def is_so(found: dict[str, Any]) -> bool:
            status = found["status"]
            formed = {c["type"]: c["status"] for c in status["conditions"]}["RingFormed"] == "True"
            return (status["state"], status["ready"], formed) == ("Running", f"{learners}/{learners}", True)

        namespace.wait("galaruns", RUN, is_so, 2 * TIMEOUT_SECONDS, f"{learners} learners train")
        names = {f"{RUN}-{rank}" for rank in range(learners)}
        until("no other pods", lambda: set(namespace.pods(RUN)) == names)
        lives = namespace.incarnations(RUN)
        assert {name: lives[name] for name in started} == started
        length = {2: 24, 3: 16}[learners]
        until(
            f"all learners have rollouts of {length}",
            lambda: {namespace.worker_status(name).get("mode", {}).get("rolloutLength") for name in names} == {length},
        )
        until("the status shows them", lambda: f"rollouts of {length} " in namespace.status(RUN).get("mode", ""))

    scaled(3)
    wait_all_training(3)
    assert namespace.start_event(f"{RUN}-2")["event"] == "joined"
    scaled(2)
    wait_all_training(2)

    # (change, its reversal, the operator's reason, the field)
    invalid = (
        ({"environment": {"id": "CartPole-v1"}}, {"environment": {"id": "slow_pole:SlowPole-v0"}},
         "ImmutableFieldChanged", "spec.environment"),
        ({"topology": {"peers": 7}}, {"topology": {"peers": None}}, "InvalidSpec", "spec.topology.peers"),
    )  # fmt: skip
    for change, _, _, field in invalid:
        assert field in namespace.patch_rejected(RUN, **change)
    if namespace.cluster.node:
        # If the API server lets them through, the operator rejects them, and the learners are not affected.
        with namespace.cluster.without_cel_rules():
            for change, reversal, reason, field in invalid:
                before = namespace.status(RUN)["steps"]
                namespace.patch(RUN, **change)
                rejected = namespace.wait_condition(RUN, "Accepted", reason)
                assert rejected["status"] == "False"
                assert field.removeprefix("spec.") in rejected["message"]
                until(
                    "the learners keep training",
                    lambda before=before: namespace.worker_status(f"{RUN}-0").get("globalSteps", 0) > before,
                )
                namespace.patch(RUN, **reversal)
                namespace.wait_condition(RUN, "Accepted", "Valid")
    wait_all_training(2)


def suspend_and_resume(namespace, until):
    """The run resumes from its checkpoints."""
    namespace.wait("galaruns", RUN, lambda found: found["status"]["steps"] >= 400, what="400 steps")
    first = {name: uid for name, (uid, _) in namespace.incarnations(RUN).items()}
    learned = {entry["rank"]: entry["steps"] for entry in namespace.status(RUN)["learnerStatuses"]}

    namespace.patch(RUN, runPolicy={"suspend": True})
    status = namespace.wait_state(RUN, "Suspended")
    assert not namespace.pods(RUN)
    assert status["ready"] == "0/2"
    assert {c["type"]: c["status"] for c in status["conditions"]}["Suspended"] == "True"
    assert "startTime" not in status
    claims = {
        claim["metadata"]["name"]: claim["metadata"]["uid"] for claim in namespace.items("persistentvolumeclaims")
    }
    assert set(claims) == {f"{RUN}-0", f"{RUN}-1"}

    namespace.patch(RUN, runPolicy={"suspend": False})
    status = namespace.wait_state(RUN, "Running")
    starts = {name: namespace.start_event(name) for name in first}
    assert "resumed" in {start["event"] for start in starts.values()}, "no learner had a checkpoint"
    for rank, steps in learned.items():
        name = f"{RUN}-{rank}"
        assert namespace.incarnations(RUN)[name][0] != first[name]
        # The learner that starts second may join the first, if that is ahead of its checkpoint.
        assert starts[name]["globalSteps"] >= sum(learned.values()), "older than the suspension"
        until(f"{name} answers", lambda name=name: namespace.worker_status(name))
        assert namespace.worker_status(name)["steps"] >= steps
    assert {c["metadata"]["name"]: c["metadata"]["uid"] for c in namespace.items("persistentvolumeclaims")} == claims
    assert {c["type"]: c["status"] for c in status["conditions"]}["Suspended"] == "False"


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(800, func_only=True)
def test_a_ring_is_suspended_scaled_and_edited_and_rejects_invalid_changes(namespace, slow_pole, until):
    hyper = {"stepsPerUpdate": 96, "epochs": 1}
    namespace.apply(slow_pole(RUN, algorithm="GALA-PPO", hyperparameters=hyper, checkpoint={"volume": {"size": "1Gi"}}))
    for change in (suspend_and_resume, scale_and_edit):
        namespace.wait_condition(RUN, "RingFormed", "Formed")
        change(namespace, until)

    # Lower totalSteps so that the run finishes.
    namespace.patch(RUN, totalSteps=namespace.status(RUN)["steps"] + 100)
    status = namespace.wait_succeeded(RUN)
    assert status["finalModel"]["averaged"] == [0, 1]
    assert [learner["failures"] for learner in status["learnerStatuses"]] == [0, 0]

    namespace.delete("galarun", RUN)
    namespace.wait_gone(RUN)
