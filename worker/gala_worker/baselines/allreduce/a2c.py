"""Synchronous A2C over several processes: every update uses all ranks' gradients, and all have the same parameters.

    act -> local gradient -> all-reduce -> the same optimiser step on every rank

The update equals that of one worker with all the simulators, except that each rank scales its rewards separately. Its
gradient is weighted by that scale and by its valid steps. A single rank needs no process group.

Parameters stay identical because all ranks start from one state and add the same numbers in the same order; a checksum
sent with the gradient verifies that periodically. Every rank is required. If one fails, the others wait for it at the
`rendezvous` and continue in a new generation, from the state of the most advanced rank.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final

import torch
from torch import Tensor

from gala.errors import GossipError, UsageError
from gala.plan import RunPlan
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.algorithms.base import WAIT_SECONDS, Algorithm, PolicySetup, Setup, make_collector
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.algorithms.updates.result import Update
from gala_worker.baselines.allreduce.group_setup import GroupBuilder
from gala_worker.baselines.allreduce.process_group import Collective, ProcessGroup, identify_device
from gala_worker.baselines.allreduce.rendezvous import MAX_PACE_MS, RendezvousHello
from gala_worker.baselines.allreduce.shared_statistics import SharedStatistics
from gala_worker.baselines.allreduce.state_sync import ReduceBuffer, StateSync, compute_checksum
from gala_worker.checkpointing.frozen_weights import hash_tensors
from gala_worker.checkpointing.state import Counters
from gala_worker.gossip.diagnostics import open_diagnostics
from gala_worker.rollout import Rollout, Stepper
from gala_worker.system import time_shares
from gala_worker.transport.stats import GossipStats

log = logging.getLogger(__name__)

CHECK_EVERY_UPDATES: Final = 50
"""Interval between comparisons of the ranks' parameters, each of which costs a pass over them."""

Finish = Callable[[float, bool, float], Update]
"""Completes an update, given the run's progress, whether to measure its norm, and the ranks' mean excess."""


@dataclass(slots=True)
class _Round:
    """An update in progress."""

    finish: Finish
    sums: ReduceBuffer
    exchange: Collective
    confirming: bool = False
    rescaled: Tensor | None = None
    """The second sum of `SharedStatistics`, if the first has overflown."""


class SynchronousA2C(Algorithm):
    """One rank of synchronous A2C. All ranks have the same role."""

    _sends_gradient: ClassVar[bool] = True
    """Whether `_start_update` leaves a gradient, which then travels with the counts and statistics."""

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        super().__init__(setup)
        self._spec = acting.spec
        self._learner = self._make_learner(acting)
        self._summand_size = len(setup.flat.gradient) + 2
        self._statistics = SharedStatistics(acting.policy)
        self._builder: GroupBuilder | None = None
        self._group: ProcessGroup | None = None
        self._sync: StateSync | None = None
        self._round: _Round | None = None
        self._frozen = ""
        """The checksum of the frozen tensors, taken once for each rendezvous."""
        self._waiting = False
        self._agreed_total = setup.plan.spec.total_steps
        """The total steps in the last plan under which all ranks synchronised."""
        self._lost_state_error: UsageError | None = None
        """The error to raise if no rank has a state to resume from after the rendezvous."""
        self._traced: int | None = None
        self._exchanges = 0
        self._rollout_ms: deque[int] = deque(maxlen=3)
        """Durations of the latest rollouts, including their gradients."""
        self._seconds = self._waited = 0.0
        self._events: deque[dict[str, Any]] = deque(maxlen=1000)
        self._diagnostics = open_diagnostics(
            setup.plan.spec, setup.learner_dir, rank=setup.me.rank, incarnation=setup.incarnation
        )

    # ---------------------------------------------------------------- the Algorithm interface

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        return self._learner.optimizer.state

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        return {**self.optimizer_state, **self._learner.scales.checkpoint_tensors()}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        self._learner.scales.resume(tensors)

    @property
    def is_waiting(self) -> bool:
        return self._waiting

    def is_run_complete(self, counters: Counters) -> bool:
        # The first rank to learn of an early end (`RunPlan.ends_at`) may lack an update that others make with its
        # gradient. All ranks therefore synchronise once more, and end with the same state.
        agreed = self._agreed_total if len(self.plan.ranks) > 1 else 0
        return counters.global_steps >= max(self.plan.total_steps, agreed)

    def open(self, *, resumes: bool = False) -> None:
        if len(self.plan.ranks) > 1:
            self._builder = self._make_builder()

    def on_state_lost(self, lost: UsageError) -> None:
        if len(self.plan.ranks) == 1:
            raise lost
        self._lost_state_error = lost

    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        self._collector = make_collector(self, stepper, self._spec, counters)
        if len(self.plan.ranks) == 1:
            self._trace(counters)

    def step(self, counters: Counters, *, measure: bool) -> Update | None:
        if len(self.plan.ranks) == 1:
            return self._step_single(counters, measure)
        time_shares.switch(time_shares.GOSSIP)
        try:
            update = self._step_distributed(counters, measure)
        except GossipError as error:
            self._leave_group(str(error))
            return None
        finally:
            time_shares.switch(time_shares.OTHER)
        self._waiting = update is None
        return update

    def set_plan(self, plan: RunPlan) -> None:
        super().set_plan(plan)
        self._leave_group(f"plan epoch {plan.epoch}")
        if self._builder is not None:
            self._builder.set_plan(plan)
        elif len(plan.ranks) > 1:
            self._builder = self._make_builder()

    def stats(self) -> GossipStats:
        others = () if self._group is None else tuple(r for r in self._group.ranks if r != self.setup.me.rank)
        return GossipStats(
            mixes=self._exchanges,
            seconds=self._seconds,
            waited_seconds=self._waited,
            in_peers=others,
            out_peers=others,
        )

    def events(self) -> list[dict[str, Any]]:
        return [self._events.popleft() for _ in range(len(self._events))]

    def close(self) -> None:
        self._leave_group("farewell")
        if self._builder is not None:
            self._builder.close()
            self._builder = None
        if self._diagnostics is not None:
            self._diagnostics.close()
            self._diagnostics = None

    # ---------------------------------------------------------------- the update rule, which `ppo` replaces

    def _make_learner(self, acting: PolicySetup) -> A2C | PPO:
        return A2C(acting.policy, self.setup.flat, self.plan.spec.hyperparameters, acting.backend)

    def _start_update(self, rollout: Rollout, counters: Counters) -> Finish:
        """Do the part of an update that precedes the first exchange, and return the rest."""
        learner = self._learner
        assert isinstance(learner, A2C)
        loss = learner.gradient(rollout, self.fraction_done(counters))
        self._record_gradient(counters)
        return lambda progress, measure, excess: learner.apply(loss, progress, measure_update=measure, excess=excess)

    # ---------------------------------------------------------------- a single rank

    def _step_single(self, counters: Counters, measure: bool) -> Update:
        self._waiting = False
        rollout = self._collector.collect()
        time_shares.switch(time_shares.LEARNING)
        finish = self._start_update(rollout, counters)
        measure = measure or self._diagnostics is not None
        update = finish(self.fraction_done(counters), measure, self._learner.scales.excess)
        time_shares.switch(time_shares.OTHER)
        self._count(counters, update, {self.setup.me.rank: rollout.num_steps})
        return update

    # ---------------------------------------------------------------- several ranks

    def _step_distributed(self, counters: Counters, measure: bool) -> Update | None:
        """Advance the current update, and return it once it is complete.

        Raises:
            GossipError: a rank has failed or left, or the ranks' parameters differ.
        """
        group = self._group or self._join_group(counters)
        if group is None or not self._sync_state(group, counters):
            return None
        if self._round is None:
            self._round = self._begin_round(group, counters)
        round_ = self._round
        if not self._wait(round_.exchange):
            return None
        steps = {rank: int(made) for rank, made in zip(group.ranks, round_.sums.steps.tolist(), strict=True)}
        if not round_.confirming:
            self._check(round_.sums, counters)
            if round_.rescaled is None and (own := self._statistics.rescale(round_.sums.statistics)) is not None:
                round_.rescaled = own.to(group.device)
                round_.exchange = group.all_reduce(round_.rescaled)
                return None  # the next call waits for it
            if counters.global_steps + sum(steps.values()) >= self.plan.total_steps:
                # A rank exits after the last update, so first confirm that every rank has received the gradient.
                round_.confirming = True
                round_.exchange = group.all_reduce(round_.sums.vector.new_zeros(1))
                if not self._wait(round_.exchange):
                    return None
        self._round = None
        self._exchanges += 1
        return self._finish_round(round_, steps, counters, measure)

    def _join_group(self, counters: Counters) -> ProcessGroup | None:
        assert self._builder is not None
        setup = self.setup
        self._frozen = self._frozen or hash_tensors(setup.flat.list_frozen())
        group = self._builder.result(
            RendezvousHello(
                run_uid=self.plan.run_uid,
                schema=setup.flat.schema.hash,
                rank=setup.me.rank,
                epoch=self.plan.epoch,
                incarnation=setup.incarnation,
                updates=counters.updates,
                global_steps=counters.global_steps,
                device=identify_device(setup.device),
                pace_ms=min(self._rollout_ms, default=0),  # the minimum, so that one pause does not count as slowness
                frozen=self._frozen,
            ),
            WAIT_SECONDS,
        )
        if group is not None:
            self._group, self._frozen = group, ""
            self._sync = StateSync(group, setup, self.optimizer_state, counters)
        return group

    def _sync_state(self, group: ProcessGroup, counters: Counters) -> bool:
        """Advance the state synchronisation that follows a rendezvous. Return whether training can proceed."""
        sync = self._sync
        if sync is None:
            return True
        if not all(self._wait(exchange) for exchange in sync.exchanges):
            return False
        sync.adopt(counters)
        if self._lost_state_error is not None and counters.global_steps == 0:
            raise self._lost_state_error
        self._sync = None
        self._agreed_total = self.plan.total_steps
        self._trace(counters)
        self._events.append(
            {
                "event": "assembled",
                "generation": group.welcome.generation,
                "members": list(group.ranks),
                "stateFrom": sync.source,
                "globalSteps": counters.global_steps,
            }
        )
        # The caller's `measure` was derived from counters that have just changed. All ranks must measure the same
        # updates, because a measured update rounds differently.
        return False

    def _begin_round(self, group: ProcessGroup, counters: Counters) -> _Round:
        flat, started = self.setup.flat, time.monotonic()
        self._statistics.begin()
        # Buffers are excluded: those that a custom network changes while acting differ between ranks.
        check = compute_checksum(flat.trainable) if self._is_checked(counters) else 0
        rollout = self._collector.collect()
        time_shares.switch(time_shares.LEARNING)
        finish = self._start_update(rollout, counters)
        self._rollout_ms.append(min(int(1000 * (time.monotonic() - started)), MAX_PACE_MS))
        time_shares.switch(time_shares.GOSSIP)
        began = time.perf_counter()
        sums = ReduceBuffer(group, self._summand_size * self._sends_gradient, self._statistics.num_elements)
        if self._sends_gradient:
            self._write_gradient(sums.gradient, rollout.num_steps)
        sums.steps[group.index] = rollout.num_steps
        sums.checksums[group.index] = check
        tail = torch.zeros(self._statistics.num_elements, device=flat.vector.device)
        self._statistics.write(tail)
        sums.statistics.copy_(tail)
        round_ = _Round(finish, sums, group.all_reduce(sums.vector))
        self._seconds += time.perf_counter() - began
        return round_

    def _finish_round(self, round_: _Round, steps: dict[int, int], counters: Counters, measure: bool) -> Update:
        excess = self._read_gradient(round_.sums.gradient) if self._sends_gradient else 1.0
        time_shares.switch(time_shares.LEARNING)
        update = round_.finish(self.fraction_done(counters), measure or self._diagnostics is not None, excess)
        # Only now, because PPO replays the rollout with the statistics that it was collected with.
        self._statistics.merge(round_.sums.statistics.to(self.setup.flat.vector.device), round_.rescaled)
        self._count(counters, update, steps)
        return update

    def _write_gradient(self, into: Tensor, steps: float) -> None:
        """Write `flat.gradient` of `steps` valid steps, its weight and its excess to `into` [P + 2] as a summand."""
        # The weight undoes the rank's own scales. Ranks that have not met a rare penalty would outweigh the others.
        hyper, scales, gradient = self.plan.spec.hyperparameters, self._learner.scales, self.setup.flat.gradient
        weight = steps * scales.get_weight(normalised=self.records and hyper.normalize_advantages)
        into[:-2].copy_(gradient.mul_(weight) if hyper.loss_reduction == "mean" else gradient)
        into[-2], into[-1] = weight, weight * (scales.excess - 1)

    def _read_gradient(self, summed: Tensor) -> float:
        """Set `flat.gradient` from the sum [P + 2] of all ranks' summands. Return their mean `RunningScales.excess`."""
        gradient, (weight, excess) = self.setup.flat.gradient.copy_(summed[:-2]), summed[-2:].tolist()
        if self.plan.spec.hyperparameters.loss_reduction == "mean":
            gradient.div_(weight or 1.0)
        return float(1 + excess / (weight or 1.0))

    def _wait(self, exchange: Collective) -> bool:
        began = time.perf_counter()
        try:
            return exchange.wait(WAIT_SECONDS)
        finally:
            waited = time.perf_counter() - began
            self._seconds += waited
            self._waited += waited

    def _is_checked(self, counters: Counters) -> bool:
        return counters.updates % CHECK_EVERY_UPDATES == 0

    def _check(self, sums: ReduceBuffer, counters: Counters) -> None:
        """Raise GossipError if the ranks' checksums differ. The next rendezvous makes the parameters equal again."""
        if self._is_checked(counters) and len(set(sums.checksums.tolist())) > 1:
            # Different processors may round differently. That is harmless, but the differences must not accumulate.
            raise GossipError(f"the ranks' parameters differ after {counters.updates} updates")

    def _count(self, counters: Counters, update: Update, steps: Mapping[int, int]) -> None:
        counters.updates += 1
        self._traced = counters.updates
        for rank, number in steps.items():
            counters.progress[rank] = counters.progress.get(rank, 0) + number
        counters.steps = counters.progress[self.setup.me.rank]
        if self._diagnostics is not None:
            self._diagnostics.update(counters.updates, update.step.update_norm, None)
            if self._diagnostics.is_due(counters.updates):
                self._diagnostics.snapshot(counters.updates, self.setup.flat.trainable, self._shard_gradient)

    def _trace(self, counters: Counters) -> None:
        """Start the diagnostics trace at the first shared state, or end it if the rank has adopted another state."""
        if self._diagnostics is None:
            return
        if self._traced is None:
            self._traced = counters.updates
            self._diagnostics.start(counters.updates, self.setup.flat.trainable)
        elif self._traced != counters.updates:
            log.warning(
                "diagnostics trace ends at update %s: the other ranks are at update %s", self._traced, counters.updates
            )
            self._diagnostics.close()
            self._diagnostics = None

    def _record_gradient(self, counters: Counters) -> None:
        """Save this rank's local gradient for the diagnostics, before the all-reduce overwrites it."""
        if self._diagnostics is not None and self._diagnostics.is_due(counters.updates + 1):
            self._shard_gradient = self.setup.flat.gradient.clone()

    def _leave_group(self, reason: str) -> None:
        """Leave the process group and discard the operations in progress."""
        self._round = self._sync = None
        if self._group is not None:
            self._group.leave()
            self._group = None
            self._events.append({"event": "parted", "reason": reason})
            log.info("left the process group: %s", reason)
        if self._builder is not None:
            self._builder.reset()
        self._waiting = True

    def _make_builder(self) -> GroupBuilder:
        setup = self.setup
        certificate = setup.tls.certificate if setup.tls else None
        return GroupBuilder(setup.loop, self.plan, setup.me.rank, setup.flat.schema.hash, setup.device, certificate)
