"""A Hypothesis state machine that runs `decide` against a simulated cluster in which learners share pods.

Pods are seen with a lag, supervisors only when they are polled, and status writes are lost.
"""

from __future__ import annotations

import dataclasses
from datetime import timedelta

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from gala.formats.pod_status import FAILED, RUNNING, STARTING
from gala_operator.observed import ObservedPod
from gala_operator.reconcile.decide import decide
from simulated_shared_cluster import SharedCluster

pytestmark = pytest.mark.slow


class SharedLifeCycle(RuleBasedStateMachine):
    """The life cycle of one run with `learnersPerPod`."""

    @initialize(
        learners=st.integers(2, 5),
        per_pod=st.integers(2, 3),
        least=st.integers(1, 2),
        policy=st.sampled_from(["None", "Running", "All"]),
        limit=st.integers(0, 2),
        algorithm=st.sampled_from(["GALA-A2C", "GALA-A2C", "A2C", "IMPALA"]),
        storage=st.sampled_from(["", "default"]),
    )
    def begin(
        self, learners: int, per_pod: int, least: int, policy: str, limit: int, algorithm: str, storage: str
    ) -> None:
        self.cluster = SharedCluster(per_pod, learners, least, policy, limit, algorithm, False, storage=storage)
        self.cluster.settle()
        self.history = [self.cluster.observed().pods]
        self.seen = 0

    def is_training(self) -> bool:
        return not (self.cluster.has_ended or self.cluster.suspended or self.cluster.finished)

    def catch_up(self) -> None:
        self.cluster.poll()
        self.reconcile(0, False)

    @rule(lag=st.integers(0, 2), dies=st.booleans())
    def reconcile(self, lag: int, dies: bool) -> None:
        cluster = self.cluster
        self.history.append(cluster.observed().pods)
        self.seen = max(self.seen, len(self.history) - 1 - lag)
        observed = dataclasses.replace(cluster.observed(), pods=self.history[self.seen])
        cluster.carry_out(decide(cluster.run, observed, cluster.now, cluster.settings), dies=dies)

    @rule(seconds=st.sampled_from([0, 1, 10, 61]), is_polled=st.booleans())
    def time_passes(self, seconds: int, is_polled: bool) -> None:
        self.cluster.now += timedelta(seconds=seconds)
        for name in list(self.cluster.pods):
            self.cluster.kubelet(name)
        if is_polled:
            self.cluster.poll()

    @precondition(lambda self: self.is_training() and self.cluster.processes(STARTING, RUNNING))
    @rule(which=st.integers(0, 4), is_noticed=st.booleans())
    def learner_crashes(self, which: int, is_noticed: bool) -> None:
        processes = self.cluster.processes(STARTING, RUNNING)
        self.cluster.crash(*processes[which % len(processes)])
        self.cluster.is_exact &= is_noticed
        if is_noticed:
            self.catch_up()

    @precondition(lambda self: self.is_training() and self.cluster.running())
    @rule(which=st.integers(0, 2), how=st.sampled_from(["fails", "evicted", "deleted", "vanishes"]))
    def pod_ends(self, which: int, how: str) -> None:
        cluster = self.cluster
        pod: ObservedPod = cluster.running()[which % len(cluster.running())]
        if how == "fails":
            out = {rank for rank, each in cluster.supervisors[pod.uid].learners.items() if each.state == FAILED}
            cluster.is_exact &= pod.ready
            for rank in set(range(pod.rank or 0, (pod.rank or 0) + cluster.spec["worker"]["learnersPerPod"])) - out:
                cluster.failures[rank] = cluster.failures.get(rank, 0) + 1
            cluster.end_pod(pod, exit_code=137, termination_reason="OOMKilled")
        elif how == "evicted":
            cluster.end_pod(pod, exit_code=143, termination_reason="Evicted", disrupted=True)
        elif how == "deleted":
            cluster.terminate(pod)
        else:
            del cluster.pods[pod.name]

    @precondition(lambda self: self.is_training())
    @rule(learners=st.integers(2, 5))
    def scale(self, learners: int) -> None:
        self.cluster.edit({"learners": learners})
        self.cluster.is_exact &= not self.cluster.failures
        self.reconcile(0, False)

    @precondition(lambda self: not self.cluster.finished)
    @rule(suspend=st.booleans())
    def suspend(self, suspend: bool) -> None:
        self.cluster.edit({"runPolicy": {**self.cluster.spec["runPolicy"], "suspend": suspend}})
        self.cluster.is_exact &= not (suspend and self.cluster.failures)
        self.reconcile(0, False)

    @rule()
    def operator_restarts(self) -> None:
        self.cluster.reports.clear()
        self.cluster.answers.clear()
        self.reconcile(0, False)

    @precondition(lambda self: self.is_training())
    @rule()
    def quiet_time(self) -> None:
        self.cluster.settle()
        self.cluster.check_settled()
        self.reconcile(0, False)

    @precondition(lambda self: self.is_training() and len(self.history) > 6)
    @rule()
    def learners_finish(self) -> None:
        """Those that are training finish; those that are starting or backing off are too late."""
        for pod, rank in self.cluster.processes(RUNNING):
            self.cluster.supervisors[pod.uid].done.add(rank)
            self.cluster.finished[pod.uid] = self.cluster.total_steps

    @invariant()
    def failures_are_never_counted_twice(self) -> None:
        for entry in self.cluster.run.status["learnerStatuses"]:
            assert entry["failures"] <= self.cluster.failures.get(entry["rank"], 0)

    def teardown(self) -> None:
        if not hasattr(self, "history"):
            return
        cluster = self.cluster
        cluster.results_state = "ready"
        cluster.settle()
        if not cluster.finished or cluster.has_ended:
            cluster.check_settled()
        else:
            assert cluster.spec["algorithm"] == "IMPALA", "only actors have finished, or the run would have ended"


TestSharedLife = SharedLifeCycle.TestCase
TestSharedLife.settings = settings(
    max_examples=40, stateful_step_count=30, suppress_health_check=list(HealthCheck), derandomize=True, database=None
)
