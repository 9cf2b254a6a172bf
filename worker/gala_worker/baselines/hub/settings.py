"""One rank's view of a plan for the hub protocol: actors, timeouts, message sizes and admission checks. No I/O."""

from __future__ import annotations

from typing import Any

from gala.plan import RunPlan
from gala_worker.baselines.hub.messages import HUB_RANK, HubHello
from gala_worker.transport.membership import Identity, Membership
from gala_worker.transport.messages import Reason


class HubSettings(Membership):
    """The hub settings that one plan gives one rank. Its `message_bytes` are those of the parameters."""

    def __init__(self, plan: RunPlan, identity: Identity, contribution_bytes: int) -> None:
        super().__init__(plan, identity)
        self.contribution_bytes = contribution_bytes
        self.actors = tuple(sorted(rank for rank in plan.ranks if rank != HUB_RANK))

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

    def check_hello(self, hello: Any) -> Reason | None:
        """Return the reason to refuse an actor's `HubHello`, or None to accept it."""
        is_other_size = hello.contribution_bytes != self.contribution_bytes
        return super().check_hello(hello) or (Reason.WRONG_SCHEMA if is_other_size else None)
