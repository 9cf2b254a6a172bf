"""A state machine in which users release claims, and delete, restore and recreate a run of the same name.

Its workers reuse any final model on their claim that has the run's uid, as those of 0.6.0 do, which runs may pin.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from action_names import finalized
from gala import names
from gala_operator.kinds import CLAIM, POD
from gala_operator.observed import ANNOTATION_RELEASED, ResultsProgress
from gala_operator.reconcile.decide import decide
from simulated_cluster import SimulatedCluster

pytestmark = pytest.mark.slow


class ClusterWithClaims(SimulatedCluster):
    """A cluster with owners, a garbage collector, and the content of the claims."""

    def __init__(self, learners):
        super().__init__(learners, 1, "Running", 2, "GALA-A2C", True)
        self.trainings = {}
        """By claim: the name of the training whose checkpoints it has."""
        self.models = {}
        """By claim: the run's uid in the card of its final model, and that model's training."""
        self.training = None
        """That of the last learner to start."""
        self.hosts = set()

    def create(self, manifest):
        name = manifest["metadata"]["name"]
        if name not in self.pods:
            super().create(manifest)
            [claim] = [
                each["persistentVolumeClaim"] for each in manifest["spec"]["volumes"] if "persistentVolumeClaim" in each
            ]
            self.replace(name, owner_uid=self.run.uid, claim=claim["claimName"])
            if self.pods[name].rank is not None:  # it resumes from its claim or a neighbour, or else starts over
                self.training = self.trainings[name] = next(iter(self.trainings.values()), f"training {self.made}")

    def make_model(self, pod):
        if self.models.get(pod.claim, [None])[0] != pod.run_uid and not self.has_ended:
            self.models[pod.claim] = pod.run_uid, self.training
        card, model = {"evaluation": {"greedy": {"meanReturn": 9.5}}}, self.models.get(pod.claim, [None])[-1]
        return ResultsProgress(pod_uid=pod.uid, state="ready", card=card, sha256=model)

    def results(self):
        return super().results() and self.make_model(self.pods["pong-results"])

    def progress(self, pod):
        hosted = self.make_model(pod) if pod.ip in self.hosts else ResultsProgress(pod_uid=pod.uid, state="idle")
        return replace(super().progress(pod), results=hosted if pod.uid in self.finished else None)

    def carry_out(self, actions, *, dies=False):
        self.hosts |= set(finalized(actions))
        for kind, name in actions.adopt:
            objects, key = (self.pods, name) if kind == POD else (self.children, (kind, name))
            if kind != CLAIM or ANNOTATION_RELEASED not in objects[key].annotations:
                objects[key] = replace(objects[key], owner_uid=self.run.uid, is_orphan=False)
        for name in actions.mark_released:
            self.annotate((CLAIM, name), ANNOTATION_RELEASED, "true")
        if actions.final_status is not None:
            self.annotate(("ConfigMap", "pong-plan"), names.ANNOTATION_FINAL_STATUS, actions.final_status)
        super().carry_out(replace(actions, annotate=()), dies=dies)

    def annotate(self, key, name, value):
        self.children[key] = replace(self.children[key], annotations={**self.children[key].annotations, name: value})

    def recreate(self, *, orphans):
        """Delete the run, with its objects unless it `orphans` them, and create another of its name."""
        for objects in (self.pods, self.children):
            for key, each in list(objects.items()):
                if orphans:
                    objects[key] = replace(each, owner_uid=None, is_orphan=True)
                elif each.owner_uid is not None:
                    del objects[key]
        for content in (self.trainings, self.models):
            for name in [name for name in content if (CLAIM, name) not in self.children]:
                del content[name]
        self.run = replace(self.run, uid=f"{self.run.uid}+", status={}, generation=1, created=self.now)


class RunsOfOneName(RuleBasedStateMachine):
    @initialize(learners=st.integers(1, 2), ends=st.booleans())
    def begin(self, learners, ends):
        self.cluster = ClusterWithClaims(learners)
        self.released = set()
        self.kept_model = None
        """The model on the results claim, once that is released."""
        self.finish() if ends else self.settle()

    @rule(dies=st.booleans())
    def reconcile(self, dies):
        cluster = self.cluster
        cluster.carry_out(decide(cluster.run, cluster.observed(), cluster.now, cluster.settings), dies=dies)
        cluster.advance()
        cluster.now += timedelta(seconds=1)

    @rule()
    def settle(self):
        self.cluster.settle()
        assert self.cluster.run.status["state"] in ("Running", "Succeeded")

    @rule()
    def finish(self):
        self.settle()
        self.cluster.finished |= {pod.uid: self.cluster.total_steps for pod in self.cluster.learners()}
        self.settle()
        assert self.cluster.run.recorded.condition("ModelAvailable").is_true

    @rule(name=st.sampled_from(["pong-results", "pong-0", "pong-1"]), annotates=st.booleans())
    def release(self, name, annotates):
        """Without the annotation, the operator has to see the release before a restore."""
        cluster = self.cluster
        if (claim := cluster.children.get((CLAIM, name))) is not None and not claim.is_orphan:
            cluster.children[CLAIM, name] = replace(claim, owner_uid=None, is_orphan=True)
            self.released.add(name)
            self.kept_model = cluster.models.get(name) if name == "pong-results" else self.kept_model
            cluster.annotate((CLAIM, name), ANNOTATION_RELEASED, "true") if annotates else self.reconcile(False)

    @rule(orphans=st.booleans())
    def recreate(self, orphans):
        self.cluster.recreate(orphans=orphans)

    @rule()
    def keep_the_model_and_train_again(self):
        self.release("pong-results", annotates=False)
        self.recreate(orphans=False)
        self.finish()

    @invariant()
    def a_runs_model_comes_from_its_own_learners(self):
        if (model := self.cluster.run.recorded.final_model) is not None:
            assert model.sha256 == self.cluster.training

    @invariant()
    def a_released_claim_survives(self):
        assert all(self.cluster.children[CLAIM, name].owner_uid is None for name in self.released)
        assert self.kept_model in (None, self.cluster.models.get("pong-results"))


TestRunsOfOneName = RunsOfOneName.TestCase
TestRunsOfOneName.settings = settings(
    max_examples=25,
    stateful_step_count=12,
    deadline=None,
    suppress_health_check=list(HealthCheck),
    derandomize=True,
    database=None,
)
