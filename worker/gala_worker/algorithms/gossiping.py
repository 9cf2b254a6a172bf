"""The life of a gossip learner around its updates: its connections, its start from a peer's state, and its reports."""

from __future__ import annotations

import time
from abc import abstractmethod
from dataclasses import replace
from typing import Any, Final

from gala.plan import RunPlan
from gala_worker.algorithms.base import Algorithm, Setup, UpdateResult
from gala_worker.algorithms.ring import Ring
from gala_worker.checkpointing.checkpoint import MAX_STATE_BYTES
from gala_worker.checkpointing.state import Counters
from gala_worker.gossip.diagnostics import open_diagnostics
from gala_worker.gossip.isolation import Isolation
from gala_worker.gossip.peer import GossipPeer
from gala_worker.rollout import Stepper
from gala_worker.transport.grpc.transport import GrpcTransport
from gala_worker.transport.stats import GossipStats

LATE_JOIN_SECONDS: Final = 60.0
"""The longest that a learner joining a run in progress searches for a peer with a state to share."""


class GossipAlgorithm(Algorithm):
    """The base of all gossip learners. Subclasses implement `learn`."""

    max_state_bytes: int | None = None
    """The size limit for a neighbour's state; None for the limit of the built-in algorithms."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        flat, incarnation = setup.flat, setup.incarnation
        if flat.schema.frozen:  # a state has them, unlike a message
            self.max_state_bytes = MAX_STATE_BYTES
        self._peer = GossipPeer(
            setup.me.rank,
            setup.plan,
            flat.schema.hash,
            flat.schema.num_elements,
            transport=GrpcTransport(setup.loop, tls=setup.tls),
            gpu=flat.vector.device if flat.vector.is_cuda else None,
            on_superseded=lambda peer: setup.on_superseded(f"rank {peer} is connected to it"),
            incarnation=incarnation,
            num_parameters=len(flat.trainable),
        )
        self._diagnostics = open_diagnostics(
            setup.plan.spec, setup.learner_dir, rank=setup.me.rank, incarnation=incarnation
        )
        self._isolation = Isolation()
        self._ring: Ring | None = None
        self._resumes = False

    @abstractmethod
    def learn(self, counters: Counters, *, measure: bool) -> UpdateResult:
        """Make one update of the parameters, count it in the `ring`, and exchange them.

        Args:
            counters: the counters before the update.
            measure: compute the norm of the update, which costs a pass over the parameters.

        Raises:
            RolloutInterrupted: a stop was requested before the update was made.
        """

    @property
    def ring(self) -> Ring:
        """The learner's gossip, from `begin` on."""
        assert self._ring is not None
        return self._ring

    @property
    def has_begun(self) -> bool:
        """Whether `begin` has ended."""
        return self._ring is not None

    @property
    def is_waiting(self) -> bool:
        return self._peer.is_waiting

    def open(self, *, resumes: bool = False) -> None:
        self._resumes = resumes
        self._peer.start(resumes=resumes)

    def fetch_state(self, seconds: float, *, is_behind: bool = False) -> bytes | None:
        # What a learner of a run in progress learns from the seed is discarded when it meets a neighbour.
        is_late = self.plan.epoch > 0 and not self._resumes
        seconds = LATE_JOIN_SECONDS if is_late else seconds
        return self._peer.fetch_state(
            seconds, give_up=self.setup.stopping, is_behind=is_behind, max_bytes=self.max_state_bytes
        )

    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        if self._diagnostics is not None:
            self._diagnostics.start(counters.updates, self.setup.flat.trainable)
        self._peer.mode = self.mode
        self._ring = Ring(self.setup, self._peer, counters, self.max_state_bytes)

    def step(self, counters: Counters, *, measure: bool) -> UpdateResult | None:
        flat, diagnostics = self.setup.flat, self._diagnostics
        self._peer.mode, self.ring.progress.counters = self.mode, counters
        update = self.learn(counters, measure=measure or diagnostics is not None)
        if diagnostics is not None:
            diagnostics.update(counters.updates, update.update_norm, self.ring.last_mixing)
            if diagnostics.is_due(counters.updates):
                diagnostics.snapshot(counters.updates, flat.trainable, flat.gradient)
        return update

    def refresh_progress(self) -> None:
        self.ring.progress.refresh()

    def set_plan(self, plan: RunPlan) -> None:
        super().set_plan(plan)
        self._peer.set_plan(plan)

    def answer_state_requests(self) -> None:
        self.ring.answer_state_requests()

    def on_saved(self) -> None:
        self._peer.answer_state_requests(self.setup.make_state)  # a pending requester might find no other peer

    def stats(self) -> GossipStats:
        stats = self._peer.stats()  # its staleness counts versions, of which each offer has one
        staleness = stats.staleness_updates // (self._ring.exchanges_per_update if self._ring else 1)
        return replace(stats, staleness_updates=staleness, isolated_seconds=self._isolation.seconds)

    def events(self) -> list[dict[str, Any]]:
        events, self.ring.events = self.ring.events, []
        stats = self._peer.stats()
        self._isolation.log_unreachable(stats.unreachable_peers or (), self.plan)
        is_alone = self.plan.spec.learners > 1 and not stats.in_peers
        change = self._isolation.update(is_alone, time.monotonic(), self.plan.spec.gossip.peer_timeout_seconds)
        return [*self._peer.events(), *events, *change]

    def close(self) -> None:
        if self._ring is not None:
            self._ring.close()
        self._peer.close(is_finished=self._ring is not None and self._ring.is_complete)
        if self._diagnostics is not None:
            self._diagnostics.close()
