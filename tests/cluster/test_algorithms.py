"""Every algorithm on a real cluster: each learns to the end, and survives the loss of an essential rank.

The examples' scores on CartPole are tested without a cluster, in tests/worker/end_to_end.
"""

import json
from typing import Any

import pytest

from gala import names
from live_cluster import PROJECT, wait_for

TRAINERS = PROJECT / "docs/reference/trainers.md"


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


# By run: the state that the replaced rank continues from, as the status names it; hyperparameters for quick updates.
ESSENTIAL = {
    "impala": ("checkpoint", {"rolloutLength": 10, "batchRollouts": 2}),
    "a2c": ("state", {"rolloutLength": 10}),
}


def kill_essential_learner(namespace, run: str, source: str) -> None:
    """Kill rank 0, and check that the status and the other learner report the wait."""
    namespace.kill_container(f"{run}-0")
    status = namespace.wait(
        "galaruns",
        run,
        lambda found: found["status"] if progressing(found["status"]).get("reason") == "EssentialLearnerAway" else None,
        what=f"the status of {run} says that the others wait",
    )
    assert status["state"] == "Degraded"
    assert f"{run}-0" in status["message"]
    assert source in status["message"]
    assert progressing(status)["status"] == "False"
    wait_for(f"{run}-1 says that it waits", lambda: namespace.worker_status(f"{run}-1").get("state") == "waiting")


def wait_recovered(namespace, run: str, steps: int, lives: dict[str, tuple[str, int]]) -> None:
    """Wait until the run trains beyond `steps`, and check that only rank 0 was replaced since `lives`."""

    def trains_again(found: dict[str, Any]) -> bool:
        now = found["status"]
        return now["state"] == "Running" and progressing(now)["reason"] == "Training" and now["steps"] > steps

    namespace.wait("galaruns", run, trains_again, what=f"the steps of {run} rise beyond {steps}")
    namespace.wait_condition(run, "RingFormed", "Formed")
    after = namespace.incarnations(run)
    assert after[f"{run}-0"][0] != lives[f"{run}-0"][0]
    assert after[f"{run}-1"] == (lives[f"{run}-1"][0], 0)
    assert [learner["failures"] for learner in namespace.status(run)["learnerStatuses"]] == [1, 0]


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(750, func_only=True)
def test_impala_and_a2c_wait_for_a_killed_essential_learner_and_continue(namespace, levers, wait_learned):
    if not namespace.cluster.node:
        pytest.skip("needs access to the node")
    checkpoint = {"everySteps": 200, "volume": {"size": "1Gi"}}
    for run, (_, hyperparameters) in ESSENTIAL.items():
        namespace.apply(levers(run, algorithm=run.upper(), hyperparameters=hyperparameters, checkpoint=checkpoint))
    before = {}
    for run, (source, _) in ESSENTIAL.items():
        namespace.wait_condition(run, "RingFormed", "Formed")
        namespace.wait("galaruns", run, lambda found: found["status"].get("steps", 0) >= 600, what="600 steps")
        before[run] = namespace.status(run)["steps"], namespace.incarnations(run)
        kill_essential_learner(namespace, run, source)
    for run in ESSENTIAL:
        wait_recovered(namespace, run, *before[run])
        wait_learned(run)
    start = namespace.start_event("impala-0")
    assert start["event"] == "resumed"
    assert start["globalSteps"] >= 500

    models = [status["finalModel"] for status in namespace.finish("impala", "a2c")]
    assert [(model["meanReturn"], model["averaged"]) for model in models] == [(16, [0]), (16, [0, 1])]
    assert list_roles(namespace, "impala") == ["learner", "actor", "results"]
    assert list_roles(namespace, "a2c") == ["actor-learner", "actor-learner", "results"]
