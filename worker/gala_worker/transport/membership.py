"""One rank's view of a plan: members, out-peers per round, timeouts and admission checks. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from gala import topology
from gala.plan import RunPlan
from gala_worker.transport.messages import Hello, Precision, Reason, SharedMemory, StateRequest

HEARTBEATS_PER_TIMEOUT: Final = 5
MAX_HEARTBEAT_SECONDS: Final = 2.0


@dataclass(frozen=True, slots=True)
class Identity:
    """A learner process's rank and incarnation, and the parameter schema that its peers must share."""

    rank: int
    incarnation: int
    schema_hash: str
    num_elements: int


class Membership:
    """The gossip settings and neighbours that one plan gives one rank."""

    def __init__(self, plan: RunPlan, identity: Identity) -> None:
        self.plan = plan
        self.identity = identity
        gossip = plan.spec.gossip
        self.timeout: float = gossip.peer_timeout_seconds
        self.heartbeat = min(self.timeout / HEARTBEATS_PER_TIMEOUT, MAX_HEARTBEAT_SECONDS)
        self.precision = Precision[gossip.precision.upper()]
        self.push_sum: bool = gossip.mixing == "push-sum"
        self.ranks = tuple(sorted(plan.ranks))
        shape, size = plan.spec.topology, len(self.ranks)
        self.period = topology.period(shape, size)
        self.out_peers_by_round: tuple[tuple[int, ...], ...] = tuple(
            topology.out_peers(shape, identity.rank, size, round) if identity.rank in self.ranks else ()
            for round in range(self.period)
        )
        self.out_peers = tuple(dict.fromkeys(peer for peers in self.out_peers_by_round for peer in peers))
        """The out-peers of all rounds, without duplicates."""

    def in_peer_of_round(self, round: int) -> int | None:
        """Return this round's in-peer in a topology with one peer per round, or None if there is none."""
        rank, shape = self.identity.rank, self.plan.spec.topology
        peers = topology.in_peers(shape, rank, len(self.ranks), round) if rank in self.ranks else ()
        return peers[0] if peers else None

    @property
    def message_bytes(self) -> int:
        """The payload size of every message in this run."""
        return self.identity.num_elements * self.precision.itemsize

    def make_hello(self, peer: int, memory: SharedMemory | None) -> Hello:
        """Build the hello that opens a stream to `peer`."""
        return Hello(
            run_uid=self.plan.run_uid,
            rank=self.identity.rank,
            receiver=peer,
            incarnation=self.identity.incarnation,
            epoch=self.plan.epoch,
            schema_hash=self.identity.schema_hash,
            num_elements=self.identity.num_elements,
            precision=int(self.precision),
            memory=memory,
        )

    def member_rank(self, request: Hello | StateRequest) -> int | None:
        """Return the requester's rank if it is another member of this run, else None: its rank is not trusted."""
        known = (
            request.run_uid == self.plan.run_uid and request.rank in self.ranks and request.rank != self.identity.rank
        )
        return request.rank if known else None

    def check_hello(self, hello: Hello) -> Reason | None:
        """Return the reason to refuse this hello, or None to accept it."""
        identity = self.identity
        if hello.run_uid != self.plan.run_uid:
            return Reason.WRONG_RUN
        if hello.receiver != identity.rank:
            return Reason.WRONG_RECEIVER
        if hello.epoch < self.plan.epoch:
            return Reason.STALE_EPOCH
        if hello.rank not in self.ranks or hello.rank == identity.rank:
            return Reason.NOT_MY_PEER
        if hello.schema_hash != identity.schema_hash or hello.num_elements != identity.num_elements:
            return Reason.WRONG_SCHEMA
        if hello.precision != self.precision:
            return Reason.WRONG_PRECISION
        return None

    def check_state_request(self, request: StateRequest) -> Reason | None:
        """Return the reason to refuse this state request, or None to accept it."""
        if request.run_uid != self.plan.run_uid:
            return Reason.WRONG_RUN
        if request.rank not in self.ranks or request.rank == self.identity.rank:
            return Reason.NOT_MY_PEER
        if request.schema_hash != self.identity.schema_hash:
            return Reason.WRONG_SCHEMA
        return None
