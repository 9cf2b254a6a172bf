"""A simulation of a run's gossip in one thread and virtual time, for tests and for studying topologies.

fleet = Fleet(small_plan(learners=8, topology={"type": "Ring"}), num_elements=100)
fleet.connect()
fleet.learners[3].vector.fill_(1.0)
fleet.lockstep(50)
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from doubles.faults import FaultScript
from doubles.network import MemoryNetwork
from gala.plan import Address, RunPlan, plan
from gala.spec import parse
from gala_worker.gossip.buffers import ParameterSnapshot
from gala_worker.gossip.peer import GossipPeer
from gala_worker.gossip.push_sum import PushSumOutbox, WeightAccount
from gala_worker.transport.stats import Mixing

Update = Callable[["FleetLearner"], None]
"""A function that applies one update to a learner's vector."""


def small_plan(
    *,
    learners: int = 4,
    topology: Mapping[str, Any] | None = None,
    gossip: Mapping[str, Any] | None = None,
    epoch: int = 0,
    uid: str = "a run",
    address: Callable[[int], str] = "rank-{}:1".format,
) -> RunPlan:
    """Return a plan with default settings, except for `topology` and `gossip`, given as in a galarun.yaml."""
    document = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "fleet"},
        "spec": {
            "algorithm": "GALA-A2C",
            "environment": {"id": "CartPole-v1"},
            "learners": learners,
            "topology": dict(topology or {}),
            "gossip": dict(gossip or {}),
        },
    }
    return plan(
        parse(document), epoch=epoch, uid=uid, address=lambda rank: Address(gossip=address(rank), http="unused:1")
    )


class FleetLearner:
    """A simulated learner: a vector and a gossip peer."""

    def __init__(self, fleet: Fleet, rank: int, incarnation: int) -> None:
        self.rank = rank
        self.incarnation = incarnation
        self.vector = torch.zeros(fleet.num_elements)
        self.updates = 0
        self.mixings: list[Mixing] = []
        self.stopped = False
        self.peer = GossipPeer(
            rank,
            fleet.plan,
            "schema",
            fleet.num_elements,
            transport=fleet.network.transport(rank),
            incarnation=incarnation,
            num_parameters=fleet.num_parameters,
        )
        self.peer.start()

    def offer(self) -> None:
        """Count one update and offer the vector."""
        self.updates += 1
        self.peer.offer(self.vector, version=self.updates, steps=self.updates)

    def mix(self) -> Mixing | None:
        """Mix, and append the result to `mixings` if anything was mixed."""
        mixing = self.peer.mix(self.vector)
        if mixing is not None:
            self.mixings.append(mixing)
        return mixing


class Fleet:
    """The learners of a plan on a `MemoryNetwork`."""

    def __init__(
        self,
        plan: RunPlan,
        *,
        num_elements: int = 8,
        num_parameters: int | None = None,
        faults: FaultScript | None = None,
        latency_seconds: float = 0.001,
    ) -> None:
        self.plan = plan
        self.num_elements = num_elements
        self.num_parameters = num_parameters
        self.network = MemoryNetwork(faults=faults, latency_seconds=latency_seconds)
        self.learners = {rank: FleetLearner(self, rank, 1) for rank in plan.ranks}

    def connect(self, seconds: float = 5.0) -> None:
        """Open all edges. Raises: RuntimeError if some are still closed after `seconds`."""
        for learner in self.learners.values():
            learner.peer.join()
        if not self.network.run_until(self.is_connected, seconds):
            raise RuntimeError("not all edges of the fleet are open")

    def is_connected(self) -> bool:
        """Return whether every learner's in-peers and out-peers are exactly those of the topology."""
        return all(
            stats.out_peers == planned.out_peers and stats.in_peers == planned.in_peers
            for planned in self.plan.learners
            for stats in [self.learners[planned.rank].peer.stats()]
        )

    def mean(self) -> Tensor:
        """Return the unweighted mean [N] of the learners' vectors, in float64."""
        return torch.stack([learner.vector.double() for learner in self.learners.values()]).mean(dim=0)

    def owned(self) -> tuple[Tensor, float]:
        """Return the push-sum totals (sum of w z [N], sum of w) over learners and messages in transit, in float64.

        Exact between events. Untaken messages from a dead learner are not counted.
        """
        total, weight = torch.zeros(self.num_elements, dtype=torch.float64), 0.0
        for learner in self.learners.values():
            if not learner.stopped:
                total += learner.peer.stats().weight * learner.vector.double()
                weight += learner.peer.stats().weight
                for snapshot, share in self._in_transit(learner):
                    total += share * snapshot.buffer.double()
                    weight += share
        return total, weight

    def _in_transit(self, learner: FleetLearner) -> list[tuple[ParameterSnapshot, float]]:
        neighbours = learner.peer._neighbours
        found = list_unsettled(neighbours.peer_state.account)
        for rank, edge in neighbours.out_peers.edges.items():
            taken = 0
            if rank in self.learners and not self.learners[rank].stopped:
                at_receiver = self.learners[rank].peer._neighbours.in_peers.edges.get(learner.rank)
                if at_receiver is not None and at_receiver.incarnation == learner.incarnation:
                    taken = at_receiver.accepted
            if isinstance(edge.outbox, PushSumOutbox):
                found += [(given, given.weight) for given in list_in_transit(edge.outbox) if given.version > taken]
        return found

    def lockstep(self, rounds: int, update: Update | None = None) -> None:
        """Run rounds in which all learners update and offer, and then all mix."""
        for _ in range(rounds):
            for learner in self.learners.values():
                if update is not None:
                    update(learner)
                learner.offer()
            for learner in self.learners.values():
                learner.mix()

    def run(self, rank: int, *, period_seconds: float, update: Update | None = None) -> None:
        """Schedule a learner to update, offer and mix periodically until it is stopped."""
        learner = self.learners[rank]

        def once() -> None:
            if learner.stopped or self.learners[rank] is not learner:
                return
            self.network.schedule(period_seconds, once)
            if update is not None:
                update(learner)
            learner.offer()
            learner.mix()
            learner.peer.answer_state_requests(lambda: b"state of %d" % rank)

        self.network.schedule(period_seconds, once)

    def kill(self, rank: int) -> None:
        """Kill a learner's process."""
        self.learners[rank].stopped = True
        self.network.kill(rank)

    def hang(self, rank: int) -> None:
        """Suspend a learner's process. To continue, call `resume` and then `run`."""
        self.learners[rank].stopped = True
        self.network.hang(rank)

    def resume(self, rank: int) -> None:
        """Resume a suspended process."""
        self.learners[rank].stopped = False
        self.network.resume(rank)

    def restart(self, rank: int, incarnation: int = 2) -> FleetLearner:
        """Replace a dead learner with a new process. The caller must still call its peer's `join`."""
        self.learners[rank] = FleetLearner(self, rank, incarnation)
        return self.learners[rank]


def list_unsettled(account: WeightAccount) -> list[tuple[ParameterSnapshot, float]]:
    """Return the messages that are not yet added to the vector, with their signed weights."""
    return [*((it, it.weight) for it in account._credits), *((it, -it.weight) for it in account._debts)]


def list_in_transit(outbox: PushSumOutbox) -> list[ParameterSnapshot]:
    """Return the queued and unacknowledged messages."""
    return [snapshot for snapshot in (outbox._given, outbox._waiting) if snapshot is not None]
