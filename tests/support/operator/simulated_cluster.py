"""A simulated cluster for the state machine test of `decide`."""

from __future__ import annotations

import copy
import dataclasses
import json
import re
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from action_names import released
from api_objects import EPHEMERAL, START, run_object
from gala import names
from gala.algorithms import ALGORITHMS
from gala.crd import status_schema
from gala.formats.worker_status import Score
from gala_operator.actions import Actions
from gala_operator.observed import LearnerProgress, Observed, ObservedChild, ObservedPod, ResultsProgress
from gala_operator.reconcile.decide import decide
from gala_operator.settings import OperatorSettings
from sidecar_states import STATES, observe

ENDED = ("Succeeded", "Failed")


STATUS = status_schema.schema()
TYPES = {"object": dict, "array": list, "string": str, "boolean": bool, "integer": int, "number": (int, float)}


def check(value: Any, schema: dict[str, Any], path: str = "status") -> None:
    """Assert that an API server would accept the value without pruning any of it."""
    assert isinstance(value, TYPES[schema["type"]]), path
    if isinstance(value, str):
        assert len(value) <= schema.get("maxLength", len(value)), path
        assert re.search(schema.get("pattern", ""), value), path
    if isinstance(value, dict):
        assert set(schema.get("required", ())) <= set(value), path
        for key, inner in value.items():
            check(inner, schema.get("additionalProperties") or schema["properties"][key], f"{path}.{key}")
    if isinstance(value, list):
        for inner in value:
            check(inner, schema["items"], f"{path}[]")


def idle(actions: Actions) -> bool:
    """Return whether the actions do nothing but write the status."""
    writes = (actions.apply, actions.create, actions.delete, actions.delete_claims, actions.annotate)
    return not any((*writes, actions.requests))


class SimulatedCluster:
    """The true state of the cluster, and the effects of the operator's actions on it."""

    def __init__(
        self,
        learners: int,
        min_learners: int,
        policy: str,
        limit: int,
        algorithm: str,
        volume: bool,
        *,
        storage: str = "",
    ) -> None:
        """`storage` is empty for none, `own` for `spec.storage`, or `default` for the operator's."""
        self.now = START
        self.settings = OperatorSettings(default_storage_uri="s3://all" if storage == "default" else "")
        self.storage = storage
        self.limit = limit
        run_policy = {"backoffLimit": limit, "minLearners": min_learners, "cleanPodPolicy": policy}
        self.essential_ranks = ALGORITHMS[algorithm].essential_ranks
        """Maps the number of learners to the essential ranks."""
        self.has_volume = volume
        # Claims are the default without storage, and none with it.
        checkpoint = ({"volume": {"size": "1Gi"}} if storage else {}) if volume else ({} if storage else EPHEMERAL)
        self.run = run_object(algorithm=algorithm, learners=learners, runPolicy=run_policy, checkpoint=checkpoint)
        if storage == "own":
            self.edit({"storage": {"uri": "s3://own"}})
        self.scores: dict[str, Score] = {}
        """The best score of each pod's worker, by uid."""
        self.pods: dict[str, ObservedPod] = {}
        self.children: dict[tuple[str, str], ObservedChild] = {}
        self.epochs: dict[str, int] = {}
        """Plan epoch of the worker in each pod, by uid."""
        self.finished: dict[str, int] = {}
        """The run's steps at which each finished worker finished, by pod uid."""
        self.asked: set[str] = set()
        """Pods that the present operator has polled."""
        self.failures: dict[int, int] = {}
        """The true number of failed pods of each rank."""
        self.sidecars: dict[str, str] = {}
        """The key in `STATES` of each pod's sidecar, by uid."""
        self.results_state = "collecting"
        self.made = 0
        self.trace: list[str] = []

    @property
    def spec(self) -> dict[str, Any]:
        spec: dict[str, Any] = self.run.document["spec"]  # type: ignore[assignment]
        return spec

    @property
    def total_steps(self) -> int:
        return self.run.parse().spec.total_steps

    @property
    def suspended(self) -> bool:
        return bool(self.spec["runPolicy"].get("suspend"))

    @property
    def has_ended(self) -> bool:
        return self.run.status.get("state") in ENDED

    def edit(self, change: Mapping[str, Any]) -> None:
        document = copy.deepcopy(dict(self.run.document))
        document["spec"] |= change
        self.run = dataclasses.replace(self.run, document=document, generation=self.run.generation + 1)

    def replace(self, name: str, **fields: Any) -> None:
        self.pods[name] = dataclasses.replace(self.pods[name], **fields)

    def learners(self) -> list[ObservedPod]:
        return [pod for pod in self.pods.values() if pod.rank is not None]

    def observed(self) -> Observed:
        return Observed(
            pods=tuple(map(self.with_sidecar, self.pods.values())),
            children=tuple(self.children.values()),
            progress={
                pod.rank: self.progress(pod)
                for pod in self.learners()
                if pod.ready and pod.uid in self.asked and pod.rank is not None
            },
            results=self.results(),
        )

    def with_sidecar(self, pod: ObservedPod) -> ObservedPod:
        """Return the pod as the operator reads it from its kubelet's report."""
        if pod.uid not in self.sidecars or not pod.is_live:
            return pod
        return dataclasses.replace(pod, **observe(STATES[self.sidecars[pod.uid]], phase=pod.phase, ready=pod.ready))

    def is_held(self, pod: ObservedPod) -> bool:
        """Return whether the pod's sidecar keeps it from starting."""
        return pod.phase == "Pending" and self.sidecars.get(pod.uid) == "backing off"

    def progress(self, pod: ObservedPod) -> LearnerProgress:
        assert pod.rank is not None
        return LearnerProgress(
            rank=pod.rank,
            pod_uid=pod.uid,
            state="finished" if pod.uid in self.finished else "training",
            epoch=self.epochs[pod.uid],
            steps=1000,
            global_steps=self.finished.get(pod.uid, 4000),
            steps_per_second=100.0,
            mean_return=1.0,
            best=self.scores.get(pod.uid),
            in_peers=tuple(other.rank for other in self.learners() if other.ready and other.rank != pod.rank),  # type: ignore[misc]
        )

    def results(self) -> ResultsProgress | None:
        pod = self.pods.get("pong-results")
        if pod is None or not pod.ready or pod.uid not in self.asked:
            return None
        card = {"globalSteps": 4000, "averaged": [0], "evaluation": {"greedy": {"meanReturn": 9.5}}}
        uri = "s3://some/pong/final/model.safetensors" if self.storage and self.results_state == "ready" else None
        return ResultsProgress(pod_uid=pod.uid, state=self.results_state, card=card, sha256="0" * 64, uri=uri)

    def carry_out(self, actions: Actions, *, dies: bool = False) -> None:
        """Perform the actions in the controller's order. With `dies`, the status is not written."""
        for manifest in actions.apply:
            metadata = manifest["metadata"]
            if manifest["kind"] == "ConfigMap":
                assert ("storage" in json.loads(manifest["data"][names.PLAN_FILE])["spec"]) == bool(self.storage)
            self.children[manifest["kind"], metadata["name"]] = ObservedChild(
                kind=manifest["kind"],
                name=metadata["name"],
                owner_uid=metadata["ownerReferences"][0]["uid"],
                annotations=metadata["annotations"],
                run_uid=metadata["labels"][names.LABEL_RUN_UID],
            )
        for deletion in actions.delete:
            pod = self.pods.get(deletion.name)
            if pod is not None and pod.uid == deletion.uid:
                self.check_deletion(pod)
                self.terminate(pod)
        for manifest in actions.create:
            self.create(manifest)
        for annotation in actions.annotate:
            pod = self.pods.get(annotation.name)
            if pod is not None and pod.uid == annotation.uid:
                epoch = int(annotation.annotations[names.ANNOTATION_PLAN_EPOCH])
                assert epoch > pod.plan_epoch or epoch <= self.plan_epoch
                self.replace(pod.name, plan_epoch=max(epoch, pod.plan_epoch))
                self.take_up_plan(pod, self.plan_epoch)
        for ip in released(actions):
            for pod in list(self.pods.values()):
                if pod.ip == ip and pod.phase == "Running":
                    assert self.has_ended
                    assert pod.rank is not None or self.storage, "it serves the only copy"
                    self.replace(pod.name, phase="Succeeded", ready=False, exit_code=0)
        check(actions.status, STATUS)
        if "finalModel" in actions.status:
            assert ("uri" in actions.status["finalModel"]) == bool(self.storage)
        if dies:
            return
        before = self.run.status
        if actions.status != before:
            if before.get("state") in ENDED:
                assert actions.status["state"] == before["state"]
                assert actions.status.get("completionTime") == before.get("completionTime")
            self.run = dataclasses.replace(self.run, status=copy.deepcopy(dict(actions.status)))

    @property
    def plan_epoch(self) -> int:
        child = self.children.get(("ConfigMap", "pong-plan"))
        return 0 if child is None else int(child.annotations[names.ANNOTATION_PLAN_EPOCH])

    def check_deletion(self, pod: ObservedPod) -> None:
        """Assert that a running pod is deleted only for a scale-down, a suspension, the end or raised steps."""
        if pod.phase in ("Pending", "Running"):
            scaled_down = pod.rank is not None and pod.rank >= self.spec["learners"]
            too_late = bool(self.finished) and not pod.ready
            has_peer = any(other.ready and other.uid not in self.finished for other in self.learners())
            can_resume = bool(self.has_volume or self.storage) or (has_peer and pod.uid in self.finished)
            goes_on = can_resume and any(made < self.total_steps for made in self.finished.values())
            expected = scaled_down or too_late or goes_on or self.suspended or self.has_ended
            assert expected, f"{pod.name} was deleted"

    def terminate(self, pod: ObservedPod) -> None:
        if pod.phase in ("Succeeded", "Failed"):
            del self.pods[pod.name]
        else:
            self.replace(pod.name, deleting=True, ready=False)

    def create(self, manifest: Mapping[str, Any]) -> None:
        metadata = manifest["metadata"]
        if self.has_ended:
            assert metadata["name"] == "pong-results", "what ended was begun again"
            assert self.has_volume, "it has nothing to serve"
            assert not self.storage, "a stored model needs no pod"
        if metadata["name"] in self.pods:
            return  # 409
        rank = metadata["labels"].get(names.LABEL_RANK)
        attempt = int(metadata["annotations"].get(names.ANNOTATION_ATTEMPT, 0))
        assert attempt <= self.limit
        self.made += 1
        self.pods[metadata["name"]] = ObservedPod(
            name=metadata["name"],
            uid=f"pod-{self.made}",
            run_uid=metadata["labels"][names.LABEL_RUN_UID],
            role=metadata["labels"][names.LABEL_ROLE],
            rank=None if rank is None else int(rank),
            attempt=attempt,
            plan_epoch=int(metadata["annotations"].get(names.ANNOTATION_PLAN_EPOCH, 0)),
            created=self.now,
            deleting=False,
            phase="Pending",
            ready=False,
            ip=None,
        )

    def kubelet(self, name: str) -> None:
        """Advance a pod by one step of its life cycle."""
        pod = self.pods.get(name)
        if pod is None:
            return
        if pod.deleting:
            del self.pods[name]
        elif pod.phase == "Pending" and not self.is_held(pod):
            self.replace(name, phase="Running", ip=f"10.0.0.{self.made % 250}{len(self.pods)}{pod.uid}")
            self.epochs[pod.uid] = self.plan_epoch
        elif pod.phase == "Running":
            self.replace(name, ready=True)
            self.asked.add(pod.uid)
            self.take_up_plan(pod, max(self.epochs[pod.uid], pod.plan_epoch))

    def take_up_plan(self, pod: ObservedPod, epoch: int) -> None:
        """Load a plan. A finished worker loads none."""
        if pod.uid not in self.finished:
            self.epochs[pod.uid] = epoch

    def end_pod(self, pod: ObservedPod, **fields: Any) -> None:
        self.replace(pod.name, phase="Failed", ready=False, finished_at=self.now, **fields)

    def advance(self) -> None:
        """Advance every pod by one step."""
        for name in list(self.pods):
            self.kubelet(name)

    def fingerprint(self) -> object:
        """Return a value that changes with anything that the operator could notice."""
        return self.run.status, dict(self.pods), set(self.asked)

    def settle(self) -> None:
        """Reconcile and advance the pods until nothing changes."""
        for _ in range(400):
            before = self.fingerprint()
            actions = decide(self.run, self.observed(), self.now, self.settings)
            self.carry_out(actions)
            if idle(actions) and actions.requeue_at is None:
                # The operator's status write causes no further reconcile.
                again = decide(self.run, self.observed(), self.now, self.settings)
                assert again.status == self.run.status
                assert idle(again)
            self.advance()
            quiet = self.fingerprint() == before
            if quiet and actions.requeue_at is None:
                return
            step = timedelta(seconds=1)
            if quiet and actions.requeue_at is not None:
                step = max(step, actions.requeue_at - self.now)
            self.now += step
        raise AssertionError(f"it does not settle: {self.run.status}")

    def check_settled(self) -> None:
        """Assert that the status is correct and that no action is left."""
        status, asked = self.run.status, self.spec["learners"]
        actions = decide(self.run, self.observed(), self.now, self.settings)
        assert idle(actions)
        assert actions.events == ()
        assert actions.status == status
        assert not actions.delete_run
        if status["state"] in ENDED:
            reason = next(entry["reason"] for entry in status["conditions"] if entry["type"] == "Failed")
            out = {rank for rank in range(asked) if self.failures.get(rank, 0) > self.limit}
            if reason == "TooFewLearners":
                fewest = 1 if ALGORITHMS[self.spec["algorithm"]].server_role is None else 2
                assert asked - len(out) < max(self.spec["runPolicy"]["minLearners"], fewest)
            elif reason == "EssentialLearnerFailed":
                assert out & set(self.essential_ranks(asked))
            else:
                assert self.finished
            if self.spec["runPolicy"]["cleanPodPolicy"] == "All":
                assert self.pods == {}
            workers = self.pods.values() if self.storage and "finalModel" in status else self.learners()
            assert not any(pod.phase in ("Pending", "Running") for pod in workers)
            return
        if self.suspended:
            assert status["state"] == "Suspended"
            assert self.pods == {}
            return
        self.check_training()

    def check_training(self) -> None:
        """Assert that every learner trains that may, and that the status has the true counts."""
        status, asked = self.run.status, self.spec["learners"]
        recorded = {entry["rank"]: entry["failures"] for entry in status["learnerStatuses"]}
        assert recorded == {rank: self.failures.get(rank, 0) for rank in range(asked)}
        out = {rank for rank in range(asked) if self.failures.get(rank, 0) > self.limit}
        ready = {pod.rank for pod in self.learners() if pod.ready}
        assert ready == set(range(asked)) - out
        assert not out & set(self.essential_ranks(asked)), "the others wait for ever"
        assert status["state"] == ("Degraded" if out else "Running")
        assert status["ready"] == f"{len(ready)}/{asked}"
        assert all(pod.plan_epoch == self.plan_epoch for pod in self.learners() if pod.ready)
        assert {pod.attempt == self.failures.get(pod.rank, 0) for pod in self.learners() if pod.ready} == {True}  # type: ignore[arg-type]
        self.check_early_end()
        ring = next(entry for entry in status["conditions"] if entry["type"] == "RingFormed")
        assert ring["status"] == ("True" if len(ready) > 1 or asked == 1 else "False")

    def check_early_end(self) -> None:
        """Assert that the run ends early if and only if a score has reached the threshold."""
        stop_at = self.run.parse().spec.evaluation.stop_at_return
        ready = {pod.uid for pod in self.learners() if pod.ready}
        good = {uid for uid, score in self.scores.items() if stop_at is not None and score.mean_return >= stop_at}
        if good & ready or not good:
            assert ("endsAtSteps" in self.run.status) == bool(good)
