"""GALA-SAC's replay buffers outlive their pods, in object storage and on volumes."""

import pytest

from live_cluster import wait_for
from replay_parts import DIAL, count_steps, read_loaded_steps

RUN = "dial"
PODS = (f"{RUN}-0", f"{RUN}-1")
INTERVAL = 200


@pytest.mark.conda
@pytest.mark.timeout(900, func_only=True)
@pytest.mark.usefixtures("operator")
@pytest.mark.parametrize("place", ["storage", "volume"])
def test_a_replaced_pod_and_a_resumed_run_have_their_buffers(namespace, slow_pole, request, place):
    def read_steps(pod):
        return wait_for(f"{pod} trains", lambda: namespace.worker_status(pod).get("steps"))

    def read_loaded(pod):
        return wait_for(f"{pod} loads its buffer", lambda: read_loaded_steps(namespace.kubectl("logs", pod)))[-1]

    spec = DIAL | {"checkpoint": {"everySteps": INTERVAL}}
    if place == "storage":
        spec["storage"] = (bucket := request.getfixturevalue("bucket")).storage
    else:
        spec["checkpoint"]["volume"] = {"size": "1Gi"}
    namespace.apply(slow_pole(RUN, **spec))
    namespace.wait_condition(RUN, "RingFormed", "Formed")
    saved = read_steps(PODS[1])
    wait_for("a checkpoint has followed", lambda: read_steps(PODS[1]) > saved + 2 * INTERVAL)
    if place == "storage":
        wait_for("its steps are stored", lambda: count_steps(bucket.fetch(RUN, "learner-1/replay/*")) >= saved)

    uid = namespace.incarnations(RUN)[PODS[1]][0]
    namespace.kill_container(PODS[1])
    namespace.wait_replaced(PODS[1], uid)
    assert namespace.start_event(PODS[1])["event"] == "joined"
    assert (kept := read_loaded(PODS[1])) >= saved

    made = read_steps(PODS[0])
    namespace.patch(RUN, runPolicy={"suspend": True})
    wait_for("the pods are gone", lambda: not namespace.pods(RUN))
    namespace.patch(RUN, runPolicy={"suspend": False})
    namespace.wait_condition(RUN, "RingFormed", "Formed")
    assert all(map(read_steps, PODS))
    assert (read_loaded(PODS[0]) >= made, read_loaded(PODS[1]) >= kept) == (True, True)
    namespace.finish(RUN)
