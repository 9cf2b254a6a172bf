"""A ring of GALA-MB in pods: its learners exchange their model, outlive a kill, and beat the controller."""

import pytest

from live_cluster import wait_for

RUN = "dial"
PODS = (f"{RUN}-0", f"{RUN}-1")
ENDS = "Succeeded", "Failed"


@pytest.mark.timeout(1200, func_only=True)
@pytest.mark.usefixtures("operator")
def test_a_ring_that_loses_a_pod_beats_its_controller(namespace, slow_pole):
    environment = {"id": "slow_dial:Dial", "simulators": 2, "controller": {"id": "zero", "correction": True}}
    spec = {"algorithm": "GALA-MB", "environment": environment, "totalSteps": 6000, "checkpoint": {"everySteps": 200}}
    spec |= {"hyperparameters": {"gradientStepsPerStep": 0.03}, "evaluation": {"everySteps": 0, "episodes": 8}}
    namespace.apply(slow_pole(RUN, **spec))
    namespace.wait_condition(RUN, "RingFormed", "Formed")
    wait_for("the model learns", lambda: namespace.worker_status(PODS[1]).get("steps", 0) > 400)

    uid = namespace.incarnations(RUN)[PODS[1]][0]
    namespace.kill_container(PODS[1])
    namespace.wait_replaced(PODS[1], uid)
    assert namespace.start_event(PODS[1])["event"] == "joined"

    run = namespace.wait("galaruns", RUN, lambda it: it.get("status", {}).get("state") in ENDS and it, 900)
    assert run["status"]["state"] == "Succeeded", run["status"]
    compared = run["status"]["finalModel"]["controller"]
    assert compared["meanReturn"] == 0
    assert compared["difference"] > 0.3  # each of an episode's eight steps earns its action
