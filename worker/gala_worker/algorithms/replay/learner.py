"""GALA-SAC's update: it stores the steps as they arrive, and makes the gradient steps that they have earned.

    whenever simulators have answered:  act -> store their steps -> make the gradient steps that are due
    every few gradient steps:           exchange parameters

Every learner makes `gradientStepsPerStep` gradient steps for each step of the *whole run*, on its own buffer, so the
ring's mean moves as one learner would with all the steps. Independent simulators step meanwhile. A learner that is
behind takes their steps only as fast as it learns from them.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import torch

from gala.errors import CheckpointError, UsageError
from gala.formats.notices import Kind
from gala.formats.replay_files import REFILL_STEPS
from gala.spec.learning import DEFAULT_GRADIENT_STEPS, FIRST_STEPS, count_warm_up
from gala_worker.algorithms.base import PolicySetup, Setup
from gala_worker.algorithms.optimizers.adam import STEPS
from gala_worker.algorithms.replay import rows
from gala_worker.algorithms.replay.buffer import ReplayBuffer, Steps
from gala_worker.algorithms.replay.hindsight import Hindsight
from gala_worker.algorithms.replay.minibatch import Losses
from gala_worker.algorithms.replay.pull import Pull
from gala_worker.algorithms.replay.sac import SAC
from gala_worker.algorithms.replay.sampler import Sampler
from gala_worker.algorithms.replay.store import ReplayStore
from gala_worker.algorithms.ring import Ring
from gala_worker.checkpointing.state import Counters
from gala_worker.model.policy import SoftActorCritic
from gala_worker.rollout import Collector
from gala_worker.rollout.rewards import configure_rewards
from gala_worker.system import time_shares
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

MAX_FIRST_STEPS: Final = 2048
"""See `count_first_steps`."""
MIN_BUFFER_STEPS: Final = 16
POLL_SECONDS: Final = 5.0
"""Interval at which a learner that lacks steps looks for their parts."""
HANDOVER_SECONDS: Final = 30.0
"""The time for which the steps of learners that have just left are awaited, before they count as lost. It is three
times as long through a storage."""
RECORDED_PER_STEP: Final = 7
"""The recorded steps that count with each new one, until all have. New steps must correct the critics meanwhile."""
MAX_OWED_ROUNDS: Final = 16
"""Gradient steps are dropped beyond those for this many steps of all the run's simulators. The other learners do not
wait, so a slow one would otherwise owe ever more."""
MAX_TURN_ROUNDS: Final = 1.25
MAX_TURN_WAITS: Final = 4.0
"""A learner that owes gradient steps interrupts them, to serve its simulators, once both hold:

    gradient steps in this turn >= MAX_TURN_ROUNDS x gradientStepsPerStep x the run's simulators
    seconds of this turn        >  MAX_TURN_WAITS x the seconds between its last turn and this one

With 4 learners of 4 simulators, one gradient step for each step, and 10 ms since the last turn, that is after 20
gradient steps and 40 ms. If it paid all that it owes first, the learner with the fastest CPU would make nearly all the
run's steps, and the others would overfit their small buffers."""
EXCHANGE_STEPS: Final = 8
DUE_EXCHANGE_STEPS: Final = 64
"""The gradient steps between two exchanges if they are affordable, and otherwise."""
MAX_RATE_FACTOR: Final = 2.0
"""The largest correction for the share of the gradient steps that mixing undoes; see `Ring.retention`."""


def count_first_steps(action_size: int, total_steps: int) -> int:
    """Return the run's steps before a new policy's first gradient step, during which it tries all actions.

    They are `FIRST_STEPS` for each dimension of an action, but a short run spends little more than an eighth on them.
    With fewer, the actor exploits the critics' errors at once, and fills the buffer with the dead ends that it reaches.
    """
    return max(count_warm_up(total_steps), min(FIRST_STEPS * action_size, MAX_FIRST_STEPS, total_steps // 8))


@dataclass(frozen=True, slots=True)
class ReplayUpdate:
    """The result of one update."""

    fields: dict[str, Any]
    update_norm: float | None
    is_skipped: bool
    """Whether most of its steps or of its gradients were not finite."""

    def record(self) -> dict[str, Any]:
        """Return the update's fields for metrics.jsonl. The losses are those of its last gradient step."""
        return {name: each if isinstance(each, int) else float(each) for name, each in self.fields.items()}


class ReplayLearner:
    """The local learner of GALA-SAC. Owned by the learner thread."""

    momentum: None = None

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        assert isinstance(acting.policy, SoftActorCritic)
        assert acting.sources is not None
        spec, self.sources = acting.spec or setup.plan.spec, acting.sources
        self._setup, self._acting, self._policy, self._hyper = setup, acting, acting.policy, spec.hyperparameters
        self._num_rows, self.learners = acting.num_rows or spec.environment.simulators, spec.learners
        self._num_simulators = spec.environment.simulators
        self._ratio = self._hyper.gradient_steps_per_step or DEFAULT_GRADIENT_STEPS
        self._sac = SAC(acting.policy, setup.flat, self._hyper, acting.compute_type)
        self._pull = Pull() if spec.environment.corrected else None
        self.optimizer = self._sac.optimizer
        expected = math.ceil(spec.total_steps / spec.learners) + self._num_rows
        self.buffer = ReplayBuffer(self._hyper.buffer_capacity, expected, self._num_rows)
        self.gradient_steps = self.dropped_steps = 0
        """The gradient steps that this process has made, and those that it was too slow for."""
        self.recorded: Steps | None = None
        """The steps of `spec.experience`. Set them before `begin`."""
        self.hindsight: Hindsight | None = None
        """With `hyperparameters.hindsight`. Set it before `begin`."""
        self._first_steps = FIRST_STEPS
        self._owed, self._has_mixed, self._turn_ended_at = 0.0, False, math.inf
        self._learning_rate, self._rate_factor = self._hyper.learning_rate, 1.0
        self._losses: Losses | None = None
        self._norms: list[float] = []
        self._episodes = rows.EpisodeCounter(self._num_rows)
        self._task: str | None = None
        self._next_poll = self._handover_ends = -math.inf

    def begin(self, collector: Collector, counters: Counters) -> None:
        """Load the stored buffer. The steps that the run has made so far earn no gradient steps."""
        setup = self._setup
        self._collector, self._counters, self._counted = collector, counters, counters.global_steps
        self.sampler = Sampler(self._policy, self.buffer, self._hyper, setup.me.seed + (counters.steps << 32))
        self.sampler.recorded, self.sampler.hindsight = self.recorded, self.hindsight
        if self.hindsight is not None and collector.training_rewards is not None:
            raise UsageError(
                "spec.hyperparameters.hindsight: a callback's training_rewards is not applied to the rewards of new "
                "goals; move its formula into the environment's compute_reward, or remove one of the two"
            )
        if self.recorded is not None and collector.training_rewards is not None:
            notify(
                "spec.experience: a callback's training_rewards is not applied to recorded steps, which keep the "
                "environment's rewards; if the two differ much, remove one of the settings"
            )
        spaces = rows.describe_spaces(self._policy, self._acting.observation_space)
        store = self._store = ReplayStore(setup, counters, self.buffer, spaces, self.sources, self._convert_rewards)
        store.task = self._task
        store.check()
        store.load(setup.on_work)
        if counters.steps or len(self.buffer):
            log.info("the replay buffer has %s steps", f"{len(self.buffer):,}")
        if store.load(setup.on_work, self._count_needed(self._count_share())):
            log.info("with borrowed steps it has %s", f"{len(self.buffer):,}")
        store.report_losses()
        self._needed = MIN_BUFFER_STEPS
        """The steps in the buffer from which this learner makes gradient steps."""
        self._await_steps()
        if counters.steps and self._is_refilling():
            notify(
                f"learner {setup.me.rank} can reach too few of the run's steps, and makes no gradient step until its "
                f"replay buffer has {self._needed:,}"
            )
        if self._pull is not None and (self.optimizer.state[STEPS] or setup.plan.spec.policy.pretrained):
            self._pull.forget()
        if setup.plan.spec.policy.pretrained is not None:
            self._await_steps(setup.plan.spec.total_steps // 5)
        elif self.recorded is None:
            self._first_steps = count_first_steps(self._policy.actions.num_outputs, setup.plan.spec.total_steps)
        if self.recorded is not None:
            self._first_steps = count_warm_up(setup.plan.spec.total_steps)

    def _convert_rewards(self, steps: Steps) -> Steps:
        """Return stored steps with the rewards of the present settings, which a resume may have changed."""
        rewards = steps.environment_rewards if self._collector.training_rewards is None else steps.rewards
        clips = configure_rewards(self._acting.spec or self._setup.plan.spec, self._counters.return_statistics)[0]
        return steps._replace(rewards=rewards.clip(-1.0, 1.0) if clips else rewards)

    def _count_share(self) -> int:
        """Return the steps that a buffer has if the run's are spread evenly, without the stale ones."""
        return max(0, self._counters.global_steps // self.learners - self._store.stale)

    def _count_needed(self, share: int) -> int:
        return min(REFILL_STEPS, share // 2, self.buffer.capacity)

    def _await_steps(self, trained_steps: int | None = None) -> None:
        """Pause the gradient steps until the buffer is fit for parameters that have learned from that many steps."""
        share = self._count_share() if trained_steps is None else trained_steps // self.learners
        if trained_steps is None:  # a pretrained policy may have had other rewards
            self.sampler.allow_for(share)
        self._needed = max(self._needed, self._count_needed(share))
        if self._is_refilling():
            self._next_poll = -math.inf
            log.info("gradient steps begin when the replay buffer has %s steps", f"{self._needed:,}")

    def _is_refilling(self) -> bool:
        """Return whether the gradient steps wait for more steps than those of a new run do."""
        return self._needed > max(MIN_BUFFER_STEPS, len(self.buffer))

    def set_learners(self, learners: int, now: float, given_up: Collection[int] = ()) -> None:
        """Take a new plan's learners. The steps of those that leave arrive with their last checkpoint."""
        others = {*given_up} - {self._setup.me.rank}
        if (learners, others) != (self.learners, self._store.given_up):  # any change may give a rank another heir
            self._handover_ends = now + HANDOVER_SECONDS * (3 if self._setup.plan.spec.storage else 1)
        self.learners = self._store.learners = learners
        self._store.given_up = others

    def note_change(self, callback: str) -> None:
        """Note that a callback may have changed the simulators, so that the steps depend on its code and kwargs."""
        self.sources.roles.setdefault(callback, set()).add("simulators")
        if self.hindsight is not None:
            self.hindsight.note_change()

    def set_task(self, task: str) -> None:
        """Name the simulators' task, also before `begin`. Steps of another one are stale."""
        self._task = task
        if hasattr(self, "_store") and task != (self._store.task or ""):
            self._store.change_task(task)
            self._needed = MIN_BUFFER_STEPS
            self.sampler.discard()
            self.sampler.allow_for(0)

    def save(self) -> None:
        """Store the new steps, and take those of files that have arrived since. Raises: CheckpointError."""
        self._store.save()
        self._load_late_parts()
        if self._handover_ends == -math.inf:
            self._store.report_losses()

    def _load_late_parts(self) -> None:
        if self._store.load(least=min(self._needed, self._count_needed(self._count_share()))):
            log.info("the replay buffer now has %s steps", f"{len(self.buffer):,}")
            self.sampler.allow_for(self._count_share())

    def _look_for_steps(self, now: float) -> None:
        """Load the parts that this learner waits for, and count the steps that do not come."""
        if now < self._next_poll:
            return
        self._next_poll = now + POLL_SECONDS
        if len(self.buffer) < self._needed or self._store.count_lost():
            with suppress(CheckpointError):  # the next checkpoint reports it
                self._load_late_parts()
        if now >= self._handover_ends:
            self._handover_ends = -math.inf
            self._store.report_losses()

    def update(self, ring: Ring, progress: float, *, independent: bool, measure_update: bool = False) -> ReplayUpdate:
        """Collect `rolloutLength` steps for each simulator, and learn and exchange meanwhile. It ends with the run.

        `progress`, the fraction of the run's `totalSteps`, drives the schedule of the learning rate.
        """
        hyper, collector, trainable = self._hyper, self._collector, self._setup.flat.trainable
        self._learning_rate = hyper.learning_rate * (1 - progress if hyper.learning_rate_schedule == "linear" else 1)
        self._rate_factor = min(MAX_RATE_FACTOR, 1 / min(1.0, max(ring.retention, 0.01)))
        self._norms, before = [], trainable.clone() if measure_update else None
        collector.when_idle = lambda: self._learn(ring)
        size, arrived, made, kept, spoiled = hyper.rollout_length * self._num_rows, 0, 0, 0, None
        while arrived < size and not (arrived and ring.is_complete):
            segment = collector.collect_segment(1, lambda *counts: None, independent=independent)
            steps = rows.read_steps(segment.rollout, self._episodes, keeps_terminal=self.hindsight is not None)
            steps = rows.drop_non_finite(steps, self._policy)
            # Rows that step together are equally fast, although a loaded buffer has fewer steps of some of a game's.
            together = self.buffer.moves.reshape(self._num_simulators if independent else 1, -1)
            together[:] = together.max(1, keepdims=True) + segment.lengths.reshape(together.shape)
            self.buffer.add(steps)
            ring.add_steps(count := segment.rollout.num_steps, size)
            self._store.note_steps()
            arrived, made, kept = arrived + int(segment.lengths.sum()), made + count, kept + steps.size
            if steps.size < count:
                self._store.rejected += count - steps.size
                spoiled = segment.rollout
                problem = collector.find_bad_data() or "an action is not finite"
                notify(
                    f"steps are left out of the replay buffer: {problem}; return finite numbers", Kind.STEPS_NOT_FINITE
                )
            if self.hindsight is not None:
                self.hindsight.add(steps)
            self._look_for_steps(ring.now())
            self._learn(ring)
        if not self._norms:
            self._exchange(ring, is_due=True)
        if spoiled is not None:
            collector.set_last(spoiled)
        time_shares.switch(time_shares.OTHER)
        if ring.is_complete:
            self._handover_ends = -math.inf
        collector.after_rollout()
        ring.end_update()
        is_skipped = 2 * kept < made or 2 * sum(map(math.isfinite, self._norms)) < len(self._norms)
        norm = None if before is None else float(torch.dist(trainable, before))
        return ReplayUpdate(self._describe(), norm, is_skipped)

    def _learn(self, ring: Ring) -> None:
        """Make the gradient steps that the run's steps have earned since the last call."""
        ring.progress.refresh()
        earlier, self._counted = self._counted, max(self._counted, self._counters.global_steps)
        self._owed += self._count_earned(self._counted) - self._count_earned(earlier)
        if len(self.buffer) < self._needed:
            if self._owed >= EXCHANGE_STEPS:  # old parameters would hold its neighbours back
                self._owed = 0.0
                self._exchange(ring, is_due=False)
            return
        rounds = MAX_OWED_ROUNDS * self.learners * self._num_rows
        most = max(self._count_earned(self._first_steps + rounds), EXCHANGE_STEPS)
        if self._owed > most + EXCHANGE_STEPS:
            if self._has_mixed:  # else they are for the steps that the ring has made without this process
                self.dropped_steps += int(self._owed - most)
            self._owed = most
        self._take_turn(ring)

    def _take_turn(self, ring: Ring) -> None:
        """Make the owed gradient steps, or as many as the simulators may wait for."""
        began, before = ring.now(), self._count_earned(self._counted - self.learners * self._num_rows)
        enough = self.gradient_steps + MAX_TURN_ROUNDS * (self._count_earned(self._counted) - before)
        until, is_last = began + MAX_TURN_WAITS * max(0.0, began - self._turn_ended_at), False
        while self._owed > 1 - 1e-6 and not is_last:
            time_shares.switch(time_shares.LEARNING)
            self._sac.pull = None if self._pull is None else self._find_pull(self._pull)
            self._losses = self._sac.step(self.sampler.draw(), self._learning_rate, self._rate_factor)
            self._owed, self.gradient_steps = self._owed - 1, self.gradient_steps + 1
            is_overdue = self.gradient_steps >= enough and ring.now() > until
            is_last = self._owed <= 1 - 1e-6 or is_overdue or self._setup.stopping()
            exchanges = self.gradient_steps % EXCHANGE_STEPS == 0
            if is_last or exchanges:
                self._norms += self.optimizer.finish_steps()
                if self._pull is not None:
                    self._pull.follow(float(self._losses.critic), self._count_in_use())
            if exchanges:
                self._exchange(ring, is_due=self.gradient_steps % DUE_EXCHANGE_STEPS == 0)
                self._setup.on_work()
        self._turn_ended_at = ring.now()
        time_shares.switch(time_shares.SIMULATORS)

    def _find_pull(self, pull: Pull) -> float:
        """Return the weight of the pull. Critics that have been trained elsewhere are measured first."""
        while pull.awaited:
            pull.follow(float(self._sac.differentiate(self.sampler.draw()).critic), self._count_in_use())
        return pull.weight

    def _count_in_use(self) -> int:
        """Return about as many steps as all learners' critics have learned from."""
        own = max(len(self.buffer), min(self._count_share(), self.buffer.capacity))
        return self.learners * own + (0 if self.recorded is None else self.recorded.size)

    def _count_earned(self, steps: int) -> float:
        """Return the gradient steps that a learner owes for the run's first `steps`."""
        recorded = 0 if self.sampler.recorded is None else self.sampler.recorded.size
        steps = max(0, steps - self._first_steps)
        return self._ratio * (steps + min(recorded, RECORDED_PER_STEP * steps))

    def _exchange(self, ring: Ring, *, is_due: bool) -> None:
        if (mixing := ring.exchange(is_due=is_due)) is None:
            return
        self._has_mixed = True
        if mixing.is_replacement:
            self._owed, self._counted = 0.0, self._counters.global_steps
            self.sampler.discard()
            self._await_steps()
            if self._pull is not None:
                self._pull.forget()

    def _describe(self) -> dict[str, Any]:
        fields = {"gradientSteps": int(self.optimizer.state[STEPS]), "bufferSteps": len(self.buffer)}
        if self._losses is None or not self._norms:
            return fields
        critic, actor, entropy = (each.clone() for each in self._losses)
        return fields | {
            "policyLoss": actor,
            "valueLoss": critic,
            "entropy": entropy,
            "gradientNorm": self._norms[-1],
            "learningRate": self._learning_rate * self._rate_factor,
            "temperature": self._policy.critics.log_temperature.detach().exp(),
        }
