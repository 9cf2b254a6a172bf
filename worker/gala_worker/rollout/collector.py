"""The collector of whole rollouts: T steps of the current policy in B simulators.

An algorithm collects a rollout, updates the parameters from it (for example `algorithms.a2c`), and exchanges the
result.
"""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.environments import Episode, Simulators, Transition
from gala_worker.environments.base import Flags
from gala_worker.environments.spaces.tensors import is_tensor, map_leaves
from gala_worker.environments.vector import VectorSimulators
from gala_worker.model import ActorCritic
from gala_worker.model.cache.rollout import ActivationCache
from gala_worker.model.distributions import ActionDistribution
from gala_worker.model.numpy.numpy_mlp import NumpyMlp
from gala_worker.model.transitions import Transitions, select_transitions
from gala_worker.rewards import RewardNormalisation
from gala_worker.rollout.records import Recording, Rollout
from gala_worker.system import time_shares
from gala_worker.system.seeding import derive_action_seed

log = logging.getLogger(__name__)


class _TimeLimit(NamedTuple):
    """The K simulators that met a time limit in one step, and reset within it."""

    positions: npt.NDArray[np.intp]
    """[K], in a flattened array [T, B]."""
    observations: Tensor | None
    """[K, ...], the last ones of their episodes, if the environment gave them."""
    state: Tensor | None
    """[K, H], the recurrent state after the step."""


class RolloutInterrupted(Exception):
    """A stop was requested during a rollout, which is discarded."""


def _move_constants(distribution: ActionDistribution, device: torch.device) -> ActionDistribution:
    """Return a copy whose `to_space` takes actions on the device instead of the CPU."""
    moved = copy.copy(distribution)
    vars(moved).update(map_leaves(lambda value: value.to(device) if is_tensor(value) else value, vars(distribution)))
    return moved


class Collector:
    """Steps the simulators with the current policy. Owned by the learner thread."""

    def __init__(
        self,
        simulators: Simulators,
        policy: ActorCritic,
        *,
        rollout_length: int,
        clip_rewards: bool,
        compute_type: torch.dtype,
        device: torch.device,
        seed: int,
        discount: float = 0.99,
        record: bool = False,
        observe: bool = True,
        normalise_rewards: RewardNormalisation | None = None,
        max_reward: float = math.inf,
        between_steps: Callable[[], None] = lambda: None,
    ) -> None:
        """Reset the simulators. Equal seeds and parameters give equal rollouts.

        Args:
            discount: for the time limits of simulators that reset within the step; see `Rollout`.
            record: keep a `Recording`, for algorithms that learn from a rollout later or more than once.
            observe: update the policy's observation statistics. During the first rollout they are updated at every
                step, since the scale is still unknown. A later rollout is added at the start of the next one, so that
                recomputed forward passes use the same statistics as acting did.
            max_reward: `find_bad_data` reports larger rewards, for actors whose rollouts would be rejected.
            between_steps: called before every step. An exception ends the rollout and propagates from `collect`.
        """
        shape = self._shape = (rollout_length, simulators.num_simulators)
        self._simulators = simulators
        self.max_episode_steps = simulators.max_episode_steps
        self._policy, self._compute_type = policy, compute_type
        self._clip_rewards = clip_rewards
        self._normalise_rewards = normalise_rewards
        self._max_reward = max_reward
        self._between_steps = between_steps
        self.after_rollout: Callable[[], None] = lambda: None
        """Called at the end of every rollout, for the run's callbacks."""
        self.training_rewards: Callable[[Transitions, Tensor], Tensor] | None = None
        """Maps recorded transitions and their raw rewards [N] to the rewards [N] to learn from, on the CPU."""
        self._statistics = policy.normalisation if observe else None
        self._is_first = True
        self._last: Rollout | None = None
        self._pending_vectors: list[Tensor] = []
        self._shared_ends = 0
        """The steps of this rollout after which all simulators started an episode."""
        self._idle: Transition | None = None
        """The result of the remaining steps of a rollout that has ended early; see `_end_early`."""
        self._device = device
        self._cache = ActivationCache(policy, *shape, compute_type, replays=not record)
        self.generator = torch.Generator(device).manual_seed(derive_action_seed(seed))
        self._starts = torch.ones(shape[1], dtype=torch.bool, device=device)
        first = simulators.reset(seed)
        self._observations = self._to_device(first)
        self._device_steps: tuple[VectorSimulators, ActionDistribution] | None = None
        """Set if observations and actions stay on the GPU: the simulators, and the conversion of actions there."""
        if (
            device.type == "cuda"
            and isinstance(simulators, VectorSimulators)
            and simulators.prepare_device_steps(first)
        ):
            self._device_steps = simulators, _move_constants(policy.actions, device)
        self._discount = discount
        self._time_limits: list[_TimeLimit] = []
        self._has_vector = policy.extract_vector(self._observations) is not None
        self._state = policy.initial_state(shape[1])
        self._recorded: Tensor | None = None
        if record:
            self._recorded = self._observations.new_empty(rollout_length + 1, *self._observations.shape)
            self._recorded_starts = torch.ones(rollout_length + 1, shape[1], dtype=torch.bool, device=device)

    @property
    def observations(self) -> Tensor:
        """The observations [B, ...] for the next step, which that step may overwrite."""
        return self._observations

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

    def collect(self) -> Rollout:
        """Run T steps in every simulator, and return the transitions with their values."""
        time_shares.switch(time_shares.ACTING)
        self._clear_results()
        self._shared_ends, self._idle = 0, None
        self._update_statistics()
        mlp = self._cache.numpy_mlp
        rollout = self._assemble(*(self._act_in_torch() if mlp is None else self._act_in_numpy(mlp)))
        time_shares.switch(time_shares.OTHER)
        self.after_rollout()
        return rollout

    def _clear_results(self) -> None:
        self._rewards = np.zeros(self._shape, np.float32)
        self._flags = np.zeros((3, *self._shape), np.bool_)

    def _assemble(
        self, actions: Tensor, values: Tensor, recording: Recording | None, present: Flags | None = None
    ) -> Rollout:
        """Return the stored results of as many steps as `actions` has, of which some may not be `present`."""
        self._is_first = False
        rewards, flags = self._rewards[: len(actions)], self._flags[:, : len(actions)]
        if self.training_rewards is not None and recording is not None and len(valid_at := np.flatnonzero(flags[2])):
            steps = recording.observations, actions, self._to_device(flags[0] | flags[1]), self._to_device(valid_at)
            transitions = select_transitions(self._policy, *steps, normalised=False)
            rewards.flat[valid_at] = self.training_rewards(transitions, self._to_device(rewards.flat[valid_at])).numpy()
        if self._clip_rewards:
            rewards = np.clip(rewards, -1.0, 1.0)
        if self._normalise_rewards is not None:
            rewards = self._normalise_rewards(rewards, flags[0] | flags[1], flags[2], present)
        scaled = self._to_device(rewards)
        if self._time_limits:
            self._bootstrap_time_limits(scaled, values)
        terminated, truncated, valid = map(self._to_device, flags)
        num_steps = int(np.count_nonzero(flags[2]))
        self._last = Rollout(self._cache, actions, values, scaled, terminated, truncated, valid, num_steps, recording)
        return self._last

    def _update_statistics(self) -> None:
        if self._statistics is not None and (pending := self._pending_vectors):
            self._statistics.update(pending[0] if len(pending) == 1 else torch.cat(pending))
            pending.clear()

    def _execute(self, actions: Any) -> Transition:
        """Step all simulators."""
        time_shares.switch(time_shares.SIMULATORS)
        on_device = self._device_steps
        step = self._simulators.step(actions) if on_device is None else on_device[0].step_on_device(actions)
        time_shares.switch(time_shares.ACTING)
        return step

    def _step_simulators(self, t: int, actions: Any) -> Transition:
        """Execute the actions of step `t`, and store the rewards and flags."""
        if self._idle is not None:
            return self._idle
        step = self._execute(actions)
        self._store_results(t, slice(None), step)
        if step.resets_at_once and self._recorded is not None and step.starts.all():
            self._end_early(t + 1, step)
        return step

    def _end_early(self, steps: int, step: Transition) -> None:
        """Leave the rest of the rollout idle, if its length is that of whole episodes with one more step for each.

        Resets once took a step, so such a length was chosen to keep episodes whole. Filling it would cut nearly all.
        """
        self._shared_ends += 1
        length, (episode, rest) = self._shape[0], divmod(steps, self._shared_ends)
        if steps + self._shared_ends == length and not rest and length % episode:
            nobody = np.zeros_like(step.starts)
            self._idle = Transition(step.observations, np.zeros_like(step.rewards), nobody, nobody, nobody, ~nobody)

    def _store_results(self, t: Any, rows: Any, step: Transition) -> None:
        """Store the rewards and flags of K rows, given as indices or a slice, at one step or at the steps `t` [K]."""
        self._rewards[t, rows] = step.rewards
        self._flags[0, t, rows], self._flags[1, t, rows], self._flags[2, t, rows] = (
            step.terminated,
            step.truncated,
            step.valid,
        )
        if step.resets_at_once and len(cut := np.flatnonzero(step.truncated & step.starts)):
            final = None if step.final_observations is None else self._to_device(step.final_observations)
            state = None if self._state is None else self._state[self._to_device(cut)]
            positions = t * self._shape[1] + np.arange(self._shape[1])[rows]
            self._time_limits.append(_TimeLimit(positions[cut], final, state))

    @torch.no_grad()
    def _bootstrap_time_limits(self, rewards: Tensor, values: Tensor) -> None:
        """Turn the time limits at which simulators reset at once into terminations with the same return.

        Without its last observation, an episode is bootstrapped from the one before, as rsl_rl does.
        """
        limits, self._time_limits = self._time_limits, []
        if known := [each for each in limits if each.observations is not None]:
            observations = torch.cat([each.observations for each in known if each.observations is not None])
            states = [each.state for each in known if each.state is not None]
            last = self._policy(observations, torch.cat(states) if states else None).value
            values = values.flatten().index_copy(0, self._locate(known), last.to(values.dtype))
        positions = self._locate(limits)
        rewards.view(-1).index_add_(0, positions, values.flatten()[positions], alpha=self._discount)
        for limit in limits:
            self._flags[0].flat[limit.positions], self._flags[1].flat[limit.positions] = True, False

    def _locate(self, limits: list[_TimeLimit]) -> Tensor:
        return self._to_device(np.concatenate([each.positions for each in limits]))

    def _act_in_torch(self) -> tuple[Tensor, Tensor, Recording | None]:
        """Run the steps with any policy, and return the `Rollout`'s actions, values and recording."""
        actions, parameters = [], []
        first_state = self._state
        self._cache.begin()
        for t in range(len(self._rewards)):
            self._between_steps()
            self._record_step(t)
            output = self._cache.act(self._observations, self._starts)
            self._state = output.state
            actions.append(self._policy.actions.sample(output.parameters, self.generator))
            parameters.append(output.parameters)
            if self._device_steps is None:
                step = self._step_simulators(t, self._policy.actions.to_environment(actions[-1]))
            else:
                step = self._step_simulators(t, self._device_steps[1].to_space(actions[-1]))
            self._observations = self._to_device(step.observations, copy=False)
            if output.state is not None or self._recorded is not None:
                self._starts = self._to_device(step.starts)
            if self._has_vector:
                self._process_vectors(step)
        self._record_step(len(self._rewards))
        recording = None
        if self._recorded is not None:
            recording = Recording(self._recorded, self._recorded_starts, torch.stack(parameters), first_state)
        return torch.stack(actions), self._cache.compute_values(self._observations, self._starts), recording

    def _act_in_numpy(self, mlp: NumpyMlp) -> tuple[Tensor, Tensor, Recording | None]:
        """Do what `_act_in_torch` does for the built-in MLP, with tensors only for the results."""
        length, batch = self._rewards.shape
        first = self._observations.numpy()
        observations = np.empty((length + 1, *first.shape), first.dtype)
        starts, over = np.empty((length + 1, batch), np.bool_), np.empty((length, batch), np.bool_)
        observations[0], starts[0] = first, self._starts.numpy()
        rows = observations.reshape(length + 1, batch, -1)
        vectors = rows[1:, :, : mlp.num_inputs]
        actions, parameters, inputs = [], [], []
        mlp.refresh()
        for t in range(length):
            self._between_steps()
            with np.errstate(all="ignore"):  # not around the simulators, whose warnings are the user's
                columns, prepared = mlp.compute_parameters(observations[t])
                actions.append(mlp.distribution.sample(columns, self.generator))
            parameters.append(columns.T)
            inputs.append(prepared)
            step = self._step_simulators(t, mlp.distribution.to_environment(actions[-1]))
            observations[t + 1], starts[t + 1] = step.observations, step.starts
            if np.count_nonzero(np.greater(step.terminated, step.starts, out=over[t])):
                observations[t + 1, over[t]] = 0  # see `_process_vectors`
            if self._is_first and self._statistics is not None:
                self._statistics.update(torch.from_numpy(vectors[t, ~over[t]]))
                mlp.refresh()
        if not self._is_first and self._statistics is not None:
            self._pending_vectors.append(torch.from_numpy(vectors[~over]))
        self._observations, self._starts = torch.from_numpy(observations[-1]), torch.from_numpy(starts[-1])
        with np.errstate(all="ignore"):
            joined = np.concatenate([*inputs, mlp.prepare(observations[-1])[0]])
            values = mlp.critic.forward(joined.T)[-1].reshape(length + 1, batch)
        masks = rows[:-1, :, mlp.num_inputs :].reshape(length * batch, -1)
        self._cache.store_inputs(
            torch.from_numpy(joined[:-batch]), torch.from_numpy(masks != 0) if masks.size else None
        )
        recording = None
        if self._recorded is not None:
            self._recorded = torch.from_numpy(observations)
            recording = Recording(
                self._recorded, torch.from_numpy(starts), torch.from_numpy(np.array(parameters)), None
            )
        return torch.from_numpy(np.array(actions)), torch.from_numpy(values), recording

    def _record_step(self, t: int) -> None:
        if self._recorded is not None:
            self._recorded[t] = self._observations
            self._recorded_starts[t] = self._starts

    def _process_vectors(self, step: Transition) -> None:
        """Pass new vector observations to the statistics, and replace terminal observations with zeros.

        No action depends on a terminal observation, so it may hold anything. The loss masks it, but NaN times a zero
        gradient is still NaN.
        """
        over = step.terminated & ~step.starts
        if self._statistics is not None:
            vectors = self._policy.extract_vector(self._observations[self._to_device(np.flatnonzero(~over))])
            assert vectors is not None
            if self._is_first:
                self._statistics.update(vectors)
            else:
                self._pending_vectors.append(vectors)
        if over.any():
            ended = self._to_device(over).view(-1, *[1] * (self._observations.ndim - 1))
            self._observations = self._observations.masked_fill(ended, 0)

    def find_bad_data(self) -> str | None:
        """Describe the bad data in the last rollout ("a reward of simulator 3 is not finite"), or return None.

        Images are checked through the critic's values for them.
        """
        if self._last is None:
            return None
        rewards, observed = self._last.rewards, self._last.values
        if self._has_vector and (recording := self._last.recording) is not None:
            vectors = self._policy.extract_vector(recording.observations.flatten(0, 1))
            assert vectors is not None
            observed = vectors.view(*recording.observations.shape[:2], -1)
        elif self._has_vector:
            last = self._policy.input_vector(self._policy.prepare(self._observations))
            observed = torch.cat((self._last.cache.stacked_vectors(), last.unsqueeze(0)))
        for subject, is_bad, problem in (
            ("a reward", rewards.isfinite().logical_not(), "not finite"),
            ("a reward", rewards.abs() > self._max_reward, f"beyond {self._max_reward:g}"),
            ("an observation", observed.isfinite().logical_not(), "not finite"),
        ):
            found = is_bad.transpose(0, 1).nonzero()  # simulator, step and, for a vector, entry
            if len(found):
                entry = f" at entry {int(found[0, 2])}" if is_bad.ndim == 3 else ""
                return f"{subject} of simulator {int(found[0, 0])} is {problem}{entry}"
        return None

    def pop_episodes(self) -> list[Episode]:
        """Return the full episodes that ended since the last call."""
        return self._simulators.pop_episodes()

    def _to_device(self, array: npt.NDArray[Any] | Tensor, *, copy: bool = True) -> Tensor:
        """Return `array` on the learner's device. If it is there already, `copy=False` shares its memory.

        Transfers to a GPU go through pinned memory, which torch's allocator caches, so that the host does not block.
        """
        if self._device.type == "cuda":
            if isinstance(array, Tensor):
                return array.to(self._device, copy=copy)
            return torch.from_numpy(array).pin_memory().to(self._device, non_blocking=True)
        assert isinstance(array, np.ndarray)
        return torch.from_numpy(array.copy(order="K") if copy else array)
