"""GALA: a local learner that gossips its parameters (Assran et al. 2019, arXiv 1906.04585, Algorithm 1).

    one update by the local learner -> offer the parameters -> mix what the neighbours sent

Gossip is independent of the local learner. Here that is advantage actor-critic (GALA-A2C) or PPO (GALA-PPO), acting in
simulators; in `custom` it is a user's trainer. So that more learners learn sooner, GALA-A2C adds `momentum`.
GALA-PPO exchanges within its updates (`updates.rolling`), or else adds `outer_momentum`.
"""

from __future__ import annotations

import logging
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

import torch
from torch import Tensor

from gala.algorithms import ALGORITHMS
from gala.plan import RunPlan
from gala.spec.checks.advice import find_window_obstacle
from gala_worker.algorithms.base import WAIT_SECONDS, Algorithm, PolicySetup, Setup, UpdateResult
from gala_worker.algorithms.optimizers import momentum
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.algorithms.updates.a2c import A2C
from gala_worker.algorithms.updates.ppo import PPO
from gala_worker.algorithms.updates.rolling import RollingUpdate
from gala_worker.algorithms.updates.whole_rollouts import MIN_CONTRIBUTORS, WholeRollouts
from gala_worker.checkpointing.checkpoint import INDEPENDENT_SIMULATORS, MAX_STATE_BYTES, ROLLING_WINDOW
from gala_worker.checkpointing.state import Counters
from gala_worker.gossip.diagnostics import open_diagnostics
from gala_worker.gossip.history import History
from gala_worker.gossip.isolation import Isolation
from gala_worker.gossip.pacing import ExchangePacer
from gala_worker.gossip.peer import GossipPeer
from gala_worker.rollout import Collector, RolloutInterrupted
from gala_worker.rollout.streaming import StreamingCollector
from gala_worker.system import time_shares
from gala_worker.transport.grpc.transport import GrpcTransport
from gala_worker.transport.stats import GossipStats, Mixing

log = logging.getLogger(__name__)

START_BARRIER_SECONDS: Final = 120.0
"""The longest that a synchronous learner waits for the others at the start of a run; they may start much later."""
LATE_JOIN_SECONDS: Final = 60.0
"""The longest that a learner joining a run in progress searches for a peer with a state to share."""
CAUGHT_UP_MIXES: Final = 5
"""A learner that falls far behind again within this many mixes of fetching a neighbour's state takes only its
parameters. The transfer of a large state may itself put it far behind."""
CONTRIBUTORS_DECAY: Final = 0.8
"""The share of the number of contributors that an update leaves. Another learner's steps arrive unevenly."""


class GossipAlgorithm(Algorithm):
    """The base of all gossip learners. Subclasses implement `learn`, the local update; it is their `Ring`."""

    max_state_bytes: int | None = None
    """The size limit for a neighbour's state; None for the limit of the built-in algorithms."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self._resumes = False
        self._history = History(setup.me.rank, {})
        self._trained_steps = 0
        """The global steps that the parameters are known to reflect. It names checkpoints, so it never decreases."""
        self._discarded = self._mixed_steps = 0
        """The known steps that mixing did not bring, and `GossipPeer.mixed_steps` when they were last counted."""
        self._next_fetch = 0
        """The number of mixes from which a neighbour's state may be fetched again."""
        self._counters = Counters()
        self._pacer = ExchangePacer()
        self._update_steps: int | None = None
        """The steps of a whole update, if `add_steps` may get fewer."""
        self._steps = self._exchanges = 0
        """Those of the present update."""
        self._exchanges_per_update = 1
        self._contributors = float(setup.plan.spec.learners)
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
    def learn(self, counters: Counters, *, measure: bool) -> UpdateResult:
        """Make one local update of the parameters, and count its steps with `add_steps`.

        Args:
            counters: the counters before the update.
            measure: compute the norm of the update, which costs a pass over the parameters.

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
        self._discarded = self._gossip.uncounted = counters.uncounted = counters.uncounted + counters.missed
        counters.missed = 0
        self._gossip.merge_progress(progress)
        self._gossip.join(version=counters.updates)
        if self._gossip.may_relay:
            self._gossip.relay.steps = self._history.total
            self._gossip.relay.start()
        gossip = self.plan.spec.gossip
        if gossip.max_staleness is not None and gossip.max_staleness < gossip.every_updates:
            self._wait_for_start(is_first=counters.updates == 0)

    def step(self, counters: Counters, *, measure: bool) -> UpdateResult | None:
        flat, diagnostics, mixed_before = self.setup.flat, self._diagnostics, self._gossip.mixed_steps
        self._counters, self._steps, self._exchanges = counters, 0, 0
        try:
            update = self.learn(counters, measure=measure or diagnostics is not None)
        except RolloutInterrupted:
            self._update_progress(counters)  # the run may have reached its total steps meanwhile
            raise
        time_shares.switch(time_shares.GOSSIP)
        self._count_update(counters, self._gossip.mixed_steps - mixed_before)
        mixing = None
        if self._exchanges:
            self.setup.loop.call_soon(self._pacer.read_transport_clock)
        elif counters.updates % self.plan.spec.gossip.every_updates == 0:
            own_steps = self._history.total
            mixing = self._gossip.offer_and_mix(
                flat.vector, version=counters.updates, steps=counters.steps, give_up=self._should_give_up
            )
            if mixing is not None:
                self._update_progress(counters)
                self._catch_up(mixing, own_steps)
        time_shares.switch(time_shares.OTHER)
        if diagnostics is not None:
            diagnostics.update(counters.updates, update.update_norm, mixing)
            if diagnostics.is_due(counters.updates):
                diagnostics.snapshot(counters.updates, flat.trainable, flat.gradient)
        return update

    @property
    def num_contributors(self) -> float:
        """See `Ring`."""
        return min(max(MIN_CONTRIBUTORS, self._contributors), self.plan.spec.learners)

    def add_steps(self, steps: int) -> None:
        """See `Ring`. The run's progress has the steps only after the update."""
        self._steps += steps
        self._history.add_update(steps, self.plan, self._counters.wall_seconds, update_steps=self._update_steps)

    def exchange(self, *, is_due: bool) -> Mixing | None:
        """See `Ring`."""
        if self.plan.spec.learners == 1:
            return None
        time_shares.switch(time_shares.GOSSIP)
        counters, own_steps = self._counters, self._history.total
        is_affordable = self._pacer.is_due(self.plan.spec.learners)
        self._exchanges += is_due or is_affordable
        with self._pacer.charging():
            mixing = self._gossip.mix_and_offer(
                self.setup.flat.vector,
                version=counters.updates,
                steps=counters.steps,
                is_due=is_due,
                is_affordable=is_affordable,
            )
        if mixing is not None and mixing.is_replacement:
            self._update_progress(counters)
            self._catch_up(mixing, own_steps)
        self.answer_state_requests()
        return mixing

    def _count_update(self, counters: Counters, mixed_steps: int) -> None:
        """Count a finished update, during which `mixed_steps` steps of other learners have been mixed in."""
        counters.updates += 1
        counters.steps += self._steps
        self._exchanges_per_update = max(1, self._exchanges)
        contributors = min(1 + mixed_steps / max(1, self._steps), 2.0 * self.plan.spec.learners)
        self._contributors += (1 - CONTRIBUTORS_DECAY) * (contributors - self._contributors)
        self._gossip.merge_progress({self.setup.me.rank: counters.steps})
        self._update_progress(counters)  # a state request may be answered during the next exchange

    def _update_progress(self, counters: Counters) -> None:
        """Copy the peers' progress and the parameters' history into `counters`.

        Steps that the parameters lack do not count, so the ring makes up for discarded training. But a learner that is
        behind ends with a neighbour that has finished.
        """
        finished_at = self._gossip.finished_at  # read first: the progress then includes that neighbour's
        counters.progress, counters.history = self._gossip.progress(), self._history.steps
        if (recorded := counters.progress.get(self.setup.me.rank, 0)) > counters.steps:
            counters.adopt_steps(recorded)
        total = sum(counters.progress.values())
        lacking = max(0, total - self._history.total)
        if self._history.is_near(lacking - self._discarded, total):
            lacking = min(lacking, self._discarded)  # the rest is on its way
        if self._mixed_steps != self._gossip.mixed_steps:
            # Remembered, or the tolerance would cover them as it grows with the run.
            self._discarded, self._mixed_steps = lacking, self._gossip.mixed_steps
        self._trained_steps = max(self._trained_steps, total - lacking)
        self._gossip.uncounted = counters.uncounted = max(0, total - max(self._trained_steps, finished_at))
        counters.missed = max(0, counters.global_steps - self._trained_steps)

    def _catch_up(self, mixing: Mixing, own_steps: int) -> None:
        """Fetch the rest of a peer's state, if its parameters have replaced ones of `own_steps` steps.

        The optimiser's state and the reward scale of other parameters could ruin these within a few updates.
        """
        gossip, peer, steps = self._gossip, mixing.peers[0], self._history.total
        if not mixing.is_replacement or (mixes := gossip.stats().mixes) < self._next_fetch:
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
        self._contributors += plan.spec.learners - self.plan.spec.learners
        super().set_plan(plan)
        self._gossip.set_plan(plan)

    def answer_state_requests(self) -> None:
        self._gossip.answer_state_requests(self.setup.make_state)

    def on_saved(self) -> None:
        self.answer_state_requests()  # a pending requester might find no other peer

    def stats(self) -> GossipStats:
        stats = self._gossip.stats()  # its staleness counts versions, of which each offer has one
        staleness = stats.staleness_updates // self._exchanges_per_update
        return replace(stats, staleness_updates=staleness, isolated_seconds=self._isolation.seconds)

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
    """A gossip actor-learner that trains with A2C or PPO on its simulators, from whole rollouts or a rolling window."""

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        super().__init__(setup)
        spec = setup.plan.spec
        self._learner = _LEARNERS[ALGORITHMS[spec.algorithm].update](setup, acting)
        self._whole_rollouts = WholeRollouts(self._learner)
        self._rolling: RollingUpdate | None = None
        """None unless the last update had the window."""
        self._num_rows = acting.num_rows or spec.environment.simulators
        self._may_roll = find_window_obstacle(spec) is None
        environment, asked = spec.environment, spec.hyperparameters.rolling_window
        self._is_independent = self._may_roll and (
            environment.is_async if environment.independent is None else environment.independent
        )
        """Whether the simulators step independently: while the run has several learners, or always if the spec asks."""
        self._has_window = self._may_roll and (
            self._is_independent or bool(asked) or not acting.policy.trunk.sees_images
        )
        """Whether the run has the window, at least while it has several learners."""

    @property
    def records(self) -> bool:
        return isinstance(self._learner, PPO)

    @property
    def steps_independently(self) -> bool:
        return self._is_independent and (self.plan.spec.learners > 1 or bool(self.plan.spec.environment.independent))

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        return self._learner.optimizer.state

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        added = None if self._has_window else self._learner.momentum
        marks = {ROLLING_WINDOW: self._has_window, INDEPENDENT_SIMULATORS: self._is_independent}
        tensors = {name: torch.tensor(True) for name, is_set in marks.items() if is_set}
        return {**self.optimizer_state, **tensors, **({} if added is None else added.checkpoint_tensors())}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        """Keep the update, the stepping and the momentum that the run began with, unless its spec sets them."""
        spec = self.plan.spec
        is_asked = bool(spec.environment.independent)
        self._has_window = self._may_roll and (
            ROLLING_WINDOW in tensors or is_asked or bool(spec.hyperparameters.rolling_window)
        )
        self._is_independent = self._has_window and (is_asked or INDEPENDENT_SIMULATORS in tensors)
        if self._may_roll and not self._has_window:
            log.info("this run began with whole rollouts and continues so; hyperparameters.rollingWindow changes that")
        added = self._learner.momentum
        if added is None or added.resume(tensors) or ROLLING_WINDOW in tensors:  # momentum may replace the window
            return
        if spec.hyperparameters.momentum_weight is None:
            log.info("this run began without momentum and continues so; hyperparameters.momentumWeight adds it")
            self._learner.momentum = None

    def begin(self, collector: Collector | None, counters: Counters) -> None:
        assert collector is not None
        self._collector = collector
        super().begin(collector, counters)

    def learn(self, counters: Counters, *, measure: bool) -> UpdateResult:
        spec, collector, progress = self.plan.spec, self._collector, self.fraction_done(counters)
        if not (self.steps_independently or (self._has_window and spec.learners > 1)):
            self._rolling = self._update_steps = None
            self._whole_rollouts.prepare(spec, counters.updates)
            return self._whole_rollouts.update(collector, self, progress, measure_update=measure)
        assert isinstance(self._learner, PPO)
        assert isinstance(collector, StreamingCollector)
        self._rolling = self._rolling or RollingUpdate(self._learner, spec.hyperparameters, self._num_rows)
        self._update_steps = spec.hyperparameters.rollout_length * self._num_rows
        collector.configure(independent=self.steps_independently, stopping=self.setup.stopping)
        return self._rolling.update(collector, self, progress, measure_update=measure)
