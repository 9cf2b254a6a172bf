"""A Hypothesis state machine in which nodes die and return, with the pods and local volumes on them.

The simulated cluster asserts that nothing on a live node is given up, and never the only copy of the training.
"""

from __future__ import annotations

from datetime import timedelta

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from gala_operator.reconcile.decide import decide
from simulated_nodes import NODES, ClusterWithNodes


class NodeLifeCycle(RuleBasedStateMachine):
    """One run on three nodes, of which at least one is alive."""

    @initialize(
        learners=st.integers(2, 3),
        algorithm=st.sampled_from(["GALA-A2C", "GALA-A2C", "A2C", "IMPALA"]),
        volume=st.booleans(),
        storage=st.sampled_from(["", "", "own"]),
        packed=st.sampled_from([False, False, True]),
    )
    def begin(self, learners: int, algorithm: str, volume: bool, storage: str, packed: bool) -> None:
        self.cluster = ClusterWithNodes(learners, 1, "Running", 0, algorithm, volume, storage=storage, packed=packed)
        self.cluster.settle()

    @rule(seconds=st.sampled_from([0, 5, 61]), dies=st.booleans())
    def reconcile(self, seconds: int, dies: bool) -> None:
        cluster = self.cluster
        cluster.now += timedelta(seconds=seconds)
        cluster.advance()
        cluster.carry_out(decide(cluster.run, cluster.observed(), cluster.now, cluster.settings), dies=dies)

    @precondition(lambda self: len(self.cluster.dead) < 2)
    @rule(node=st.sampled_from(NODES))
    def node_dies(self, node: str) -> None:
        self.cluster.die(node)

    @precondition(lambda self: self.cluster.dead)
    @rule(evicts=st.booleans())
    def nodes_return_or_their_pods_are_evicted(self, evicts: bool) -> None:
        if evicts:
            self.cluster.evict()
        else:
            self.cluster.dead.clear()

    @rule()
    def operator_restarts(self) -> None:
        self.cluster.asked.clear()

    @precondition(lambda self: self.cluster.dead)
    @rule()
    def quiet_time(self) -> None:
        self.cluster.settle()

    @rule()
    def learners_finish(self) -> None:
        self.cluster.finished |= {pod.uid: self.cluster.total_steps for pod in self.cluster.learners() if pod.ready}

    def teardown(self) -> None:
        """Without any command the run trains on or succeeds, unless the status says what is kept for its node."""
        if not hasattr(self, "cluster"):
            return
        cluster = self.cluster
        cluster.results_state = "ready"
        cluster.evict()
        cluster.settle()
        if "only copy" in cluster.run.status["message"]:
            assert not cluster.storage
            assert not any(pod.ready and cluster.is_stateful(pod) for pod in cluster.learners())
            cluster.dead.clear()
            cluster.settle()
        if cluster.has_ended:
            assert cluster.run.status["state"] == "Succeeded"
            assert not any(pod.phase == "Running" for pod in cluster.learners())
        else:
            cluster.check_settled()
            assert {pod["name"] for pod in cluster.run.status.get("lostPods", ())} <= {"pong-results"}


TestNodes = pytest.mark.slow(NodeLifeCycle.TestCase)
TestNodes.settings = settings(
    max_examples=40, stateful_step_count=12, suppress_health_check=list(HealthCheck), derandomize=True, database=None
)


def test_the_simulated_loss_of_a_node_costs_a_pod_and_its_claim() -> None:
    cluster = ClusterWithNodes(3, 1, "Running", 0, "GALA-A2C", True, storage="", packed=False)
    cluster.settle()
    began = cluster.now
    cluster.die("a")
    cluster.settle()
    cluster.check_settled()
    assert (cluster.num_forced, cluster.num_given_up) == (1, 1)
    assert max(pod.created for pod in cluster.learners()) - began < timedelta(seconds=75)
