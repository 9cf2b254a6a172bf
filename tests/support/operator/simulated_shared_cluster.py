"""A simulated cluster whose learners share pods, with a model of the supervisor in each."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from gala import names
from gala.formats import pod_status
from gala.formats.pod_status import BACKOFF, FAILED, FINISHED, RUNNING, STARTING, STOPPED, LearnerState
from gala.placement import pods
from gala_operator.actions import Actions
from gala_operator.observed import LearnerProgress, Observed, ObservedPod, SupervisorReport
from simulated_cluster import SimulatedCluster


@dataclasses.dataclass
class Supervisor:
    """The true state inside one pod."""

    failures: dict[int, int]
    """Inherited counts that no rank has taken up yet."""
    learners: dict[int, LearnerState] = dataclasses.field(default_factory=dict)
    done: set[int] = dataclasses.field(default_factory=set)
    """Ranks whose process has finished training."""

    def change(self, rank: int, state: str, **fields: Any) -> None:
        self.learners[rank] = dataclasses.replace(self.learners[rank], state=state, ready=state == RUNNING, **fields)


class SharedCluster(SimulatedCluster):
    """The operator learns what happens inside a pod only from `poll`, or when the pod ends."""

    def __init__(self, per_pod: int, *arguments: Any, storage: str) -> None:
        super().__init__(*arguments, storage=storage)
        self.edit({"worker": {"learnersPerPod": per_pod}})
        self.supervisors: dict[str, Supervisor] = {}
        """By pod uid."""
        self.reports: dict[str, SupervisorReport] = {}
        self.answers: dict[int, LearnerProgress] = {}
        self.planned = 0
        """Number of learners in the plan's ConfigMap."""
        self.is_exact = True
        """Whether the status has had the chance to record every failure."""

    def running(self) -> list[ObservedPod]:
        return [pod for pod in self.learners() if pod.phase == "Running" and not pod.deleting]

    def processes(self, *states: str) -> list[tuple[ObservedPod, int]]:
        """Return the pod and rank of each learner in one of these states."""
        members = ((pod, each) for pod in self.running() for each in self.supervisors[pod.uid].learners.values())
        return [(pod, each.rank) for pod, each in members if each.state in states]

    def observed(self) -> Observed:
        return Observed(
            pods=tuple(self.pods.values()),
            children=tuple(self.children.values()),
            progress=dict(self.answers),
            supervisors=dict(self.reports),
            results=self.results(),
        )

    def poll(self) -> None:
        ready = [rank for _, rank in self.processes(RUNNING)]
        for pod in self.running():
            supervisor, epoch = self.supervisors[pod.uid], self.epochs[pod.uid]
            self.reports[pod.name] = SupervisorReport(pod_uid=pod.uid, epoch=epoch, learners=dict(supervisor.learners))
            for rank in supervisor.learners:
                self.answers.pop(rank, None)
                if rank in ready:
                    self.answers[rank] = LearnerProgress(
                        rank=rank,
                        pod_uid=pod.uid,
                        state="finished" if rank in supervisor.done else "training",
                        epoch=epoch,
                        steps=1000,
                        global_steps=self.total_steps if rank in supervisor.done else 4000,
                        steps_per_second=100.0,
                        in_peers=tuple(other for other in ready if other != rank),
                    )

    def carry_out(self, actions: Actions, *, dies: bool = False) -> None:
        if any(manifest["kind"] == "ConfigMap" for manifest in actions.apply):
            self.planned = self.spec["learners"]
        for request in actions.requests:
            for pod, rank in self.processes(STARTING, RUNNING, BACKOFF, STOPPED):
                if pod.ip == request.ip:
                    self.receive(self.supervisors[pod.uid], pod, rank, (request.port, request.path))
        supervised = {pod.ip for pod in self.pods.values() if pod.rank is not None}
        others = tuple(request for request in actions.requests if request.ip not in supervised)
        super().carry_out(dataclasses.replace(actions, requests=others), dies=dies)

    def receive(self, supervisor: Supervisor, pod: ObservedPod, rank: int, target: tuple[int, str]) -> None:
        is_stopped = supervisor.learners[rank].state == STOPPED
        if target == (pods.http_port(self.run.parse().spec, rank), "/release"):
            assert self.has_ended
            if rank in supervisor.done and supervisor.learners[rank].state == RUNNING:
                supervisor.change(rank, FINISHED)
        elif target == (names.PORT_SUPERVISOR, pod_status.command_path(rank, pod_status.STOP)):
            assert self.finished, f"learner {rank} in {pod.name} was stopped while the run trains"
            supervisor.done.discard(rank)
            supervisor.change(rank, STOPPED)
        elif target == (names.PORT_SUPERVISOR, pod_status.command_path(rank, pod_status.START)) and is_stopped:
            supervisor.change(rank, STARTING)

    def check_deletion(self, pod: ObservedPod) -> None:
        """Assert that a pod with processes is deleted only when it leaves the plan, or the run stops."""
        if pod.phase == "Running" and pod.rank is not None:
            assert pod.rank >= self.spec["learners"] or self.suspended or self.has_ended, f"{pod.name} was deleted"
        else:
            super().check_deletion(pod)

    def create(self, manifest: Mapping[str, Any]) -> None:
        super().create(manifest)
        variables = {each["name"]: each.get("value", "") for each in manifest["spec"]["containers"][0]["env"]}
        failures, _ = pod_status.read_failures(variables)
        self.supervisors.setdefault(self.pods[manifest["metadata"]["name"]].uid, Supervisor(failures))

    def kubelet(self, name: str) -> None:
        """Advance a pod, and each learner in it, by one step."""
        pod = self.pods.get(name)
        if pod is None or pod.rank is None or pod.phase != "Running" or pod.deleting:
            super().kubelet(name)
            return
        supervisor, self.epochs[pod.uid] = self.supervisors[pod.uid], self.plan_epoch
        ranks = range(pod.rank, min(pod.rank + self.spec["worker"]["learnersPerPod"], self.planned))
        supervisor.learners = {rank: each for rank, each in supervisor.learners.items() if rank in ranks}
        for rank in ranks:
            if rank not in supervisor.learners:
                failures = supervisor.failures.pop(rank, 0)
                state = FAILED if failures > self.limit else STARTING
                supervisor.learners[rank] = LearnerState(rank=rank, state=state, failures=failures)
            elif (state := supervisor.learners[rank].state) in (BACKOFF, STARTING):
                supervisor.change(rank, STARTING if state == BACKOFF else RUNNING)
        last = tuple(supervisor.learners.values())
        states = {each.state for each in last}
        self.replace(name, ready=RUNNING in states)
        if states == {FAILED}:
            self.end_pod(pod, exit_code=1, termination_reason="Error", last_learners=last)
        elif states and states <= {FINISHED, FAILED}:
            self.replace(name, phase="Succeeded", exit_code=0, last_learners=last)

    def advance(self) -> None:
        super().advance()
        self.poll()

    def fingerprint(self) -> object:
        return super().fingerprint(), dict(self.reports), dict(self.answers)

    def crash(self, pod: ObservedPod, rank: int) -> None:
        supervisor = self.supervisors[pod.uid]
        before = supervisor.learners[rank]
        counts = {"failures": before.failures + 1, "restarts": before.restarts + 1}
        supervisor.change(rank, FAILED if before.failures >= self.limit else BACKOFF, exit_code=1, **counts)
        self.failures[rank] = self.failures.get(rank, 0) + 1

    def check_training(self) -> None:
        """Assert that the status shows each learner's true state, and that all who may train do."""
        status, asked = self.run.status, self.spec["learners"]
        recorded = {entry["rank"]: entry["failures"] for entry in status["learnerStatuses"]}
        for pod, rank in self.processes(RUNNING, FAILED):
            assert recorded[rank] == self.supervisors[pod.uid].learners[rank].failures
        if self.is_exact:
            assert recorded == {rank: self.failures.get(rank, 0) for rank in range(asked)}
        out = {rank for rank, failures in recorded.items() if failures > self.limit}
        ready = {rank for _, rank in self.processes(RUNNING)}
        assert ready == set(range(asked)) - out
        assert ready == {entry["rank"] for entry in status["learnerStatuses"] if entry["ready"]}
        assert not out & set(self.essential_ranks(asked)), "the others wait for ever"
        assert len(ready) >= self.spec["runPolicy"]["minLearners"]
        assert (status["state"], status["ready"]) == ("Degraded" if out else "Running", f"{len(ready)}/{asked}")
