"""Creation of a process group from the plan: rendezvous, connection, and a retry after a failure."""

from __future__ import annotations

import logging
import time
from typing import Final

import torch
from torch._C import _distributed_c10d as c10d

from gala.errors import GossipError
from gala.plan import RunPlan
from gala_worker.baselines.allreduce.process_group import PendingGroup, ProcessGroup, open_store
from gala_worker.baselines.allreduce.rendezvous import (
    RendezvousClient,
    RendezvousHello,
    RendezvousServer,
    RendezvousWelcome,
)
from gala_worker.system.network.certificate import RunCertificate
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

TIMEOUT_FACTOR: Final = 3.0
"""The timeout of a collective is at least this multiple of the slowest rank's rollout time."""
REPORTED_FAILURES: Final = 3
"""The failed connections in a row that give a notice. A rank that dies explains fewer."""


class GroupBuilder:
    """One rank's side of creating a group. Owned by the learner thread; no call blocks beyond its timeout."""

    def __init__(
        self,
        loop: LoopThread,
        plan: RunPlan,
        rank: int,
        schema: str,
        device: torch.device,
        certificate: RunCertificate | None,
    ) -> None:
        """The plan's lowest rank starts the rendezvous server immediately.

        Raises:
            GossipError: the server's address cannot be bound.
        """
        self._loop = loop
        self._plan = plan
        self._rank = rank
        self._device = device
        self._certificate = certificate
        self._client: RendezvousClient | None = None
        self._pending: PendingGroup | None = None
        self._failures = 0
        self._server: RendezvousServer | None = None
        if rank == min(plan.ranks):
            self._server = RendezvousServer(loop, plan, rank, certificate)
            self._server.start(schema)

    def set_plan(self, plan: RunPlan) -> None:
        """Switch to the plan of a new epoch, and abandon the attempt in progress."""
        self.reset()
        self._plan = plan
        if self._server is not None:
            self._server.set_plan(plan)

    def result(self, hello: RendezvousHello, seconds: float) -> ProcessGroup | None:
        """Return a new group, or None if there is none within `seconds`; then call again with the same hello."""
        until = time.monotonic() + seconds
        if self._pending is None:
            welcome, store = (
                self._wait_for_quorum(hello, seconds)
                if self._server
                else (self._wait_for_welcome(hello, seconds), None)
            )
            if welcome is None:
                return None
            timeout = self._timeout(welcome)
            self._pending = PendingGroup(welcome, self._rank, store=store, device=self._device, timeout=timeout)
        try:
            group = self._pending.result(max(0.0, until - time.monotonic()))
        except GossipError as error:
            log.info("%s; returning to the rendezvous", error)
            self._pending, self._failures = None, self._failures + 1
            if self._failures == REPORTED_FAILURES:
                notify(
                    f"the learners have failed to connect {self._failures} times in a row, and keep trying: {error}; "
                    "check that they reach each other on all ports and, on GPUs, read their logs with NCCL_DEBUG=INFO",
                    topic=__name__,
                )
            return None
        if group is not None:
            self._pending, self._failures = None, 0
        return group

    def _timeout(self, welcome: RendezvousWelcome) -> float:
        """Return the timeout of a collective in seconds, which is the same on all ranks.

        A busy rank sends nothing, so one that is slower than `peerTimeoutSeconds` would time out at every update. The
        first timeout leads to a rendezvous, at which the rank reports its rollout time.
        """
        slowest = welcome.slowest
        pace = slowest.pace_ms / 1000
        timeout = max(self._plan.spec.gossip.peer_timeout_seconds, TIMEOUT_FACTOR * pace)
        if timeout > self._plan.spec.gossip.peer_timeout_seconds:
            log.warning(
                "a rollout of rank %d takes %.1f s, so the others wait for it up to %.1f s, longer than "
                "gossip.peerTimeoutSeconds",
                slowest.rank,
                pace,
                timeout,
            )
        return timeout

    def reset(self) -> None:
        """Abandon the attempt in progress."""
        if self._client is not None:
            self._client.cancel()
            self._client = None
        if self._pending is not None:
            self._pending.cancel()
            self._pending = None

    def close(self) -> None:
        """Abandon the attempt in progress and stop the rendezvous server."""
        self.reset()
        if self._server is not None:
            self._server.close()
            self._server = None

    def _wait_for_quorum(
        self, hello: RendezvousHello, seconds: float
    ) -> tuple[RendezvousWelcome | None, c10d.TCPStore | None]:
        assert self._server is not None
        quorum = self._server.wait_for_quorum(hello, seconds)
        if quorum is None:
            return None, None
        try:
            store = open_store(quorum.host, self._plan.spec.gossip.peer_timeout_seconds)
        except GossipError:
            quorum.disconnect()
            raise
        return quorum.announce(store.port), store

    def _wait_for_welcome(self, hello: RendezvousHello, seconds: float) -> RendezvousWelcome | None:
        if self._client is None:
            address = self._plan.learner(min(self._plan.ranks)).address.gossip
            self._client = RendezvousClient(self._loop, address, hello, self._certificate)
        welcome = self._client.result(seconds)
        if welcome is not None:
            self._client = None
        return welcome
