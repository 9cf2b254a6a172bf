"""A Hypothesis state machine that runs `decide` against a simulated cluster.

The operator sees each kind of object with a lag, keeps no state between reconciles, and is replaced by other versions.
Pods start late, fail, are disrupted, are deleted and vanish. Their sidecars exit, hang and come back.
"""

from __future__ import annotations

import dataclasses
from datetime import timedelta

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from gala import names
from gala.algorithms import ALGORITHMS
from gala.formats.worker_status import Score
from gala_operator.observed import Observed, ObservedPod, RunObject
from gala_operator.reconcile.decide import decide
from sidecar_states import STATES, WORKER
from simulated_cluster import SimulatedCluster

pytestmark = pytest.mark.slow


class RunLifeCycle(RuleBasedStateMachine):
    """The life cycle of one run."""

    @initialize(
        learners=st.integers(1, 4),
        least=st.integers(1, 2),
        policy=st.sampled_from(["None", "Running", "All"]),
        limit=st.integers(0, 2),
        algorithm=st.sampled_from(["GALA-A2C", "GALA-A2C", "A2C", "IMPALA"]),
        volume=st.booleans(),
        storage=st.sampled_from(["", "", "own", "default"]),
        runs=st.booleans(),
    )
    def begin(
        self, learners: int, least: int, policy: str, limit: int, algorithm: str, volume: bool, storage: str, runs: bool
    ) -> None:
        self.fewest = 1 if ALGORITHMS[algorithm].server_role is None else 2
        learners = max(learners, self.fewest)
        self.cluster = SimulatedCluster(
            learners, min(least, learners), policy, limit, algorithm, volume, storage=storage
        )
        self.cluster.edit({"worker": WORKER})
        if runs:
            self.cluster.settle()
        self.history = [self.snapshot()]
        self.seen = [0, 0, 0]
        self.steps = 0

    def snapshot(self) -> tuple[RunObject, Observed]:
        return self.cluster.run, self.cluster.observed()

    def remember(self) -> None:
        self.steps += 1
        self.history.append(self.snapshot())

    @rule(lag=st.tuples(st.integers(0, 3), st.integers(0, 3), st.integers(0, 3)), dies=st.booleans())
    def reconcile(self, lag: tuple[int, int, int], dies: bool) -> None:
        """Reconcile what the watches have delivered. Each watch lags independently, and none goes backwards."""
        newest = len(self.history) - 1
        self.seen = [max(seen, newest - behind) for seen, behind in zip(self.seen, lag, strict=True)]
        run, pods, children = (self.history[index] for index in self.seen)
        observed = dataclasses.replace(pods[1], children=children[1].children)
        # Deletions are checked against the newest spec, so the run must not lag behind it.
        run_object = dataclasses.replace(self.cluster.run, status=run[0].status)
        if self.cluster.has_ended:  # the API server refuses a write that is based on an earlier status
            run_object = self.cluster.run
        actions = decide(run_object, observed, self.cluster.now, self.cluster.settings)
        self.cluster.carry_out(actions, dies=dies)
        self.remember()

    @precondition(lambda self: self.cluster.pods)
    @rule(which=st.integers(0, 4))
    def kubelet(self, which: int) -> None:
        names_ = sorted(self.cluster.pods)
        self.cluster.kubelet(names_[which % len(names_)])
        self.remember()

    @rule()
    def kubelets(self) -> None:
        for name in list(self.cluster.pods):
            self.cluster.kubelet(name)
        self.remember()

    @rule(seconds=st.sampled_from([1, 5, 10, 20, 61, 400]))
    def time_passes(self, seconds: int) -> None:
        self.cluster.now += timedelta(seconds=seconds)

    def victims(self) -> list[ObservedPod]:
        """Return the plan's learners that are running."""
        if self.cluster.has_ended or self.cluster.suspended:
            return []
        return [
            pod
            for pod in self.cluster.learners()
            if pod.phase == "Running"
            and not pod.deleting
            and (pod.rank or 0) < self.cluster.spec["learners"]
            and pod.uid not in self.cluster.finished
        ]

    def victim(self, which: int) -> ObservedPod:
        victims = self.victims()
        return victims[which % len(victims)]

    @precondition(lambda self: self.victims() and not self.cluster.finished)
    @rule(which=st.integers(0, 1), reason=st.sampled_from(["OOMKilled", "Error"]), soon=st.booleans())
    def learner_fails(self, which: int, reason: str, soon: bool) -> None:
        """With `soon`, the failure comes before the watch has delivered anything else."""
        pod = self.victim(which)
        self.cluster.end_pod(pod, exit_code=137 if reason == "OOMKilled" else 1, termination_reason=reason)
        self.cluster.failures[pod.rank or 0] = self.cluster.failures.get(pod.rank or 0, 0) + 1
        self.remember()
        if not soon:
            self.reconcile((0, 0, 0), False)

    @precondition(lambda self: self.victims())
    @rule(which=st.integers(0, 3))
    def learner_is_disrupted(self, which: int) -> None:
        self.cluster.end_pod(self.victim(which), exit_code=143, termination_reason="Evicted", disrupted=True)
        self.remember()

    @precondition(lambda self: self.victims())
    @rule(which=st.integers(0, 3), vanishes=st.booleans())
    def learner_is_deleted(self, which: int, vanishes: bool) -> None:
        pod = self.victim(which)
        if vanishes:
            del self.cluster.pods[pod.name]
        else:
            self.cluster.terminate(pod)
        self.remember()

    @precondition(lambda self: not self.cluster.finished)
    @rule()
    def quiet_time(self) -> None:
        """Let everything settle."""
        self.check_that_no_run_waits_without_a_cause()
        self.cluster.check_settled()
        self.remember()
        self.seen = [len(self.history) - 1] * 3

    @precondition(lambda self: self.cluster.pods)
    @rule(which=st.integers(0, 4), state=st.sampled_from(["backing off", *STATES]))
    def sidecar_changes(self, which: int, state: str) -> None:
        pods = list(self.cluster.pods.values())
        self.cluster.sidecars[pods[which % len(pods)].uid] = state
        self.remember()

    def check_that_no_run_waits_without_a_cause(self) -> None:
        """Once all has settled, a run with a finished learner has ended, and any other names a sidecar that is down.

        The pods that their sidecars hold are then let go.
        """
        cluster = self.cluster
        cluster.settle()
        cluster.now += timedelta(minutes=1)
        cluster.settle()
        live = [pod for pod in cluster.pods.values() if pod.is_live]
        if not cluster.has_ended:
            assert not any(pod.uid in cluster.finished and pod.role != names.ROLE_ACTOR for pod in live)
            down = [pod for pod in live if not STATES[cluster.sidecars.get(pod.uid, "healthy")].get("ready")]
            assert not down or any(f"logs {pod.name} -c world" in cluster.run.status["message"] for pod in down)
        for pod in filter(cluster.is_held, live):
            cluster.sidecars[pod.uid] = "restarted"
        cluster.settle()

    @precondition(lambda self: "pong-results" in self.cluster.pods)
    @rule(fails=st.booleans())
    def results_pod_dies(self, fails: bool) -> None:
        pod = self.cluster.pods["pong-results"]
        if pod.phase == "Running" and not pod.deleting:
            self.cluster.end_pod(pod, exit_code=1, termination_reason="Error", disrupted=not fails)
            self.remember()

    @precondition(lambda self: "pong-results" in self.cluster.pods)
    @rule()
    def results_pod_vanishes(self) -> None:
        del self.cluster.pods["pong-results"]
        self.remember()

    def see_everything(self) -> None:
        """Reconcile without lag."""
        self.remember()
        self.reconcile((0, 0, 0), False)

    @precondition(lambda self: not self.cluster.finished and not self.cluster.has_ended)
    @rule(learners=st.integers(1, 4))
    def scale(self, learners: int) -> None:
        learners = max(learners, self.cluster.spec["runPolicy"]["minLearners"], self.fewest)
        self.cluster.edit({"learners": learners})
        if not self.cluster.suspended:
            for rank in list(self.cluster.failures):
                if rank >= learners:
                    del self.cluster.failures[rank]
        self.see_everything()

    @rule(suspend=st.booleans())
    def suspend(self, suspend: bool) -> None:
        if suspend != self.cluster.suspended:
            self.cluster.edit({"runPolicy": {**self.cluster.spec["runPolicy"], "suspend": suspend}})
            self.see_everything()
            if suspend and not self.cluster.has_ended:
                self.cluster.failures.clear()
                self.cluster.finished.clear()

    @rule(total=st.sampled_from([10_000, 20_000]))
    def more_steps(self, total: int) -> None:
        self.cluster.edit({"totalSteps": total})
        self.remember()

    @precondition(lambda self: any(pod.ready for pod in self.victims()))
    @rule(which=st.integers(0, 3))
    def learner_evaluates(self, which: int) -> None:
        self.cluster.scores[self.victim(which).uid] = Score(25.0, 3000 + self.steps)
        self.remember()

    @rule(score=st.sampled_from([None, 20, 30]))
    def another_score_is_asked_for(self, score: int | None) -> None:
        self.cluster.edit({"evaluation": {"everySteps": 500, "stopAtReturn": score}})
        self.remember()

    @rule(version=st.integers(1, 3))
    def operator_is_replaced(self, version: int) -> None:
        """Replace it with another version, which has polled no learner yet and starts with a fresh cache."""
        changes = {"worker_image": f"worker:{version}", "monitoring_namespace": f"m{version}"}
        if "epoch" in self.cluster.run.status:  # the run must keep its storage, or stay without
            changes["default_storage_uri"] = f"s3://bucket{version}" if version > 1 else ""
        self.cluster.settings = dataclasses.replace(self.cluster.settings, **changes)
        self.cluster.asked.clear()
        self.remember()
        self.seen = [len(self.history) - 1] * 3

    @rule()
    def operator_asks(self) -> None:
        self.cluster.asked |= {pod.uid for pod in self.cluster.pods.values() if pod.ready}
        self.remember()

    @precondition(lambda self: any(pod.ready for pod in self.victims()))
    @rule(which=st.integers(0, 3))
    def learner_finishes(self, which: int) -> None:
        if self.steps > 12:
            pod = self.victim(which)
            if pod.ready:
                self.cluster.finished[pod.uid] = self.cluster.total_steps
                self.remember()

    @precondition(lambda self: self.cluster.finished)
    @rule(state=st.sampled_from(["collecting", "storing", "ready", "failed"]))
    def results(self, state: str) -> None:
        self.cluster.results_state = state
        self.remember()

    @invariant()
    def failures_are_never_counted_twice(self) -> None:
        if self.cluster.suspended or self.cluster.has_ended or self.cluster.finished:
            return
        for entry in self.cluster.run.status.get("learnerStatuses", ()):
            assert entry["failures"] <= self.cluster.failures.get(entry["rank"], 0)

    def teardown(self) -> None:
        if not hasattr(self, "cluster"):
            return
        cluster = self.cluster
        cluster.asked |= {pod.uid for pod in cluster.pods.values() if pod.ready}
        if cluster.finished:
            # Every learner that can finish does.
            cluster.results_state = "ready"
        cluster.settle()
        cluster.asked |= {pod.uid for pod in cluster.pods.values() if pod.ready}
        self.check_that_no_run_waits_without_a_cause()
        if not cluster.finished or cluster.has_ended:
            cluster.check_settled()
        before = {pod.uid for pod in cluster.learners() if pod.phase == "Running"}
        cluster.settings = dataclasses.replace(cluster.settings, worker_image="worker:another")
        cluster.settle()
        assert {pod.uid for pod in cluster.learners() if pod.phase == "Running"} == before


TestLife = RunLifeCycle.TestCase
TestLife.settings = settings(
    max_examples=70, stateful_step_count=40, suppress_health_check=list(HealthCheck), derandomize=True, database=None
)
