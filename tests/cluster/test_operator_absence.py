"""The operator is killed, stays down, and loses its API server: no learner is affected."""

import json
import re

import pytest


def kill_and_lose_a_pod_and_the_secret(namespace, operator):
    """The next operator adopts the run, replaces both, and restarts no other learner."""
    before = namespace.incarnations("pole")
    [secret] = namespace.items("secrets", "gala.dev/run=pole")

    operator.kill()
    namespace.delete("secret", secret["metadata"]["name"])
    namespace.delete("pod", "pole-1", "--grace-period=1")
    assert namespace.incarnations("pole") == {"pole-0": before["pole-0"]}, "without an operator it is not replaced"

    operator.start()
    namespace.wait_replaced("pole-1", before["pole-1"][0])
    status = namespace.wait_state("pole", "Running")
    assert [learner["failures"] for learner in status["learnerStatuses"]] == [0, 0]
    assert namespace.incarnations("pole")["pole-0"] == before["pole-0"]
    assert namespace.get("secrets", secret["metadata"]["name"])["data"] != secret["data"]


def stop_the_api_server(namespace, operator, until):
    """The operator waits for it, and then catches up."""
    cluster = namespace.cluster
    before = namespace.incarnations("pole")
    process, logged = operator.process, len(operator.log.read_text())

    cluster.service("stop", "apiserver")
    try:
        until("the operator has noticed", lambda: re.search("WARNING|ERROR", operator.log.read_text()[logged:]))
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
    """The next operator completes the run, and its learners accept it and the new token of their Secret."""
    before = namespace.incarnations("pole")
    # The learners get this limit from the operator, and take about ten seconds to reach it.
    total = namespace.worker_status("pole-0")["globalSteps"] + 1000
    namespace.patch("pole", totalSteps=total)
    namespace.wait(
        "configmaps", "pole-plan", lambda plan: json.loads(plan["data"]["plan.json"])["spec"]["totalSteps"] == total
    )
    operator.kill()

    def finished() -> bool:
        return all(namespace.worker_status(f"pole-{rank}").get("state") == "finished" for rank in range(2))

    until("both learners have finished", finished, 180)
    assert namespace.status("pole")["state"] not in ("Succeeded", "Failed")

    operator.start()
    status = namespace.wait_succeeded("pole")
    assert status["finalModel"]["averaged"] == [0, 1]
    after = namespace.incarnations("pole")
    assert {name: after[name] for name in before} == before
    for pod in before:  # one that had refused the operator would be deleted instead
        namespace.wait("pods", pod, lambda found: found["status"]["phase"] == "Succeeded", what=f"{pod} is released")


def leads(operator) -> bool:
    return "galarun_operator_is_leader 1.0" in operator.get("/metrics")


def reconciles(operator) -> float:
    lines = operator.get("/metrics").splitlines()
    return sum(float(line.split()[1]) for line in lines if line.startswith("galarun_operator_reconcile_total{"))


def start_under_two_operators(namespace, stand_in, make_operator, until):
    """One works and the other takes over. Leaves a run of two learners, and no operator."""
    # Uses the default lease duration: an operator exits if a busy machine keeps it from renewing a shorter one.
    first, second = [make_operator(LEADER_ELECTION="true") for _ in range(2)]
    first.start()
    until("the first leads", lambda: leads(first))
    second.start()
    namespace.apply(stand_in("pole", learners=1))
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
    assert namespace.get("leases", "gala-operator")["spec"]["holderIdentity"] == second.log.stem
    assert namespace.incarnations("pole")["pole-0"] == before["pole-0"]
    assert second.stop() == 0


@pytest.mark.timeout(1150, func_only=True)
def test_a_run_trains_to_its_end_through_takeovers_and_absences_of_the_api_server_and_the_operator(
    namespace, stand_in, make_operator, until
):
    start_under_two_operators(namespace, stand_in, make_operator, until)
    operator = make_operator()  # one with a lease would exit without its API server
    operator.start()
    assert "TokenRequired" in namespace.wait_state("pole", "Running")["protections"]
    stop_the_api_server(namespace, operator, until)
    kill_and_lose_a_pod_and_the_secret(namespace, operator)
    finish_without_the_operator(namespace, operator, until)
