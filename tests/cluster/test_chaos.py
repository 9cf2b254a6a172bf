"""Chaos test: random learners and the operator are killed, and the run still succeeds.

There is one strike every ten seconds, or fewer on a slow machine. GALA_CHAOS_STRIKES sets their number.
"""

import itertools
import os
import random
import time
from dataclasses import dataclass, field
from typing import Any

import pytest

RUN = "pole"
LEARNERS = 3
STRIKES = int(os.environ.get("GALA_CHAOS_STRIKES", "9"))
SECONDS_BETWEEN = 10.0
SECONDS_BETWEEN_POLLS = 1.0


@dataclass
class Incarnation:
    """One pod of a learner, with the learner's step count at its start and at the last poll."""

    first: int | None = None
    last: int = 0


@dataclass
class ChaosMonkey:
    """Observes the learners and kills them."""

    namespace: Any
    incarnations: list[dict[str, Incarnation]] = field(default_factory=lambda: [{} for _ in range(LEARNERS)])
    """For each rank, by pod uid, oldest first."""
    ended: set[str] = field(default_factory=set)
    """Uids of the killed pods. The API may lag behind, and no pod must be killed twice."""
    deleted: list[int] = field(default_factory=lambda: [0] * LEARNERS)
    killed: list[int] = field(default_factory=lambda: [0] * LEARNERS)

    def list_pods(self) -> dict[str, Any]:
        """Return the pods that have a node. One that avoids the only node is replaced without ever having started."""
        return {name: pod for name, pod in self.namespace.pods(RUN).items() if pod["spec"].get("nodeName")}

    def poll(self) -> None:
        for pod in self.list_pods().values():
            rank, uid = pod["metadata"]["labels"].get("gala.dev/rank"), pod["metadata"]["uid"]
            if rank is None or uid in self.ended:
                continue  # requests go by name, so a dead pod's successor might answer
            incarnation = self.incarnations[int(rank)].setdefault(uid, Incarnation())
            name = pod["metadata"]["name"]
            status = self.namespace.worker_status(name, seconds=2.0)
            if status.get("state") in ("training", "waiting"):
                incarnation.last = status["steps"]
                if incarnation.first is None:
                    # Not from /status: the learner has already taken some steps at the first poll.
                    incarnation.first = self.namespace.start_event(name)["steps"]

    def kill(self, rank: int, by_signal: bool) -> bool:
        """Kill the learner's process on the node, or force-delete its pod. Return False if it has no live pod."""
        name = f"{RUN}-{rank}"
        pod = self.list_pods().get(name)
        if pod is None or pod["metadata"]["uid"] in self.ended or pod["status"]["phase"] not in ("Pending", "Running"):
            return False
        self.ended.add(pod["metadata"]["uid"])
        self.incarnations[rank].setdefault(pod["metadata"]["uid"], Incarnation())
        states = [status.get("state", {}) for status in pod["status"].get("containerStatuses", [])]
        if by_signal and any("running" in state for state in states):
            self.namespace.kill_container(name)
            self.killed[rank] += 1
        else:
            self.namespace.kubectl("delete", "pod", name, "--force", "--grace-period=0", "--wait=false")
            self.deleted[rank] += 1
        return True

    def count_steps(self) -> tuple[int, int]:
        """Return the steps of killed incarnations that their successors lack, and all steps of those incarnations."""
        lost = taken = 0
        for incarnations in self.incarnations:
            seen = [each for each in incarnations.values() if each.first is not None]
            for killed, successor in itertools.pairwise(seen):
                assert successor.first >= killed.first, "a successor starts with fewer steps than its predecessor did"
                lost += max(0, killed.last - successor.first)
                taken += killed.last - killed.first
        return lost, taken


def operator_pod(namespace) -> str:
    selector = "app.kubernetes.io/name=gala-operator,app.kubernetes.io/component=operator"
    name: str = namespace.items("pods", selector)[0]["metadata"]["name"]
    return name


@pytest.mark.timeout(1200, func_only=True)
def test_a_run_survives_the_killing_of_random_learners_and_of_the_operator(namespace, slow_pole, deployed, until):
    if not namespace.cluster.node:
        pytest.skip("needs access to the node")
    deployed("controller.restartSecondsMax=4")
    checkpoints = {"everySteps": 200, "volume": {"size": "1Gi"}}
    pace = {"STEP_SECONDS": "0.05"}
    namespace.apply(
        slow_pole(RUN, env=pace, learners=LEARNERS, checkpoint=checkpoints, runPolicy={"backoffLimit": 100})
    )
    namespace.wait_state(RUN, "Running", seconds=240)
    monkey, rng = ChaosMonkey(namespace), random.Random(5)

    strike_at = time.monotonic() + SECONDS_BETWEEN
    for strike in range(STRIKES):
        while time.monotonic() < strike_at:
            monkey.poll()
            time.sleep(SECONDS_BETWEEN_POLLS)
        # The victim may depend on the machine's speed: a learner that is being replaced cannot be killed again.
        until("there is a learner to kill", lambda strike=strike: monkey.kill(rng.randrange(LEARNERS), strike % 2 == 0))
        strike_at = time.monotonic() + SECONDS_BETWEEN
        if strike in (STRIKES // 3, 2 * STRIKES // 3):
            namespace.kubectl("delete", "pod", operator_pod(namespace), "--force", "--grace-period=0", "--wait=false")

    def replaced() -> bool:
        uids = {pod["metadata"]["uid"] for pod in monkey.list_pods().values()}
        return len(uids) == LEARNERS and not uids & monkey.ended

    # Wait for the last victim's replacement too, so that its failure is in the status.
    until("every learner that was killed has a successor", replaced)
    status = namespace.wait_state(RUN, "Running")
    monkey.poll()
    # Each learner was replaced exactly once per kill, and only killed processes count as its failures.
    replacements = [len(incarnations) - 1 for incarnations in monkey.incarnations]
    assert replacements == [a + b for a, b in zip(monkey.killed, monkey.deleted, strict=True)]
    assert [learner["failures"] for learner in status["learnerStatuses"]] == monkey.killed
    lost, taken = monkey.count_steps()
    kills = f"{sum(monkey.killed)} processes and {sum(monkey.deleted)} pods"
    print(f"{kills} killed; {lost} of their {taken} steps lost")  # noqa: T201 -- with pytest -rP
    assert min(sum(monkey.killed), sum(monkey.deleted)) > 0, kills
    assert taken > 0, "no killed incarnation was seen to train"
    assert lost <= taken

    total = status["steps"] + 1
    namespace.patch(RUN, totalSteps=total)
    status = namespace.wait_succeeded(RUN)
    assert status["finalModel"]["globalSteps"] >= total
    assert status["finalModel"]["averaged"] == list(range(LEARNERS))
