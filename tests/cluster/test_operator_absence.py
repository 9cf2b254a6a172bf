"""The operator is killed, stays down, is upgraded, and loses its API server: no learner is affected."""

import json
import signal
from collections.abc import Callable
from typing import Any

import pytest


def steps(namespace, pod: str) -> int:
    """Return the steps in the learner's /status; 0 while it does not answer."""
    return namespace.worker_status(pod).get("steps", 0)


def wait_rising(namespace, pod: str, wait: Callable[..., Any]) -> None:
    before = wait(f"{pod} answers", lambda: steps(namespace, pod))
    wait(f"{pod} makes steps", lambda: steps(namespace, pod) > before)


def kill_and_upgrade(namespace, operator, until):
    """The operator adopts its run, and restarts no learner."""
    before = namespace.incarnations("pole")

    operator.kill()
    namespace.delete("pod", "pole-1", "--grace-period=1")
    wait_rising(namespace, "pole-0", until)
    assert namespace.incarnations("pole") == {"pole-0": before["pole-0"]}, "without an operator it is not replaced"

    operator.start()
    namespace.wait_replaced("pole-1", before["pole-1"][0])
    status = namespace.wait_state("pole", "Running")
    assert [learner["failures"] for learner in status["learnerStatuses"]] == [0, 0]
    assert namespace.incarnations("pole")["pole-0"] == before["pole-0"]
    assert status["steps"] > 0

    # An upgrade: new learners would get another image, and the present ones are annotated by an older operator.
    operator.stop()
    for pod in ("pole-0", "pole-1"):
        namespace.kubectl("annotate", "--overwrite", "pod", pod, "gala.dev/operator-version=0.0.1")
    before = namespace.incarnations("pole")
    operator.start(WORKER_IMAGE="localhost/gala-worker:of-tomorrow", POLL_SECONDS="2")
    seen = namespace.status("pole")["steps"]
    namespace.wait("galaruns", "pole", lambda run: run["status"]["steps"] > seen, what="the new operator writes steps")
    assert namespace.status("pole")["state"] == "Running"
    assert namespace.incarnations("pole") == before


def stop_the_api_server(namespace, operator, until):
    """The operator waits for it, and then catches up."""
    cluster = namespace.cluster
    before = namespace.incarnations("pole")
    process, address = operator.process, namespace.pods("pole")["pole-0"]["status"]["podIP"]

    def trained() -> int:
        answer = cluster.enter("curl", "-sf", "-m", "5", f"http://{address}:7071/status", check=False)
        return json.loads(answer)["steps"] if answer else 0

    cluster.service("stop", "apiserver")
    try:
        made = until("pole-0 answers", trained)
        until("it keeps training without an API server", lambda: trained() > made + 100)
    finally:
        cluster.service("start", "apiserver")
    until("the API server is back", lambda: cluster.kubectl("get", "--raw", "/readyz", check=False) == "ok")

    seen = namespace.status("pole").get("steps", 0)
    namespace.wait(
        "galaruns", "pole", lambda run: run["status"].get("steps", 0) > seen, what="the steps rise in the status"
    )
    assert namespace.incarnations("pole") == before
    # Its watches work again, too.
    namespace.delete("pod", "pole-1", "--grace-period=1")
    namespace.wait_replaced("pole-1", before["pole-1"][0])
    namespace.wait_state("pole", "Running")
    assert namespace.incarnations("pole")["pole-0"] == before["pole-0"]
    assert operator.process is process
    assert process.poll() is None, "the operator itself was not restarted"


def finish_without_the_operator(namespace, operator, until):
    """The run is completed afterwards."""
    before = namespace.incarnations("pole")
    # The learners get this limit from the operator, and take about ten seconds to reach it.
    total = namespace.worker_status("pole-0")["globalSteps"] + 600
    namespace.patch("pole", totalSteps=total)
    namespace.wait(
        "configmaps", "pole-plan", lambda plan: json.loads(plan["data"]["plan.json"])["spec"]["totalSteps"] == total
    )
    operator.kill()

    def finished() -> bool:
        return all(namespace.worker_status(f"pole-{rank}").get("state") == "finished" for rank in range(2))

    until("both learners have finished", finished, 180)
    assert namespace.status("pole")["state"] not in ("Succeeded", "Failed")

    operator.start(WORKER_IMAGE=namespace.cluster.worker_image)
    namespace.wait("pods", "pole-results", lambda pod: pod["status"]["phase"] == "Running")
    operator.stop(signal.SIGKILL)  # again, while the final model is being made
    operator.start()
    status = namespace.wait_succeeded("pole")
    assert status["finalModel"]["averaged"] == [0, 1]
    after = namespace.incarnations("pole")
    assert {name: after[name] for name in before} == before


def leads(operator) -> bool:
    return "galarun_operator_is_leader 1.0" in operator.get("/metrics")


def reconciles(operator) -> float:
    lines = operator.get("/metrics").splitlines()
    return sum(float(line.split()[1]) for line in lines if line.startswith("galarun_operator_reconcile_total{"))


def start_under_two_operators(namespace, slow_pole, make_operator, until):
    """One works and the other takes over. Leaves a run of two learners, and no operator."""
    # Uses the default lease duration: an operator exits if a busy machine keeps it from renewing a shorter one.
    first, second = [make_operator(LEADER_ELECTION="true") for _ in range(2)]
    first.start()
    until("the first leads", lambda: leads(first))
    second.start()
    namespace.apply(slow_pole("pole", learners=1))
    namespace.wait_state("pole", "Running")
    until("the first leads still", lambda: leads(first))
    until("the second answers", lambda: second.get("/metrics"))
    assert not leads(second)
    assert reconciles(first) > 0
    assert reconciles(second) == 0
    before = namespace.incarnations("pole")

    first.kill()
    until("the second has taken over", lambda: leads(second))
    namespace.patch("pole", learners=2)
    namespace.wait("galaruns", "pole", lambda run: run["status"]["ready"] == "2/2", what="the second adds a learner")
    first.start()
    until("the first answers", lambda: first.get("/metrics"))
    assert not leads(first)

    assert second.stop() == 0
    until("the first leads again", lambda: leads(first))
    lease = namespace.get("leases", "gala-operator")
    assert lease["spec"]["holderIdentity"] == first.log.stem
    seen = namespace.status("pole")["steps"]
    namespace.wait("galaruns", "pole", lambda run: run["status"]["steps"] > seen, what="the steps rise in the status")
    assert namespace.incarnations("pole")["pole-0"] == before["pole-0"]
    assert first.stop() == 0


@pytest.mark.timeout(1150, func_only=True)
def test_a_run_trains_to_its_end_through_takeovers_and_absences_of_the_api_server_and_the_operator(
    namespace, slow_pole, make_operator, until
):
    start_under_two_operators(namespace, slow_pole, make_operator, until)
    operator = make_operator()  # one with a lease would exit without its API server
    operator.start()
    namespace.wait_state("pole", "Running")
    stop_the_api_server(namespace, operator, until)
    kill_and_upgrade(namespace, operator, until)
    finish_without_the_operator(namespace, operator, until)
