"""GALA: a local learner that gossips its parameters (Assran et al. 2019, arXiv 1906.04585, Algorithm 1).

    one update by the local learner -> offer the parameters -> mix what the neighbours sent

Gossip is independent of the local learner. Here that is advantage actor-critic (GALA-A2C) or PPO (GALA-PPO), acting in
simulators; in `custom` it is a user's trainer. So that more learners learn sooner, GALA-A2C adds `momentum`.
GALA-PPO exchanges within its updates (`gala_rolling`), or else adds `outer_momentum`.
"""

from __future__ import annotations

import logging
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from torch import Tensor

from gala.algorithms import ALGORITHMS
from gala.plan import RunPlan
from gala_worker.algorithms.base import WAIT_SECONDS, Algorithm, PolicySetup, Setup, UpdateResult
from gala_worker.algorithms.optimizers import momentum
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.algorithms.updates.a2c import A2C
from gala_worker.algorithms.updates.ppo import PPO
from gala_worker.checkpointing.checkpoint import MAX_STATE_BYTES, ROLLING_WINDOW
from gala_worker.checkpointing.state import Counters
from gala_worker.gossip.diagnostics import open_diagnostics
from gala_worker.gossip.history import History
from gala_worker.gossip.isolation import Isolation
from gala_worker.gossip.peer import GossipPeer
from gala_worker.rollout import Collector, RolloutInterrupted
from gala_worker.system import time_shares
from gala_worker.transport.grpc.transport import GrpcTransport
from gala_worker.transport.stats import GossipStats

log = logging.getLogger(__name__)

START_BARRIER_SECONDS: Final = 120.0
"""The longest that a synchronous learner waits for the others at the start of a run; they may start much later."""
LATE_JOIN_SECONDS: Final = 60.0
"""The longest that a learner joining a run in progress searches for a peer with a state to share."""
CAUGHT_UP_MIXES: Final = 5
"""A learner that falls far behind again within this many mixes of fetching a neighbour's state takes only its
parameters. The transfer of a large state may itself put it far behind."""


class GossipAlgorithm(Algorithm):
    """The base of all gossip learners. Subclasses implement `learn`, the local update between exchanges."""

    max_state_bytes: int | None = None
    """The size limit for a neighbour's state; None for the limit of the built-in algorithms."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self._resumes = False
        self._history = History(setup.me.rank, {})
        self._trained_steps = 0
        """The global steps that the parameters are known to reflect. It names checkpoints, so it never decreases."""
        self._next_fetch = 0
        """The number of mixes from which a neighbour's state may be fetched again."""
        self._extra_versions = 0
        """The offers made within updates. An offer's version is the number of updates plus this, so it always grows."""
        self._events: list[dict[str, Any]] = []
        self._isolation = Isolation()
        spec, flat = setup.plan.spec, setup.flat
        if flat.schema.frozen:  # a state has them, unlike a message
            self.max_state_bytes = MAX_STATE_BYTES
        self._gossip = GossipPeer(
            setup.me.rank,
            setup.plan,
            flat.schema.hash,
            flat.schema.num_elements,
            transport=GrpcTransport(setup.loop, tls=setup.tls),
            incarnation=setup.incarnation,
            num_parameters=len(flat.trainable),
            pinned=setup.device.type == "cuda",
            on_superseded=lambda peer: setup.on_superseded(f"rank {peer} is connected to it"),
        )
        self._diagnostics = open_diagnostics(
            spec,
            setup.learner_dir,
            rank=setup.me.rank,
            incarnation=setup.incarnation,
            num_parameters=len(flat.trainable),
        )

    @abstractmethod
    def learn(self, counters: Counters, *, measure: bool) -> tuple[UpdateResult, int]:
        """Make one local update of the parameters.

        Args:
            counters: the counters before the update.
            measure: compute the norm of the update, which costs a pass over the parameters.

        Returns:
            The result of the update, and the number of steps that it took.

        Raises:
            Interrupted: a stop was requested before the update was made.
        """

    @property
    def is_waiting(self) -> bool:
        return self._gossip.is_waiting

    def open(self, *, resumes: bool = False) -> None:
        self._resumes = resumes
        self._gossip.start(resumes=resumes)

    def fetch_state(self, seconds: float, *, is_behind: bool = False) -> bytes | None:
        # What a learner of a run in progress learns from the seed is discarded when it meets a neighbour.
        is_late = self.plan.epoch > 0 and not self._resumes
        seconds = LATE_JOIN_SECONDS if is_late else seconds
        return self._gossip.fetch_state(
            seconds, give_up=self.setup.stopping, is_behind=is_behind, max_bytes=self.max_state_bytes
        )

    def begin(self, collector: Collector | None, counters: Counters) -> None:
        if self._diagnostics is not None:
            self._diagnostics.start(counters.updates, self.setup.flat.trainable)
        rank = self.setup.me.rank
        progress = {rank: counters.steps, **counters.progress}
        known = History(rank, counters.history) if counters.history else None
        self._history = self._gossip.history = known or History.estimate(rank, progress, counters.missed)
        self._trained_steps = counters.global_steps - counters.missed
        self._gossip.merge_progress(progress)
        self._gossip.join(version=counters.updates)
        gossip = self.plan.spec.gossip
        if gossip.max_staleness is not None and gossip.max_staleness < gossip.every_updates:
            self._wait_for_start(is_first=counters.updates == 0)

    def step(self, counters: Counters, *, measure: bool) -> UpdateResult | None:
        gossip, flat, diagnostics = self._gossip, self.setup.flat, self._diagnostics
        try:
            update, steps = self.learn(counters, measure=measure or diagnostics is not None)
        except RolloutInterrupted:
            self._update_progress(counters)  # the run may have reached its total steps meanwhile
            raise
        time_shares.switch(time_shares.GOSSIP)
        self._history.add_update(steps, self.plan, counters.wall_seconds)
        self._count_update(counters, steps)
        mixing = None
        if counters.updates % self.plan.spec.gossip.every_updates == 0:
            version = counters.updates + self._extra_versions
            gossip.offer(flat.vector, version=version, steps=counters.steps, give_up=self._should_give_up)
            own_steps = self._history.total
            if mixing := gossip.mix(flat.vector, self._should_give_up):
                self._update_progress(counters)
                if mixing.is_replacement:
                    self._catch_up(mixing.peers[0], own_steps)
        time_shares.switch(time_shares.OTHER)
        if diagnostics is not None:
            diagnostics.update(counters.updates, update.update_norm, mixing)
            if diagnostics.is_due(counters.updates):
                diagnostics.snapshot(counters.updates, flat.trainable, flat.gradient)
        return update

    def _count_update(self, counters: Counters, steps: int) -> None:
        """Count a finished update of `steps` steps."""
        counters.updates += 1
        counters.steps += steps
        self._gossip.merge_progress({self.setup.me.rank: counters.steps})
        self._update_progress(counters)  # a state request may be answered during the next exchange

    def _update_progress(self, counters: Counters) -> None:
        """Copy the peers' progress and the parameters' history into `counters`."""
        counters.progress, counters.history = self._gossip.progress(), self._history.steps
        if (recorded := counters.progress.get(self.setup.me.rank, 0)) > counters.steps:
            counters.adopt_steps(recorded)
        total, trained = counters.global_steps, self._history.total
        trained = total if self._history.is_near(total - trained, total) else trained
        self._trained_steps = max(self._trained_steps, trained)
        counters.missed = max(0, total - self._trained_steps)

    def _catch_up(self, peer: int, own_steps: int) -> None:
        """Fetch the rest of the state of `peer`, whose parameters have replaced ones of `own_steps` steps.

        The optimiser's state and the reward scale of other parameters could ruin these within a few updates.
        """
        gossip, steps = self._gossip, self._history.total
        if (mixes := gossip.stats().mixes) < self._next_fetch:
            return
        self._next_fetch = mixes + CAUGHT_UP_MIXES
        log.info("taking rank %d's state of %s steps in place of one of %s", peer, f"{steps:,}", f"{own_steps:,}")
        self._events.append({"event": "caught-up", "peer": peer, "fromSteps": own_steps, "toSteps": steps})
        seconds = self.plan.spec.gossip.peer_timeout_seconds
        if state := gossip.fetch_state(seconds, self._should_give_up, max_bytes=self.max_state_bytes, source=peer):
            self.setup.take_state(state)
        else:
            log.info("rank %d did not send its state; continuing with its parameters only", peer)

    def _should_give_up(self) -> bool:
        """Return whether to stop waiting for neighbours.

        Also answers state requests, since a neighbour may be blocked.
        """
        self.answer_state_requests()
        return self.setup.stopping()

    def _wait_for_start(self, *, is_first: bool) -> None:
        """Wait until all learners have started and the planned neighbours are connected.

        Otherwise the first learner would make its first updates alone and stay ahead by that many for good. The news
        that a learner has started spreads with the progress counts: a learner that knows of all makes an update, whose
        message passes the news on. A restarted learner waits only for the current ring, which bypasses absent learners.
        """
        me = self.plan.learner(self.setup.me.rank)
        until = time.monotonic() + (START_BARRIER_SECONDS if is_first else self.plan.spec.gossip.peer_timeout_seconds)

        def is_ready(stats: GossipStats) -> bool:
            if not is_first:
                return bool(stats.in_peers and stats.out_peers)
            has_all_begun = self._gossip.progress().keys() >= set(self.plan.ranks)
            return has_all_begun and stats.in_peers == me.in_peers and stats.out_peers == me.out_peers

        while time.monotonic() < until and not self._should_give_up():
            if self._gossip.wait(is_ready, WAIT_SECONDS):
                return

    def set_plan(self, plan: RunPlan) -> None:
        super().set_plan(plan)
        self._gossip.set_plan(plan)

    def answer_state_requests(self) -> None:
        self._gossip.answer_state_requests(self.setup.make_state)

    def on_saved(self) -> None:
        self.answer_state_requests()  # a pending requester might find no other peer

    def stats(self) -> GossipStats:
        return replace(self._gossip.stats(), isolated_seconds=self._isolation.seconds)

    def events(self) -> list[dict[str, Any]]:
        events, self._events = self._events, []
        is_alone = self.plan.spec.learners > 1 and not self._gossip.stats().in_peers
        change = self._isolation.update(is_alone, time.monotonic(), self.plan.spec.gossip.peer_timeout_seconds)
        return [*self._gossip.events(), *events, *change]

    def close(self) -> None:
        self._gossip.close()
        if self._diagnostics is not None:
            self._diagnostics.close()


def _make_a2c(setup: Setup, acting: PolicySetup) -> A2C:
    learner = A2C(acting.policy, setup.flat, setup.plan.spec.hyperparameters)
    if momentum.is_enabled(setup.plan.spec):
        learner.optimizer.momentum = momentum.SlowMomentum(setup.flat.trainable)
    return learner


def _make_ppo(setup: Setup, acting: PolicySetup) -> PPO:
    hyperparameters = setup.plan.spec.hyperparameters
    learner = PPO(acting.policy, setup.flat, hyperparameters, compute_type=acting.compute_type, seed=setup.me.seed)
    spec = setup.plan.spec
    # Outer momentum has not been measured on images.
    is_unmeasured = hyperparameters.momentum_weight is None and acting.policy.trunk.sees_images
    if momentum.is_enabled(spec) and not is_unmeasured:
        learner.momentum = OuterMomentum(setup.flat.trainable)
    return learner


_LEARNERS: Final[Mapping[str | None, Callable[[Setup, PolicySetup], A2C | PPO]]] = {"A2C": _make_a2c, "PPO": _make_ppo}
"""The local learner for each `AlgorithmTraits.update`."""


class Gala(GossipAlgorithm):
    """A gossip actor-learner that trains with A2C or PPO on its simulators."""

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        super().__init__(setup)
        self._learner = _LEARNERS[ALGORITHMS[setup.plan.spec.algorithm].update](setup, acting)

    @property
    def records(self) -> bool:
        return isinstance(self._learner, PPO)

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        return self._learner.optimizer.state

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        added = self._learner.momentum
        return {**self.optimizer_state, **({} if added is None else added.checkpoint_tensors())}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the momentum and its rule. A run without one continues without, unless its spec sets a weight."""
        added = self._learner.momentum
        if added is None or added.resume(tensors) or ROLLING_WINDOW in tensors:  # momentum then replaces the window
            return
        if self.plan.spec.hyperparameters.momentum_weight is None:
            log.info("this run began without momentum and continues so; hyperparameters.momentumWeight adds it")
            self._learner.momentum = None

    def begin(self, collector: Collector | None, counters: Counters) -> None:
        assert collector is not None
        self._collector = collector
        super().begin(collector, counters)

    def learn(self, counters: Counters, *, measure: bool) -> tuple[UpdateResult, int]:
        rollout = self._collector.collect()
        time_shares.switch(time_shares.LEARNING)
        if self._learner.momentum is not None:
            self._learner.momentum.prepare(self.plan.spec, counters.updates)
        return self._learner.update(rollout, self.fraction_done(counters), measure_update=measure), rollout.num_steps
