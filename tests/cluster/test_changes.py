"""Changes to a training run: suspension, scaling and a new totalSteps."""

import pytest

RUN = "pole"


def suspend_and_resume(namespace):
    """The learners have time to save at their stop, and their successors get the same volumes."""

    def list_claims():
        return {each["metadata"]["name"]: each["metadata"]["uid"] for each in namespace.items("persistentvolumeclaims")}

    namespace.wait(
        "galaruns", RUN, lambda run: all(each.get("steps") for each in run["status"]["learnerStatuses"]), what="steps"
    )
    learned = [each["steps"] for each in namespace.status(RUN)["learnerStatuses"]]
    namespace.patch(RUN, runPolicy={"suspend": True})
    status = namespace.wait_state(RUN, "Suspended")
    assert not namespace.pods(RUN)
    assert status["ready"] == "0/2"
    assert {c["type"]: c["status"] for c in status["conditions"]}["Suspended"] == "True"
    assert "startTime" not in status
    claims = list_claims()
    assert set(claims) == {f"{RUN}-0", f"{RUN}-1"}

    namespace.patch(RUN, runPolicy={"suspend": False})
    status = namespace.wait_state(RUN, "Running")
    for rank, steps in enumerate(learned):
        assert namespace.worker_status(f"{RUN}-{rank}")["start"]["globalSteps"] >= steps
    assert list_claims() == claims
    assert {c["type"]: c["status"] for c in status["conditions"]}["Suspended"] == "False"


def scale(namespace, until, learners):
    """The new plan reaches the first two learners, and neither is restarted."""
    before = {name: namespace.incarnations(RUN)[name] for name in (f"{RUN}-0", f"{RUN}-1")}
    epoch = namespace.status(RUN)["epoch"] + 1
    namespace.kubectl("scale", f"galarun/{RUN}", f"--replicas={learners}")
    for name in before:
        until(f"{name} has epoch {epoch}", lambda name=name: namespace.worker_status(name).get("epoch") == epoch)

    def all_train(run):
        status = run["status"]
        formed = {c["type"]: c["status"] for c in status["conditions"]}["RingFormed"]
        return (status["state"], status["ready"], formed) == ("Running", f"{learners}/{learners}", "True")

    namespace.wait("galaruns", RUN, all_train, what=f"{learners} learners train")
    until("no other pods", lambda: set(namespace.pods(RUN)) == {f"{RUN}-{rank}" for rank in range(learners)})
    assert namespace.incarnations(RUN).items() >= before.items()


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(700, func_only=True)
def test_a_ring_is_suspended_scaled_finished_and_deleted(namespace, stand_in, until):
    namespace.apply(stand_in(RUN))
    namespace.wait_condition(RUN, "RingFormed", "Formed")
    suspend_and_resume(namespace)
    scale(namespace, until, 3)
    scale(namespace, until, 2)

    [status] = namespace.finish(RUN)
    assert status["finalModel"]["averaged"] == [0, 1]
    assert [learner["failures"] for learner in status["learnerStatuses"]] == [0, 0]
    namespace.delete("galarun", RUN)
    namespace.wait_gone(RUN)
