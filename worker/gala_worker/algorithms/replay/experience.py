"""All steps that a learner can learn from: its buffer with the store that keeps it, and any recorded steps."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection
from contextlib import suppress
from typing import Final

import numpy as np

from gala.errors import CheckpointError, UsageError
from gala.formats.replay_files import REFILL_STEPS
from gala_worker.algorithms.base import PolicySetup, Setup
from gala_worker.algorithms.replay.goals.hindsight import Hindsight
from gala_worker.algorithms.replay.recorded.sources import load_recorded
from gala_worker.algorithms.replay.steps.buffer import ReplayBuffer, Steps
from gala_worker.algorithms.replay.steps.reader import Arrival
from gala_worker.algorithms.replay.steps.spaces import describe_spaces
from gala_worker.algorithms.replay.storage.store import ReplayStore
from gala_worker.checkpointing.state import Counters
from gala_worker.rollout import Stepper
from gala_worker.rollout.rewards import clips_rewards
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

MIN_BUFFER_STEPS: Final = 16
POLL_SECONDS: Final = 5.0
"""Interval at which a learner that lacks steps looks for their parts."""
HANDOVER_SECONDS: Final = 30.0
"""The time for which the steps of learners that have just left are awaited, before they count as lost. It is three
times as long through a storage."""


class Experience:
    """One learner's steps, in the environment's units. Owned by the learner thread."""

    def __init__(
        self,
        setup: Setup,
        acting: PolicySetup,
        stepper: Stepper,
        counters: Counters,
        *,
        task: str | None,
        keeps_terminal: bool,
    ) -> None:
        """Load the recorded steps and the stored buffer. `task` is `ReplayStore.task`; see also `StepReader`.

        Raises:
            UsageError: the steps do not fit the run.
            SimulatorError: the environment does not suit hindsight.
        """
        assert acting.sources is not None
        spec, simulators, clips = acting.spec, stepper.simulators, clips_rewards(acting.spec)
        self._setup, self._counters, self._clips = setup, counters, clips
        self._groups = spec.environment.simulators if stepper.is_independent else 1
        """The groups of rows that step together."""
        self.total_steps = spec.total_steps
        self._has_own_rewards = stepper.hooks.training_rewards is not None
        self.rng = np.random.default_rng(setup.me.seed + (counters.steps << 32))
        expected = math.ceil(spec.total_steps / spec.learners) + acting.num_rows
        self.buffer = ReplayBuffer(spec.hyperparameters.buffer_capacity, expected, acting.num_rows)
        has_trained, on_work = counters.global_steps > 0, setup.on_work
        self.recorded = load_recorded(
            acting, simulators, clips=clips, has_trained=has_trained, keeps_terminal=keeps_terminal, on_work=on_work
        )
        self.hindsight: Hindsight | None = None
        if spec.hyperparameters.hindsight:
            self.hindsight = Hindsight(acting, simulators, self.buffer, self.recorded, clips=clips)
        if self._has_own_rewards:
            self._check_own_rewards()
        spaces = describe_spaces(acting.policy, acting.observation_space)
        self.store = ReplayStore(setup, counters, self.buffer, spaces, acting.sources, self._convert_rewards, task)
        self._needed = MIN_BUFFER_STEPS
        """The steps in the buffer from which it `is_ready`."""
        self._next_poll = self._handover_ends = -math.inf
        self._load()
        if spec.policy.pretrained is not None:
            self.await_steps(spec.total_steps // 5)

    def _check_own_rewards(self) -> None:
        if self.hindsight is not None:
            raise UsageError(
                "spec.hyperparameters.hindsight: a callback's training_rewards is not applied to the rewards of new "
                "goals; move its formula into the environment's compute_reward, or remove one of the two"
            )
        if self.recorded is not None:
            notify(
                "spec.experience: a callback's training_rewards is not applied to recorded steps, which keep the "
                "environment's rewards; if the two differ much, remove one of the settings"
            )

    def _convert_rewards(self, steps: Steps) -> Steps:
        """Return stored steps with the rewards of the present settings, which a resume may have changed."""
        rewards = steps.rewards if self._has_own_rewards else steps.environment_rewards
        return steps._replace(rewards=rewards.clip(-1.0, 1.0) if self._clips else rewards)

    def _load(self) -> None:
        setup, store, buffer = self._setup, self.store, self.buffer
        store.check()
        store.load(setup.on_work)
        if self._counters.steps or len(buffer):
            log.info("the replay buffer has %s steps", f"{len(buffer):,}")
        if store.load(setup.on_work, self._count_needed(self._count_share())):
            log.info("with borrowed steps it has %s", f"{len(buffer):,}")
        store.report_losses()
        self.await_steps()
        if self._counters.steps and self._is_refilling():
            notify(
                f"learner {setup.me.rank} can reach too few of the run's steps, and makes no gradient step until its "
                f"replay buffer has {self._needed:,}"
            )

    # ---------------------------------------------------------------- for the update rule

    @property
    def sources(self) -> dict[str, Steps]:
        """Views of all steps, by a name for notices. They are valid until the next `add`."""
        recorded = {} if self.recorded is None else {"spec.experience": self.recorded}
        return {"the replay buffer": self.buffer.steps, **recorded}

    def draw(self, count: int, size: int) -> Steps:
        """Return `count` minibatches of `size` steps, one after another. With hindsight most have new goals.

        Half of each is of `recorded` steps, if there are any (Ball et al. 2023, arXiv 2302.02948).
        """
        rng, of_recorded = self.rng, 0 if self.recorded is None else size // 2
        steps = self.buffer.sample(count * (size - of_recorded), rng)
        if self.hindsight is not None:
            steps = self.hindsight.relabel(steps, rng)
        if self.recorded is None:
            return steps
        recorded = self.recorded.select(rng.integers(self.recorded.size, size=count * of_recorded))
        if self.hindsight is not None:
            recorded = self.hindsight.relabel_recorded(recorded, rng)
        order = np.concatenate([np.arange(each.size) % count for each in (steps, recorded)]).argsort(kind="stable")
        return Steps.join((steps, recorded)).select(order)

    def count_steps_left(self) -> int:
        """Return about as many steps as this learner will still make."""
        return (self.total_steps - self._counters.global_steps) // self.store.learners

    def count_in_use(self) -> int:
        """Return about as many steps as all learners together have learned from."""
        own = max(len(self.buffer), min(self._count_share(), self.buffer.capacity))
        return self.store.learners * own + (0 if self.recorded is None else self.recorded.size)

    # ---------------------------------------------------------------- for the learner

    def add(self, arrival: Arrival) -> None:
        """Add new steps, which the counters already have. Raises: as `Hindsight.add`."""
        # Rows that step together are equally fast, although a loaded buffer has fewer steps of some of a game's.
        together = self.buffer.moves.reshape(self._groups, -1)
        together[:] = together.max(1, keepdims=True)
        self.buffer.moves[arrival.rows] += 1
        self.buffer.add(arrival.steps)
        self.store.note_steps(rejected=arrival.made - arrival.steps.size)
        if self.hindsight is not None:
            self.hindsight.add(arrival.steps)

    @property
    def is_ready(self) -> bool:
        """Whether the buffer has enough steps to learn from."""
        return len(self.buffer) >= self._needed

    def await_steps(self, trained_steps: int | None = None) -> None:
        """Be ready only once the buffer is fit for parameters that have learned from that many steps, or the run's."""
        share = self._count_share() if trained_steps is None else trained_steps // self.store.learners
        self._needed = max(self._needed, self._count_needed(share))
        if self._is_refilling():
            self._next_poll = -math.inf
            log.info("gradient steps begin when the replay buffer has %s steps", f"{self._needed:,}")

    def count_lacking(self) -> int:
        """Return the steps by which the buffer is short of its share of the run's."""
        return max(0, self._count_share() - len(self.buffer))

    def _count_share(self) -> int:
        """Return the steps that a buffer has if the run's are spread evenly, without the stale ones."""
        return max(0, self._counters.global_steps // self.store.learners - self.store.stale)

    def _count_needed(self, share: int) -> int:
        return min(REFILL_STEPS, share // 2, self.buffer.capacity)

    def _is_refilling(self) -> bool:
        """Return whether it waits for more steps than that of a new run does."""
        return self._needed > max(MIN_BUFFER_STEPS, len(self.buffer))

    def set_learners(self, learners: int, now: float, given_up: Collection[int] = ()) -> None:
        """Take a new plan's learners. The steps of those that leave arrive with their last checkpoint."""
        others = {*given_up} - {self._setup.me.rank}
        if (learners, others) != (self.store.learners, self.store.given_up):  # any change may give a rank another heir
            self._handover_ends = now + HANDOVER_SECONDS * (3 if self._setup.plan.spec.storage else 1)
        self.store.learners = learners
        self.store.given_up = others

    def end_handover(self) -> None:
        """Wait no longer for the steps of learners that have left: the next `save` counts them as lost."""
        self._handover_ends = -math.inf

    def change_task(self, task: str) -> bool:
        """Fill the buffer anew with the steps of `task`, and return True, unless that is the present one."""
        if task == (self.store.task or ""):
            return False
        self.store.change_task(task)
        self._needed = MIN_BUFFER_STEPS
        if self.hindsight is not None:
            self.hindsight.forget_index()
        return True

    def save(self) -> bool:
        """Store the new steps. Return whether those of other files have arrived. Raises: CheckpointError."""
        self.store.save()
        has_loaded = self._load_late_parts()
        if self._handover_ends == -math.inf:
            self.store.report_losses()
        return has_loaded

    def look_for_steps(self, now: float) -> bool:
        """Load the parts that this learner waits for, and count the steps that do not come. Return whether any came."""
        if now < self._next_poll:
            return False
        self._next_poll, has_loaded = now + POLL_SECONDS, False
        if not self.is_ready or self.store.count_lost():
            with suppress(CheckpointError):  # the next checkpoint reports it
                has_loaded = self._load_late_parts()
        if now >= self._handover_ends:
            self.end_handover()
            self.store.report_losses()
        return has_loaded

    def _load_late_parts(self) -> bool:
        if has_loaded := self.store.load(least=min(self._needed, self._count_needed(self._count_share()))):
            log.info("the replay buffer now has %s steps", f"{len(self.buffer):,}")
        return has_loaded
