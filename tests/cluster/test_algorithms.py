"""Every algorithm on a real cluster: each learns to the end, and survives the loss of an essential rank.

The examples' scores on CartPole are tested without a cluster, in tests/worker/end_to_end.
"""

import json
from typing import Any

import pytest

from gala import names
from live_cluster import PROJECT, wait_for

TRAINERS = PROJECT / "docs/trainers.md"
RUN = "pole"


def list_roles(namespace, run: str) -> list[str]:
    """Return the roles of the run's pods, by rank and then the results pod's."""
    return [pod["metadata"]["labels"]["gala.dev/role"] for _, pod in sorted(namespace.pods(run).items())]


@pytest.mark.timeout(800, func_only=True)
@pytest.mark.usefixtures("operator")
def test_a3c_and_a_ppo_ring_that_loses_a_learner_learn_from_apply_to_the_final_model(namespace, levers, wait_learned):
    ring = levers("ppo", algorithm="GALA-PPO", hyperparameters={"rolloutLength": 32, "learningRate": 0.003})
    ring["spec"]["environment"] |= {"independent": True, "processes": 2}
    namespace.apply(ring, levers("a3c", algorithm="A3C", learners=3))
    for run in ("ppo", "a3c"):
        namespace.wait_state(run, "Running")
    namespace.wait("galaruns", "ppo", lambda found: found["status"].get("steps", 0) >= 300, what="300 steps")
    lives = namespace.incarnations("ppo")
    namespace.kubectl("delete", "pod", "ppo-1", "--force", "--grace-period=0", "--wait=false")
    namespace.wait_replaced("ppo-1", lives["ppo-1"][0])
    start = namespace.start_event("ppo-1")
    assert (start["event"], start["globalSteps"] > 0) == ("joined", True)
    assert namespace.incarnations("ppo")["ppo-0"] == lives["ppo-0"]

    def mixes_within_updates() -> bool:
        """Only a rolling window mixes more than once per update."""
        file = f"{names.OUTPUT_MOUNT}/ppo/learner-0/{names.METRICS_FILE}"
        found = namespace.kubectl("exec", "ppo-0", "--", "grep", '"kind": "train".*}$', file, check=False)
        return any(each["gossip"]["mixes"] > each["updates"] for each in map(json.loads, found.splitlines()))

    wait_for("the ring has mixed more often than it has updated", mixes_within_updates, 200)
    for run in ("ppo", "a3c"):
        wait_learned(run)
    ppo, a3c = namespace.finish("ppo", "a3c")

    assert (ppo["finalModel"]["averaged"], a3c["finalModel"]["averaged"]) == ([0, 1], [0])
    for status in (ppo, a3c):
        assert status["finalModel"]["meanReturn"] == 16
    assert {learner["failures"] for learner in (ppo["learnerStatuses"][0], *a3c["learnerStatuses"])} == {0}
    assert list_roles(namespace, "ppo") == ["actor-learner", "actor-learner", "results"]
    assert list_roles(namespace, "a3c") == ["server", "actor-learner", "actor-learner", "results"]


@pytest.mark.usefixtures("operator")
def test_the_documented_trainer_comes_from_a_config_map_and_trains(namespace, slow_pole):
    code = TRAINERS.read_text().partition("# line.py\n")[2].partition("```")[0]
    run = slow_pole(
        "line", algorithm="GALA", trainer={"id": "line:Line"}, totalSteps=60_000, gossip={"maxStaleness": 0}
    )
    del run["spec"]["environment"]
    files = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "environments"}}
    namespace.apply({**files, "data": {"line.py": code}}, run)
    status = namespace.wait_succeeded("line")
    assert -0.01 < status["finalModel"]["meanReturn"] <= 0
    assert status["finalModel"]["averaged"] == [0, 1]
    assert " line:Line " in namespace.kubectl("get", "galarun", "line"), "shown in the environment's column"


def progressing(status: dict[str, Any]) -> dict[str, Any]:
    return next((c for c in status.get("conditions", []) if c["type"] == "Progressing"), {})


# The state that the replaced rank continues from, as the status names it; hyperparameters for quick updates; the roles.
ALGORITHMS = {
    "IMPALA": ("checkpoint", {"rolloutLength": 10, "batchRollouts": 2}, ["learner", "actor"]),
    "A2C": ("state", {"rolloutLength": 10}, ["actor-learner", "actor-learner"]),
}


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(600, func_only=True)
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_the_others_wait_for_a_killed_essential_learner_and_the_run_continues(
    namespace, levers, wait_learned, until, algorithm
):
    if not namespace.cluster.node:
        pytest.skip("needs access to the node")
    source, hyperparameters, roles = ALGORITHMS[algorithm]
    namespace.apply(
        levers(
            RUN,
            algorithm=algorithm,
            hyperparameters=hyperparameters,
            checkpoint={"everySteps": 200, "volume": {"size": "1Gi"}},
        )
    )
    namespace.wait_condition(RUN, "RingFormed", "Formed", 150)
    namespace.wait("galaruns", RUN, lambda found: found["status"].get("steps", 0) >= 600, what="600 steps")
    before, lives = namespace.status(RUN), namespace.incarnations(RUN)

    namespace.kill_container(f"{RUN}-0")
    status = namespace.wait(
        "galaruns",
        RUN,
        lambda found: found["status"] if progressing(found["status"]).get("reason") == "EssentialLearnerAway" else None,
        what="the status says that the others wait",
    )
    assert status["state"] == "Degraded"
    assert f"{RUN}-0" in status["message"]
    assert source in status["message"]
    assert progressing(status)["status"] == "False"
    until("another learner says that it waits", lambda: namespace.worker_status(f"{RUN}-1").get("state") == "waiting")

    def trains_again(found: dict[str, Any]) -> bool:
        now = found["status"]
        return now["state"] == "Running" and progressing(now)["reason"] == "Training" and now["steps"] > before["steps"]

    namespace.wait("galaruns", RUN, trains_again, 150, f"the steps rise beyond {before['steps']}")
    namespace.wait_condition(RUN, "RingFormed", "Formed")
    after = namespace.incarnations(RUN)
    assert after[f"{RUN}-0"][0] != lives[f"{RUN}-0"][0]
    assert after[f"{RUN}-1"] == (lives[f"{RUN}-1"][0], 0)
    assert [learner["failures"] for learner in namespace.status(RUN)["learnerStatuses"]] == [1, 0]
    if algorithm == "IMPALA":
        start = namespace.start_event(f"{RUN}-0")
        assert start["event"] == "resumed"
        assert start["globalSteps"] >= 500

    wait_learned(RUN)
    [status] = namespace.finish(RUN)
    assert status["finalModel"]["meanReturn"] == 16
    assert status["finalModel"]["averaged"] == ([0] if algorithm == "IMPALA" else [0, 1])
    assert list_roles(namespace, RUN) == [*roles, "results"]
