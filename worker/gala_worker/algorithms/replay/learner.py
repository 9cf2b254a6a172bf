"""The main loop of GALA-SAC, and of any gossip learner with a replay buffer.

    whenever simulators have answered:  act -> store their steps -> make the gradient steps that are due
    every few gradient steps:           exchange parameters

The `Experience` has the steps, the `Pace` says how many gradient steps are due, and the `UpdateRule` makes them.
Independent simulators step meanwhile. A learner that is behind takes their steps only as fast as it learns from them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, SupportsFloat

import torch
from torch import Tensor

from gala.formats.notices import Kind
from gala.plan import RunPlan
from gala.spec.learning import FIRST_STEPS, count_warm_up
from gala_worker.algorithms.base import PolicySetup, Setup, StepKeeper
from gala_worker.algorithms.gossiping import GossipAlgorithm
from gala_worker.algorithms.optimizers.adam import STEPS
from gala_worker.algorithms.replay.experience import Experience
from gala_worker.algorithms.replay.pace import DUE_EXCHANGE_STEPS, EXCHANGE_STEPS, Pace
from gala_worker.algorithms.replay.steps.reader import StepReader
from gala_worker.algorithms.replay.update_rule import UpdateRule
from gala_worker.algorithms.updates.schedules import scheduled_learning_rate
from gala_worker.checkpointing.state import Counters
from gala_worker.rollout import Stepper
from gala_worker.rollout.rewards import clips_rewards
from gala_worker.system import time_shares
from gala_worker.system.hardware.transfer import read_numbers
from gala_worker.system.notices import notify

MAX_RATE_FACTOR: Final = 2.0
"""The largest correction for the share of the gradient steps that mixing undoes; see `Ring.retention`."""
MAX_DROPPED_SHARE: Final = 0.1
"""A learner gives a notice if it has dropped more of its gradient steps."""
SCHEDULE_STEPS: Final = 128
"""The steps of an update that share its first learning rate."""
CHECK_SECONDS: Final = 10.0
"""Interval at which it looks, so that a short hold-up passes."""


@dataclass(frozen=True, slots=True)
class ReplayUpdate:
    """The result of one update."""

    fields: dict[str, Any]
    update_norm: float | None
    is_skipped: bool
    """Whether most of its steps or of its gradients were not finite."""

    def record(self) -> dict[str, Any]:
        """Return the update's fields for metrics.jsonl. The losses are those of its last gradient step."""
        numbers = {name: each for name, each in self.fields.items() if not isinstance(each, int)}
        return self.fields | dict(zip(numbers, read_numbers([*numbers.values()]), strict=True))


class ReplayLearner(GossipAlgorithm, StepKeeper):
    """A gossip actor-learner that learns from stored steps."""

    def __init__(self, setup: Setup, acting: PolicySetup, rule: UpdateRule) -> None:
        super().__init__(setup)
        self._acting, self._hyper, self.rule = acting, acting.spec.hyperparameters, rule
        self._task: str | None = None
        self._has_mixed = False
        self._learning_rate, self._rate_factor = self._hyper.learning_rate, 1.0
        self._norms: list[SupportsFloat] = []
        """The gradient norms of the present update. They are read at its end."""

    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        """Load the experience, and join the ring. The steps that the run has made so far earn no gradient steps."""
        assert stepper is not None
        spec, rule, self._counters, self._hooks = self._acting.spec, self.rule, counters, stepper.hooks
        stepper.set_independent(self.mode.stepping == "independent")
        keeps_terminal, is_pretrained = bool(self._hyper.hindsight or rule.reads_terminal), bool(spec.policy.pretrained)
        clips, num_peaks = clips_rewards(spec), len(spec.training_environment.watch.peak_names)
        self._reader = self.consumer = StepReader(
            stepper, clips=clips, keeps_terminal=keeps_terminal, num_peaks=num_peaks
        )
        self.experience = Experience(
            self.setup, self._acting, stepper, counters, task=self._task, keeps_terminal=keeps_terminal
        )
        rule.note_refill(self.experience.count_lacking())
        if rule.optimizer_state[STEPS] or is_pretrained:
            rule.note_parameters()
        if (recorded := self.experience.recorded) is not None:
            first_steps = count_warm_up(spec.total_steps)
        else:
            first_steps = FIRST_STEPS if is_pretrained else rule.count_first_steps(spec.total_steps)
        self.pace = Pace(
            self._hyper.gradient_steps_per_step or rule.default_ratio,
            first_steps=first_steps,
            recorded_steps=0 if recorded is None else recorded.size,
            run_steps=counters.global_steps,
        )
        super().begin(stepper, counters)
        self._next_check = self.ring.now() + CHECK_SECONDS

    def learn(self, counters: Counters, *, measure: bool) -> ReplayUpdate:
        """Collect `rolloutLength` steps for each simulator, and learn and exchange meanwhile. It ends with the run."""
        ring, experience, trainable = self.ring, self.experience, self.setup.flat.trainable
        self._schedule_rate(counters)
        self._rate_factor = min(MAX_RATE_FACTOR, 1 / min(1.0, max(ring.retention, 0.01)))
        self._norms, before = [], trainable.clone() if measure else None
        size, made, kept = self._hyper.rollout_length * self._acting.num_rows, 0, 0

        for arrival in self._reader.read_rollout(size, when_idle=self._take_turn):
            if made >= SCHEDULE_STEPS:  # an update of many simulators may be much of the run
                self._schedule_rate(counters)
            ring.add_steps(arrival.made, size)
            experience.add(arrival)
            made, kept = made + arrival.made, kept + arrival.steps.size
            if experience.look_for_steps(ring.now()):
                self.rule.note_refill(experience.count_lacking())
            self._take_turn()
            if ring.is_complete:
                experience.end_handover()
                break

        if not self._norms:
            self._exchange(is_due=True)
        time_shares.switch(time_shares.OTHER)
        self._hooks.after_rollout()
        ring.end_update()
        self._check_dropped_steps()
        is_skipped = 2 * kept < made or 2 * sum(map(math.isfinite, read_numbers(self._norms))) < len(self._norms)
        norm = None if before is None else float(torch.dist(trainable, before))
        return ReplayUpdate(self._describe(), norm, is_skipped)

    def _schedule_rate(self, counters: Counters) -> None:
        progress, warm_up = self.fraction_done(counters), self.pace.first_steps / self.plan.spec.total_steps
        if self._hyper.learning_rate_schedule == "settling" and warm_up < 1:  # a short run is mostly its warm-up
            progress = (progress - warm_up) / (1 - warm_up)
        self._learning_rate = scheduled_learning_rate(self._hyper, progress)

    def _take_turn(self) -> None:
        """Make the gradient steps that the run's steps have earned, or as many as the simulators may wait for."""
        ring, experience, pace = self.ring, self.experience, self.pace
        ring.progress.refresh()
        pace.earn(self._counters.global_steps)
        if not experience.is_ready:
            if pace.owed >= EXCHANGE_STEPS:  # old parameters would hold its neighbours back
                pace.forgive(self._counters.global_steps)
                self._exchange(is_due=False)
            return
        pace.begin_turn(ring.now(), self.plan.spec.learners * self._acting.num_rows, was_present=self._has_mixed)
        is_last = False
        while pace.owes_step and not is_last:
            time_shares.switch(time_shares.LEARNING)
            self._norms += self.rule.step(experience, self._learning_rate, self._rate_factor)
            is_last = pace.count_step(ring.now()) or self.setup.stopping()
            exchanges = pace.made % EXCHANGE_STEPS == 0
            if is_last or exchanges:
                self.rule.pause(experience)
            if exchanges:
                self._exchange(is_due=pace.made % DUE_EXCHANGE_STEPS == 0)
                self.setup.on_work()
        pace.end_turn(ring.now())
        time_shares.switch(time_shares.SIMULATORS)

    def _exchange(self, *, is_due: bool) -> None:
        if (mixing := self.ring.exchange(is_due=is_due)) is None:
            return
        self._has_mixed = True
        if mixing.is_replacement:  # this learner was far behind, and has taken a neighbour's parameters
            self.pace.forgive(self._counters.global_steps)
            self.experience.await_steps()
            self.rule.note_refill(self.experience.count_lacking())
            self.rule.note_parameters()

    def _check_dropped_steps(self) -> None:
        if (now := self.ring.now()) < self._next_check and not self.ring.is_complete:
            return
        self._next_check, made, owed = now + CHECK_SECONDS, self.pace.made, self.pace.made + self.pace.dropped
        if owed - made > MAX_DROPPED_SHARE * owed:
            notify(
                f"learner {self.setup.me.rank} has made only {made:,} of its {owed:,} gradient steps, because the "
                "others are far faster and do not wait, so the run learns less from each step; give it as much CPU as "
                "them, make its simulators independent if they are the slow part, or lower "
                "spec.hyperparameters.gradientStepsPerStep",
                Kind.GRADIENT_STEPS_DROPPED,
            )

    def _describe(self) -> dict[str, Any]:
        fields = {"gradientSteps": int(self.optimizer_state[STEPS]), "bufferSteps": len(self.experience.buffer)}
        if not self._norms:
            return fields
        rate = self._learning_rate * self._rate_factor
        return {**fields, "gradientNorm": self._norms[-1], "learningRate": rate, **self.rule.record()}

    # ---------------------------------------------------------------- plans, callbacks and checkpoints

    def set_plan(self, plan: RunPlan) -> None:
        super().set_plan(plan)
        self.experience.total_steps = plan.spec.total_steps
        self.experience.set_learners(plan.spec.learners, self.ring.now(), plan.given_up)

    def note_callback(self, callback: str, changes: Literal["simulators", "rewards"]) -> None:
        assert self._acting.sources is not None
        self._acting.sources.roles.setdefault(callback, set()).add(changes)
        if changes == "simulators" and self.has_begun and self.experience.hindsight is not None:
            self.experience.hindsight.note_change()

    def set_task(self, task: str) -> None:
        self._task = task
        if self.has_begun and self.experience.change_task(task):
            self.rule.note_refill(0)

    def before_checkpoint(self) -> None:
        if self.experience.save():
            self.rule.note_refill(self.experience.count_lacking())

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        return self.rule.optimizer_state

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        return {**self.optimizer_state, **self.rule.checkpoint_tensors()}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        self.rule.resume(tensors)
