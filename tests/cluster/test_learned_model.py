"""A ring of GALA-MB in pods: its learners exchange their model, outlive a kill, and beat the controller."""

import pytest

from live_cluster import wait_for

RUN = "dial"
PODS = (f"{RUN}-0", f"{RUN}-1")
ENDS = "Succeeded", "Failed"
CORRECTED = {"simulators": 2, "controller": {"id": "zero", "correction": True}}


def without_algorithm(run):
    del run["spec"]["algorithm"]
    return run


def wait_for_success(namespace):
    status = namespace.wait("galaruns", RUN, lambda it: it.get("status", {}).get("state") in ENDS and it, 900)["status"]
    assert status["state"] == "Succeeded", status
    return status


@pytest.mark.timeout(1200, func_only=True)
@pytest.mark.usefixtures("operator")
def test_a_ring_that_loses_a_pod_beats_its_controller(namespace, slow_pole):
    environment = {"id": "slow_dial:Dial", **CORRECTED}
    spec = {"environment": environment, "totalSteps": 6000, "checkpoint": {"everySteps": 200}}
    spec |= {"hyperparameters": {"gradientStepsPerStep": 0.03}, "evaluation": {"everySteps": 0, "episodes": 8}}
    namespace.apply(without_algorithm(slow_pole(RUN, **spec)))
    namespace.wait_condition(RUN, "RingFormed", "Formed")
    wait_for("the model learns", lambda: namespace.worker_status(PODS[1]).get("steps", 0) > 400)

    uid = namespace.incarnations(RUN)[PODS[1]][0]
    namespace.kill_container(PODS[1])
    namespace.wait_replaced(PODS[1], uid)
    assert namespace.start_event(PODS[1])["event"] == "joined"

    status = wait_for_success(namespace)
    compared = status["finalModel"]["controller"]
    assert (status["algorithm"], compared["meanReturn"]) == ("GALA-MB", 0)
    assert compared["difference"] > 0.3  # each of an episode's eight steps earns its action


@pytest.mark.timeout(900, func_only=True)
@pytest.mark.usefixtures("operator")
def test_a_correction_that_turns_out_to_see_images_gets_sac(namespace, slow_pole):
    spec = {"environment": {"id": "slow_dial:FilmedDial", **CORRECTED}, "totalSteps": 64}
    namespace.apply(without_algorithm(slow_pole(RUN, **spec)))
    status = wait_for_success(namespace)
    assert status["algorithm"] == "GALA-SAC"
    assert [entry["failures"] for entry in status["learnerStatuses"]] == [0, 0]
