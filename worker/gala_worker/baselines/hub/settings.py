"""One rank's view of a plan for the hub protocol: actors, timeouts, message sizes and admission checks. No I/O."""

from __future__ import annotations

from typing import Final

from gala.plan import RunPlan
from gala_worker.baselines.hub.messages import HubHello
from gala_worker.transport.membership import HEARTBEATS_PER_TIMEOUT, MAX_HEARTBEAT_SECONDS, Identity
from gala_worker.transport.messages import Precision, Reason

HUB_RANK: Final = 0
"""The rank that holds the parameters."""


class HubSettings:
    """The hub settings that one plan gives one rank."""

    def __init__(self, plan: RunPlan, identity: Identity, contribution_bytes: int) -> None:
        self.plan = plan
        self.identity = identity
        self.contribution_bytes = contribution_bytes
        self.timeout: float = plan.spec.gossip.peer_timeout_seconds
        self.heartbeat = min(self.timeout / HEARTBEATS_PER_TIMEOUT, MAX_HEARTBEAT_SECONDS)
        self.precision = Precision[plan.spec.gossip.precision.upper()]
        self.actors = tuple(sorted(rank for rank in plan.ranks if rank != HUB_RANK))

    @property
    def parameters_bytes(self) -> int:
        """The payload size of every parameters message in this run."""
        return self.identity.num_elements * self.precision.itemsize

    @property
    def address(self) -> str:
        """The hub's `host:port`."""
        return self.plan.learner(HUB_RANK).address.gossip

    def hello(self) -> HubHello:
        """Build this rank's hello."""
        return HubHello(
            run_uid=self.plan.run_uid,
            rank=self.identity.rank,
            incarnation=self.identity.incarnation,
            epoch=self.plan.epoch,
            schema_hash=self.identity.schema_hash,
            num_elements=self.identity.num_elements,
            precision=int(self.precision),
            contribution_bytes=self.contribution_bytes,
        )

    def member_rank(self, hello: HubHello) -> int | None:
        """Return the sender's rank if it is an actor of this run, else None: its rank is not trusted."""
        return hello.rank if hello.run_uid == self.plan.run_uid and hello.rank in self.actors else None

    def check_hello(self, hello: HubHello) -> Reason | None:
        """Return the reason to refuse this hello, or None to accept it."""
        if hello.run_uid != self.plan.run_uid:
            return Reason.WRONG_RUN
        if hello.epoch < self.plan.epoch:
            return Reason.STALE_EPOCH
        if hello.rank not in self.actors:
            return Reason.NOT_MY_PEER
        expected = self.hello()
        if (hello.schema_hash, hello.num_elements, hello.contribution_bytes) != (
            expected.schema_hash,
            expected.num_elements,
            expected.contribution_bytes,
        ):
            return Reason.WRONG_SCHEMA
        if hello.precision != self.precision:
            return Reason.WRONG_PRECISION
        return None
