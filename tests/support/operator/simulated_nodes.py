"""A simulated cluster with nodes that die and return, and with node-local volumes."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from action_names import variables
from gala import names
from gala.algorithms import ALGORITHMS
from gala_operator.actions import Actions
from gala_operator.observed import Observed, ObservedPod
from simulated_cluster import SimulatedCluster

CLAIM = "PersistentVolumeClaim"
NODES = ("a", "b", "c")
CONFLICT = "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 node(s) had volume node affinity conflict."


class ClusterWithNodes(SimulatedCluster):
    """Kubernetes notices a node's death at once. It evicts the node's pods only on `evict`."""

    def __init__(self, *arguments: Any, storage: str, packed: bool) -> None:
        """With `packed` the scheduler puts all pods on one node; otherwise it spreads them."""
        super().__init__(*arguments, storage=storage)
        self.packed = packed
        self.dead: set[str] = set()
        self.volumes: dict[str, str] = {}
        """The node of each bound claim, by its name."""
        self.trained: set[str] = set()
        """Pods and claims that hold the training, by uid."""
        self.incarnations: dict[str, int] = {}
        """The incarnation of the last pod that was deleted by force, by its name."""
        self.num_forced = self.num_given_up = 0

    def die(self, node: str) -> None:
        self.dead.add(node)
        for pod in list(self.pods.values()):
            if pod.node == node and pod.ready:
                self.replace(pod.name, ready=False, marked_time=self.now)

    def evict(self) -> None:
        for pod in list(self.pods.values()):
            if pod.node in self.dead and not pod.deleting and not pod.has_exited:
                self.replace(pod.name, disrupted=True, termination_reason="DeletionByTaintManager")
                self.terminate(pod)

    def terminate(self, pod: ObservedPod) -> None:
        if pod.node is None or pod.has_exited:
            del self.pods[pod.name]
        else:
            self.replace(pod.name, deleting=True, ready=False, deletion_deadline=self.now)

    def kubelet(self, name: str) -> None:
        """Schedule a pod, or advance it by one step if its node is alive."""
        pod = self.pods.get(name)
        if pod is None or pod.node in self.dead:
            return
        if pod.node is None:
            self.schedule(pod)
            return
        self.replace(name, marked_time=None)
        super().kubelet(name)
        if name in self.pods and self.pods[name].ready and self.is_stateful(pod):
            self.trained |= {pod.uid, *([self.children[CLAIM, pod.claim].uid] if pod.claim else [])}

    def schedule(self, pod: ObservedPod) -> None:
        alive = [node for node in NODES if node not in self.dead]
        node = self.volumes.get(pod.claim or "") or alive[0 if self.packed else int(pod.uid[4:]) % len(alive)]
        if node in self.dead:
            self.replace(pod.name, scheduling_problem=CONFLICT)
        elif pod.claim is None or (CLAIM, pod.claim) in self.children:
            self.replace(pod.name, node=node, scheduled=self.now, scheduling_problem=None)
            if pod.claim:
                self.volumes[pod.claim] = node
                self.children[CLAIM, pod.claim] = dataclasses.replace(self.children[CLAIM, pod.claim], node=node)

    def is_stateful(self, pod: ObservedPod) -> bool:
        return pod.rank in ALGORITHMS[self.spec["algorithm"]].stateful_ranks(self.spec["learners"])

    def observed(self) -> Observed:
        silent = frozenset(pod.uid for pod in self.pods.values() if pod.marked_time and pod.node in self.dead)
        return dataclasses.replace(super().observed(), silent_pods=silent)

    def carry_out(self, actions: Actions, *, dies: bool = False) -> None:
        for claim in actions.delete_claims:
            assert self.children[CLAIM, claim.name].uid == claim.uid
            assert self.volumes.pop(claim.name) in self.dead, "its node is alive"
            self.check_loss(claim.uid)
            del self.children[CLAIM, claim.name]
            self.num_given_up += 1
        for pod in (self.pods[deletion.name] for deletion in actions.delete if deletion.force):
            assert pod.node in self.dead or pod.deleting, "its node is alive"
            if pod.claim is None:
                self.check_loss(pod.uid)
            self.incarnations[pod.name] = self.pods.pop(pod.name).incarnation
            self.num_forced += 1
        super().carry_out(actions, dies=dies)
        for key, child in self.children.items():
            if not child.uid:
                self.children[key] = dataclasses.replace(child, uid=f"{key} of {self.now}", created=self.now)

    def check_loss(self, uid: str) -> None:
        """Assert that the training in this pod or on this claim is not the last copy within reach."""
        if uid in self.trained and not (self.storage or self.has_ended or self.suspended):
            assert any(pod.ready and self.is_stateful(pod) for pod in self.learners()), "the only copy is thrown away"

    def check_deletion(self, pod: ObservedPod) -> None:
        has_sources = pod.rank is not None or any(each.ready and self.is_stateful(each) for each in self.learners())
        if pod.scheduling_problem is None and has_sources:
            super().check_deletion(pod)

    def create(self, manifest: Mapping[str, Any]) -> None:
        name = manifest["metadata"]["name"]
        if name in self.pods:
            return
        super().create(manifest)
        output = next(each for each in manifest["spec"]["volumes"] if each["name"] == "gala-output")
        claim = output.get("persistentVolumeClaim", {}).get("claimName")
        incarnation = int(variables(manifest).get(names.ENV_INCARNATION, 0))
        assert incarnation > self.incarnations.get(name, -1)
        self.replace(name, claim=claim, temporary_output=claim is None, incarnation=incarnation)

    def fingerprint(self) -> object:
        return super().fingerprint(), dict(self.children)
