"""The `scene` fixture: a run and its observed state, for tests of `decide`."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import Any

import pytest

from api_objects import START, run_object
from gala import names
from gala.formats.pod_status import LearnerState
from gala_operator.actions import Actions
from gala_operator.observed import (
    ANNOTATION_RELEASED,
    LearnerProgress,
    Observed,
    ObservedChild,
    ObservedPod,
    ResultsProgress,
    Silence,
    SupervisorReport,
)
from gala_operator.reconcile.decide import decide
from gala_operator.settings import OperatorSettings


class RunScenario:
    """A run called pong. Times are seconds since its creation."""

    def __init__(self, **spec: Any) -> None:
        self.settings = OperatorSettings()
        self.run = dataclasses.replace(run_object(**{"learners": 3, **spec}), created=START)
        self.pods: dict[str, ObservedPod] = {}
        self.children: dict[str, ObservedChild] = {}
        self.progress: dict[int, LearnerProgress] = {}
        self.results: ResultsProgress | None = None
        self.disrupted_pods: dict[str, ObservedPod] = {}
        self.supervisors: dict[str, SupervisorReport] = {}
        self.silences: dict[int, Silence] = {}
        self.silent_pods: frozenset[str] = frozenset()
        self.is_quota_wanted = False
        self.seconds = 0.0

    @property
    def status(self) -> Mapping[str, Any]:
        return self.run.status

    @property
    def now(self) -> datetime:
        return START + timedelta(seconds=self.seconds)

    def at(self, seconds: float) -> datetime:
        return START + timedelta(seconds=seconds)

    @property
    def per_pod(self) -> int:
        return int(self.run.document["spec"].get("worker", {}).get("learnersPerPod", 1))

    @property
    def volume(self) -> Mapping[str, Any]:
        return self.run.document["spec"].get("checkpoint", {}).get("volume", {})

    @property
    def has_claims(self) -> bool:
        return not self.volume.get("ephemeral") and bool(self.volume or "storage" not in self.status)

    def pod_of(self, rank: int) -> ObservedPod:
        return self.pods[f"pong-{rank - rank % self.per_pod}"]

    def condition(self, type_: str) -> dict[str, Any]:
        return next((entry for entry in self.status["conditions"] if entry["type"] == type_), {})

    def entry(self, rank: int) -> dict[str, Any]:
        return next(entry for entry in self.status["learnerStatuses"] if entry["rank"] == rank)

    def edit(self, **spec: Any) -> None:
        """Change the spec, which starts a new generation."""
        document = copy.deepcopy(dict(self.run.document))
        document["spec"] |= spec
        self.run = dataclasses.replace(self.run, document=document, generation=self.run.generation + 1)

    def pod(self, rank: int | None, **fields: Any) -> ObservedPod:
        """Change a pod, or create one that is running and ready."""
        name = "pong-results" if rank is None else f"pong-{rank}"
        if name in self.pods:
            self.pods[name] = dataclasses.replace(self.pods[name], **fields)
            return self.pods[name]
        defaults: dict[str, Any] = {
            "name": name,
            "uid": f"uid-{name}",
            "run_uid": self.run.uid,
            "role": names.ROLE_RESULTS if rank is None else names.ROLE_ACTOR_LEARNER,
            "rank": rank,
            "attempt": 0,
            "plan_epoch": int(self.status.get("epoch", 0)),
            "created": self.now,
            "deleting": False,
            "phase": "Running",
            "ready": True,
            "ip": f"10.0.0.{200 if rank is None else rank}",
            "temporary_output": not self.has_claims,
        }
        self.pods[name] = ObservedPod(**{**defaults, **fields})
        return self.pods[name]

    def fail(self, rank: int | None, **fields: Any) -> ObservedPod:
        """Make a pod fail by itself."""
        how = {"exit_code": 1, "termination_reason": "Error", "termination_message": "Traceback\nValueError: no"}
        return self.pod(rank, **{"phase": "Failed", "ready": False, "finished_at": self.now, **how, **fields})

    def evict(self, rank: int | None, *, removed: bool = False) -> None:
        """Evict a pod. It is terminating, or already `removed`."""
        cause = {"termination_reason": "EvictionByEvictionAPI", "termination_message": "Eviction API: evicting"}
        pod = self.pod(rank, deleting=True, disrupted=True, **cause)
        if removed:
            self.disrupted_pods[pod.name] = self.pods.pop(pod.name)

    def place(self, *nodes: str) -> RunScenario:
        """Put the pods, in the order of their creation, on these nodes and on the run's volumes."""
        for pod, node in zip(list(self.pods.values()), nodes, strict=True):
            claim = self.volume.get("claimName", pod.name) if self.has_claims else None
            self.pod(pod.rank, node=node, claim=claim, temporary_output=claim is None)
        return self

    def lose(self, *nodes: str, silent: bool = True) -> None:
        """Mark the ready pods of these nodes, as the node controller does. With `silent`, they answer no poll."""
        for pod in list(self.pods.values()):
            if pod.node in nodes and pod.ready:
                self.pod(pod.rank, ready=False, marked_time=self.now)
                self.silent_pods |= {pod.uid} if silent else set()

    def answer(self, rank: int, **fields: Any) -> None:
        """Set the learner's response to /status."""
        defaults: dict[str, Any] = {
            "rank": rank,
            "pod_uid": self.pod_of(rank).uid,
            "state": "training",
            "epoch": int(self.status.get("epoch", 0)),
            "steps": 100,
            "global_steps": 300,
            "steps_per_second": 10.0,
            "mean_return": 1.0,
            "in_peers": (0,),
        }
        self.progress[rank] = LearnerProgress(**{**defaults, **fields})

    def supervise(self, rank: int, state: str = "running", **fields: Any) -> None:
        """Change a rank in its supervisor's response to /status. Its failures stay as they were."""
        pod = self.pod_of(rank)
        before = self.supervisors.get(pod.name)
        learners = dict(before.learners) if before is not None and before.pod_uid == pod.uid else {}
        learner = learners.get(rank, LearnerState(rank=rank, state=state))
        learners[rank] = dataclasses.replace(learner, **{"state": state, "ready": state == "running", **fields})
        epoch = int(self.status.get("epoch", 0))
        self.supervisors[pod.name] = SupervisorReport(pod_uid=pod.uid, epoch=epoch, learners=learners)

    def answer_results(self, state: str = "ready", score: float | None = 9.5, message: str = "", **more: Any) -> None:
        """Set the results pod's response to /status."""
        card = {"globalSteps": 300, "averaged": [0, 1, 2], "evaluation": {"greedy": {"meanReturn": score}}}
        self.results = ResultsProgress(
            pod_uid=self.pods["pong-results"].uid, state=state, message=message, card=card, sha256="ab" * 32, **more
        )

    def decide(self, after: float = 0.0) -> Actions:
        """Advance the time and return the actions, without performing any."""
        self.seconds += after
        observed = Observed(
            pods=tuple(self.pods.values()),
            children=tuple(self.children.values()),
            progress=self.progress,
            results=self.results,
            disrupted_pods=self.disrupted_pods,
            supervisors=self.supervisors,
            silences=self.silences,
            silent_pods=self.silent_pods,
            is_quota_wanted=self.is_quota_wanted,
        )
        return decide(self.run, observed, self.now, self.settings)

    def step(self, after: float = 0.0) -> Actions:
        """Like `decide`, but apply the children and the status. Pods are left unchanged."""
        actions = self.decide(after)
        for manifest in actions.apply:
            metadata = manifest["metadata"]
            self.children[f"{manifest['kind']}/{metadata['name']}"] = ObservedChild(
                kind=manifest["kind"],
                name=metadata["name"],
                owner_uid=metadata["ownerReferences"][0]["uid"],
                annotations=metadata["annotations"],
                uid=f"{metadata['name']} of {self.seconds}",
                created=self.now,
                node="its first node",
                run_uid=metadata["labels"][names.LABEL_RUN_UID],
            )
        if actions.final_status is not None:
            self.children["ConfigMap/pong-plan"].annotations[names.ANNOTATION_FINAL_STATUS] = actions.final_status
        for name in actions.mark_released:
            self.children[f"PersistentVolumeClaim/{name}"].annotations[ANNOTATION_RELEASED] = "true"
        for kind, name in actions.adopt:
            objects, key = (self.pods, name) if kind == "Pod" else (self.children, f"{kind}/{name}")
            objects[key] = dataclasses.replace(objects[key], owner_uid=self.run.uid, is_orphan=False)
        self.run = dataclasses.replace(self.run, status=copy.deepcopy(dict(actions.status)))
        return actions

    def create(self) -> RunScenario:
        """Advance until all learners' pods are running, but none is ready."""
        self.step()
        for rank in range(0, self.run.document["spec"]["learners"], self.per_pod):
            self.pod(rank, ready=False)
        self.step(after=20)
        return self

    def start(self) -> RunScenario:
        """Advance until all learners are ready and connected."""
        self.step()
        for rank in range(self.run.document["spec"]["learners"]):
            self.pod(rank - rank % self.per_pod)
            if self.per_pod > 1:
                self.supervise(rank)
            self.answer(rank)
        self.step(after=20)
        return self

    def finish(self) -> RunScenario:
        """Advance until all learners have finished and the results pod is running."""
        for rank in range(self.run.document["spec"]["learners"]):
            self.answer(rank, state="finished")
        self.step()
        self.pod(None)
        self.step()
        return self

    def end(self) -> RunScenario:
        """Advance until the run has succeeded."""
        self.finish()
        self.answer_results()
        self.step()
        return self


def idle(actions: Actions) -> bool:
    """Return whether the actions do nothing but write the status."""
    return (actions.apply, actions.create, actions.delete, actions.annotate, actions.requests) == ((),) * 5


@pytest.fixture
def scene() -> Callable[..., RunScenario]:
    """A function that creates a run; keyword arguments are fields of its spec."""
    return RunScenario
