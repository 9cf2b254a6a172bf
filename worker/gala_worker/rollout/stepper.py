"""The stepper, which steps B simulators with the current policy and yields their transitions.

    `act` for some simulators, which starts their steps -> `receive` the steps that have ended -> `act` for those ...

In lockstep all steps end together, and are made when they are received; independent simulators each go at their own
pace. Beside a GPU, groups of emulators take turns, and step from `act` on. A simulator on the GPU may be stepped
without a wait, and its results read later (`queue_step`).

A stepper keeps no steps. Its consumer does: a `Collector` builds rollouts, and a `StepReader` fills a buffer.
"""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala.errors import GalaError
from gala.processes.guarded import CONTAINMENT
from gala_worker.environments import Simulators, Transition
from gala_worker.environments.atari.groups import EmulatorGroups
from gala_worker.environments.base import Flags
from gala_worker.environments.pool.simulators import PooledSimulators, Rows
from gala_worker.environments.vector import VectorSimulators
from gala_worker.model import PolicyNetwork
from gala_worker.model.distributions import StateDependentGaussian
from gala_worker.model.transitions import Transitions
from gala_worker.rollout.actors import ActionChoice, Actor
from gala_worker.rollout.observer import Observer
from gala_worker.rollout.suspicion import MAX_ENTRIES, Attempts, Suspicion
from gala_worker.system import time_shares
from gala_worker.system.hardware.backend import Backend
from gala_worker.system.hardware.transfer import upload
from gala_worker.system.user_code.seeding import derive_action_seed

log = logging.getLogger(__name__)

IDLE_SECONDS: Final = 0.1
"""Interval at which a stepper that waits for independent simulators calls `while_waiting`."""
ALL: Final = slice(None)


class RolloutInterrupted(BaseException):
    """A stop was requested during a rollout, which is discarded. Like KeyboardInterrupt, it passes a user's code."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Hooks:
    """What a worker does around its simulators' steps. An exception ends the rollout, and propagates."""

    between_steps: Callable[[], None] = lambda: None
    """Called before every step."""
    while_waiting: Callable[[], None] = lambda: None
    """Called while no independent simulator ends a step."""
    call_step: Callable[[Callable[[Any], Any], Any], Any] = operator.call
    """Calls the simulators' `step` in lockstep, with their actions."""
    after_rollout: Callable[[], None] = lambda: None
    """Called at the end of every rollout, for the run's callbacks."""
    training_rewards: Callable[[Transitions, Tensor], Tensor] | None = None
    """Maps recorded transitions and their raw rewards [N] to the rewards [N] to learn from, on the CPU."""
    on_observations: Callable[[Any, Any], None] | None = None
    """Reads the simulators' space, and their rows [K, ...] on which actions will be chosen, before the encoders."""


class Consumer(Protocol):
    """The consumer of a stepper's transitions, as the worker's checks and reports see it."""

    pending_steps: int
    """The steps that have been made, and are not yet in the counters."""

    @property
    def observations(self) -> Tensor:
        """The observations [B, ...] for the next step, which that step may overwrite."""

    def find_bad_data(self) -> str | None:
        """Describe the bad data in the last rollout ("a reward of simulator 3 is not finite"), or return None."""


class Stepper:
    """Steps the simulators with the current policy. Owned by the learner thread."""

    def __init__(
        self,
        simulators: Simulators,
        policy: PolicyNetwork,
        backend: Backend,
        *,
        seed: int,
        rollout_length: int,
        record: bool = False,
        observe: bool = True,
        copies_last: bool = False,
        hooks: Hooks = Hooks(),
    ) -> None:
        """Reset the simulators. Equal seeds and parameters give equal steps.

        Args:
            record: the consumer keeps the observations. It also does if the actor has no cache.
            observe: the policy's observation statistics follow these simulators.
            copies_last: fill `Transition.last_observations` from the rows, for simulators without `keeps_last`.
        """
        self.simulators, self.policy, self.hooks = simulators, policy, hooks
        self.rollout_length, self.backend, self._copies_last = rollout_length, backend, copies_last
        size, device = simulators.num_simulators, policy.device
        self._device, self._encoders = device, policy.encoders
        self.columns = np.arange(size)
        self.generator = torch.Generator(device).manual_seed(derive_action_seed(seed))
        first = simulators.reset(seed)
        if hooks.on_observations is not None:
            hooks.on_observations(simulators.observation_space, first)
        if self._encoders is not None:
            first = self._encoders.encode(first, device)
        self.first_observations = self.upload(first)
        self._step: Callable[[Any], Transition] = simulators.step
        self.actor = backend.build(
            Actor, policy, backend, self.generator, num_simulators=size, cached_steps=0 if record else rollout_length
        )
        self.records = record or self.actor.cache is None
        self.groups = simulators if isinstance(simulators, EmulatorGroups) else None
        self._queue: VectorSimulators | None = None
        """The simulators, if their results can be read later."""
        is_plain = self._encoders is None and isinstance(simulators, VectorSimulators) and simulators
        if is_plain and is_plain.prepare_device_steps(first, device):
            self.actor.keep_actions_on_device()
            self._step = is_plain.step_on_device
            self._queue = is_plain if is_plain.can_queue and hooks.on_observations is None else None
        self.has_vector = policy.extract_vector(self.first_observations) is not None
        is_observed = observe and self.has_vector and policy.normalisation is not None
        self.observer = Observer(policy, size) if is_observed else None
        self._pool: PooledSimulators | None = None
        """The simulators, while they step independently."""
        self.suspicion: Suspicion | None = None
        """None until a simulator has failed in a step, and with gSDE, whose noise cannot be drawn again."""

    def restore_rng_state(self, state: Tensor) -> None:
        """Restore the action `generator` from a checkpoint, if that was written on the same type of device."""
        current = self.generator.get_state()
        if (state.dtype, state.shape) != (current.dtype, current.shape):
            log.info("action RNG state not restored: the checkpoint was not written on a %s device", self._device.type)
            return
        try:
            self.generator.set_state(state)
        except RuntimeError as error:
            log.warning("action RNG state not restored: the state in the checkpoint is invalid: %s", error)

    @property
    def is_independent(self) -> bool:
        """Whether each simulator steps at its own pace."""
        return self._pool is not None

    def set_independent(self, independent: bool) -> None:
        """Choose the stepping, while no step is under way. Independent simulators must be in worker processes."""
        self._pool = self.simulators if independent else None  # type: ignore[assignment]

    @property
    def turns(self) -> list[slice]:
        """The rows that step together, in the order in which they act and answer, unless they are independent."""
        return [ALL] if self.groups is None else self.groups.rows

    def act(self, observations: Any, starts: Flags | Tensor, rows: Rows) -> ActionChoice:
        """Choose the next actions of K rows. Independent ones start at once, and overwrite their last transition."""
        choice, self._next_actions = self.actor.act(observations, starts, rows)
        if self._pool is not None:
            self._pool.send(self._next_actions)
        elif self.groups is not None:
            self.groups.send(self._next_actions)
        return choice

    @property
    def can_queue(self) -> bool:
        """Whether `queue_step` may take the place of `receive`."""
        return self._queue is not None

    def queue_step(self) -> tuple[Tensor, Tensor | None]:
        """Step all simulators without a wait. Return their observations and, for a policy with memory, their starts."""
        assert self._queue is not None
        self.hooks.between_steps()
        time_shares.switch(time_shares.SIMULATORS)
        observations, terminated, truncated = self._call(self._queue.queue_step)
        time_shares.switch(time_shares.ACTING)
        if self.policy.memory is None:
            return observations, None
        ends = (upload(each, self._device, copy=False).reshape(-1) for each in (terminated, truncated))
        return observations, torch.logical_or(*ends)

    def finish_steps(self, *further: Tensor) -> tuple[list[Transition], list[npt.NDArray[Any]]]:
        """Wait once, and return the results of the queued steps, and `further` tensors as arrays."""
        assert self._queue is not None
        return self._queue.finish_steps(further)

    def receive(self, when_idle: Callable[[], None] = lambda: None) -> tuple[Rows, Transition]:
        """Return the rows whose step has ended, at least one and in ascending order, and its results.

        Args:
            when_idle: called while no independent simulator ends a step. It may change the parameters in place.
        """
        self.hooks.between_steps()
        time_shares.switch(time_shares.SIMULATORS)
        received: tuple[Rows, Transition] | None
        if self.groups is not None:
            received = self.groups.receive()
        elif self._pool is None:
            received = ALL, self._call(self._step)
        else:
            while (received := self._pool.receive(IDLE_SECONDS)) is None:
                self.hooks.while_waiting()
                when_idle()
            received = self.columns[received[0]], received[1]
        time_shares.switch(time_shares.ACTING)
        return received[0], self._encode(received[1])

    def receive_all(self) -> Transition:
        """Wait for the steps of all independent simulators."""
        assert self._pool is not None
        return self._encode(self._pool.receive_all())

    def _call[Result](self, step: Callable[[Any], Result]) -> Result:
        try:
            return self.hooks.call_step(step, self._next_actions)  # type: ignore[no-any-return]
        except Exception as error:  # a custom environment can raise anything
            if isinstance(self.simulators, VectorSimulators) and not isinstance(error, GalaError):
                error.add_note(CONTAINMENT)
            raise

    def _encode(self, step: Transition) -> Transition:
        if (watch := self.hooks.on_observations) is not None:
            watch(
                self.simulators.observation_space, step.observations[(step.terminated | step.truncated) <= step.starts]
            )
        step = step if self._encoders is None else self._encoders.encode_step(step, self._device)
        if self._copies_last:
            ended = np.flatnonzero(step.terminated | step.truncated).tolist()
            step.last_observations = {row: step.observations[row].copy() for row in ended}
        return step

    def read_observations(self, step: Transition) -> Any:
        """Return a step's observations [K, ...] for `act`, with zeros for terminal vectors.

        No action depends on a terminal observation, so it may hold anything. The loss masks it, but NaN times a zero
        gradient is still NaN.
        """
        return self.actor.read(step.observations, self.find_cleared(step))

    def find_cleared(self, step: Transition) -> Flags | None:
        """Return the rows [K] that `read_observations` clears, if there are any."""
        over = step.terminated > step.starts
        return over if self.has_vector and np.count_nonzero(over) else None

    def judge_failures(self, observations: Any, parameters: Any, actions: Any, valid: Flags, failed: Flags) -> None:
        """Show S steps [S, B, ...] to the `suspicion`. `observations` may be None. Raises: as `Suspicion.add`."""
        if self.suspicion is None and failed.any() and not isinstance(self.policy.actions, StateDependentGaussian):
            self.suspicion = Suspicion(self.policy.actions)
        if self.suspicion is None:
            return
        vectors = torch.zeros(*valid.shape, 0)
        if self.has_vector and observations is not None:
            found = self.policy.extract_vector(upload(observations, self._device, copy=False).flatten(0, 1))
            assert found is not None
            vectors = found[:, :MAX_ENTRIES].reshape(*valid.shape, -1)
        parameters, actions, vectors = (upload(it, torch.device("cpu")) for it in (parameters, actions, vectors))
        self.suspicion.add(Attempts(parameters, actions, vectors, valid | failed), failed)

    def upload(self, array: npt.NDArray[Any] | Tensor) -> Tensor:
        """Return a copy on the learner's device."""
        return upload(array, self._device)
