"""The collector, which steps B simulators with the current policy.

    receive the steps that have ended -> act for those simulators -> start their next steps -> the caller may learn

Each simulator fills its own column of a segment. In lockstep all steps end together, and are made when they are
received; independent simulators each go at their own pace. A whole rollout is one segment of T steps in lockstep,
without learning in between.
"""

from __future__ import annotations

import logging
import math
import operator
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala.errors import GalaError
from gala.processes.guarded import CONTAINMENT
from gala_worker.environments import Episode, Simulators, Transition
from gala_worker.environments.base import Flags
from gala_worker.environments.pool.simulators import PooledSimulators, Rows
from gala_worker.environments.vector import VectorSimulators
from gala_worker.model import ActorCritic
from gala_worker.model.cache.rollout import ActivationCache
from gala_worker.model.distributions import StateDependentGaussian
from gala_worker.model.divergence import DivergenceFilter
from gala_worker.model.transitions import Outcomes, Transitions, select_transitions
from gala_worker.rollout.actors import Actor, NumpyActor, TorchActor, to_device
from gala_worker.rollout.records import Recording, Rollout, Segment, find_cut_steps
from gala_worker.rollout.rewards import RewardNormalisation
from gala_worker.rollout.suspicion import MAX_ENTRIES, Steps, Suspicion
from gala_worker.system import time_shares
from gala_worker.system.user_code.seeding import derive_action_seed

log = logging.getLogger(__name__)

IDLE_SECONDS: Final = 0.1
"""Interval at which a collector that waits for independent simulators calls `while_waiting`."""
_ALL: Final = slice(None)


class _TimeLimit(NamedTuple):
    """The K simulators that met a time limit in one step, and reset within it."""

    positions: npt.NDArray[np.intp]
    """[K], in a flattened array [T, B]."""
    observations: Tensor | None
    """[K, ...], the last ones of their episodes, if the environment gave them."""
    state: Tensor | None
    """[K, H], the recurrent state after the step."""


class RolloutInterrupted(BaseException):
    """A stop was requested during a rollout, which is discarded. Like KeyboardInterrupt, it passes a user's code."""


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
        reward_range: tuple[float, float] | None = None,
        max_reward: float = math.inf,
        copies_last: bool = False,
        bootstraps: bool = True,
        between_steps: Callable[[], None] = lambda: None,
    ) -> None:
        """Reset the simulators. Equal seeds and parameters give equal rollouts.

        Args:
            discount: for the time limits of simulators that reset within the step; see `Rollout`.
            record: keep a `Recording`, for algorithms that learn from a rollout later or more than once.
            observe: update the policy's observation statistics. During the first rollout they are updated at every
                step, since the scale is still unknown. A later rollout is added at the start of the next one, so that
                recomputed forward passes use the same statistics as acting did.
            reward_range: the bounds to which rewards are clipped before they are normalised.
            max_reward: `find_bad_data` reports larger rewards, for actors whose rollouts would be rejected.
            copies_last: record the rows that end an episode as `Outcomes`, for simulators without `keeps_last`.
            bootstraps: fold time limits into the rewards. Otherwise they stay `truncated`; see `Rollout`.
            between_steps: called before every step. An exception ends the rollout and propagates from `collect`.
        """
        shape = self._shape = (rollout_length, simulators.num_simulators)
        self._simulators, self._policy, self._device = simulators, policy, device
        self.max_episode_steps = simulators.max_episode_steps
        self._clip_rewards, self._normalise_rewards = clip_rewards, normalise_rewards
        self._reward_range = reward_range
        self._discount, self._max_reward, self._records = discount, max_reward, record
        self._between_steps, self._copies_last, self._bootstraps = between_steps, copies_last, bootstraps
        self.after_rollout: Callable[[], None] = lambda: None
        """Called at the end of every rollout, for the run's callbacks."""
        self.while_waiting: Callable[[], None] = lambda: None
        """Called like `between_steps` while no independent simulator ends a step."""
        self.call_step: Callable[[Callable[[Any], Transition], Any], Transition] = operator.call
        """Calls the simulators' `step` in lockstep, with their actions."""
        self.when_idle: Callable[[], None] = lambda: None
        """Called after that, for a learner that has work without new steps. It may change the parameters in place."""
        self.training_rewards: Callable[[Transitions, Tensor], Tensor] | None = None
        """Maps recorded transitions and their raw rewards [N] to the rewards [N] to learn from, on the CPU."""
        self.on_steps: Callable[[npt.NDArray[np.float32], Flags, Flags, int], None] | None = None
        """Gets each segment's raw rewards, ends of episodes and valid flags [S, B], and the number of its rows."""
        self.read_rewards: Callable[[], npt.NDArray[np.float32]] = lambda: np.zeros(0, np.float32)
        """Returns the raw rewards [N] of the last segment's valid steps, until the next one begins."""
        self.pending_steps = 0
        """The valid steps of the whole rollout in progress."""
        self._cache = ActivationCache(policy, *shape, compute_type, replays=not record)
        self.generator = torch.Generator(device).manual_seed(derive_action_seed(seed))
        first, self._encoders = simulators.reset(seed), policy.encoders
        if self._encoders is not None:
            first = self._encoders.encode(first, device)
        self._observations, self._starts = to_device(first, device), np.ones(shape[1], np.bool_)
        self._step: Callable[[Any], Transition] = simulators.step
        on_gpu = device.type == "cuda" and isinstance(simulators, VectorSimulators) and simulators
        if steps_on_device := bool(on_gpu and self._encoders is None and on_gpu.prepare_device_steps(first)):
            assert on_gpu
            self._step = on_gpu.step_on_device
        options: dict[str, Any] = {"compute_type": compute_type, "steps_on_device": steps_on_device}
        self._actor: Actor = (
            TorchActor(policy, self._cache, self.generator, num_simulators=shape[1], **options)
            if self._cache.numpy_mlp is None
            else NumpyActor(self._cache.numpy_mlp, self._cache, self.generator)
        )
        self._has_vector = policy.extract_vector(self._observations) is not None
        self._statistics = policy.normalisation if observe and self._has_vector else None
        self._stores_observations = record or self._statistics is not None or self._cache.numpy_mlp is not None
        self._buffers: dict[str, Any] = {"starts": np.ones((shape[0] + 1, shape[1]), np.bool_)}
        """[T + 1, B, ...]: the starts, the observations and the fields of `Choice`, as far as they are needed."""
        self._columns = np.arange(shape[1])
        self._lengths: npt.NDArray[np.intp] | None = None
        """The steps in each column of the last segment; None unless the actions after it have been chosen."""
        self._pool: PooledSimulators | None = None
        """The simulators, while they step independently."""
        self._is_first = True
        self._last: Rollout | None = None
        self._unobserved: tuple[Tensor, npt.NDArray[np.intp]] | None = None
        """The vectors [N, D] that the statistics have yet to get, and the numbers of their episodes [N]."""
        self._divergence, self._episodes = DivergenceFilter(), self._columns.copy()
        self._time_limits: list[_TimeLimit] = []
        self._lost: list[npt.NDArray[np.intp]] = []
        """The positions, in a flattened array [T, B], of the segment's steps that simulators have failed to make."""
        self.suspicion: Suspicion | None = None
        """None until a simulator has failed in a step, and with gSDE, whose noise cannot be drawn again."""
        self.trace: float | None = None
        """If it is set, whole rollouts leave out `find_cut_steps`."""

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

    def set_rollout_length(self, length: int) -> None:
        """Change T between two segments, and keep the steps that are under way. The collector must record."""
        assert self._records
        self._shape, earlier, self._buffers = (length, self._shape[1]), self._buffers, {}
        for name, buffer in earlier.items():
            at = 0 if self._lengths is None else self._index(buffer, self._lengths, self._columns)
            self._store(name, 0, _ALL, buffer[at])
        if self._lengths is not None:
            self._lengths = np.zeros_like(self._lengths)

    def collect(self) -> Rollout:
        """Run T steps in every simulator, and return the transitions with their values."""
        self._settle()
        if self.trace is not None and isinstance(self._simulators, PooledSimulators):
            self._simulators.rollout_length = self._shape[0]
        try:
            rollout = self._collect(self._shape[0] * self._shape[1], None).rollout
        finally:
            self.pending_steps = 0
        self.after_rollout()
        return rollout

    def collect_segment(self, rows: int, meanwhile: Callable[[int, int], object], *, independent: bool) -> Segment:
        """Collect until the simulators have made `rows` steps in all, or one of them T. Update the statistics then.

        The collector must record.

        Args:
            meanwhile: called whenever steps have ended and the next ones have begun, with the number of those that
                ended and of the valid ones among them. It may change the parameters in place, and ends the segment
                by returning True.
            independent: step each of the simulators, which must be in worker processes, at its own pace.
        """
        if isinstance(self._simulators, PooledSimulators):
            self._simulators.rollout_length = 0
        if independent != (self._pool is not None):
            self._settle()
            self._pool = self._simulators if independent else None  # type: ignore[assignment]
        segment = self._collect(rows, meanwhile)
        self._update_statistics()
        return segment

    def _collect(self, rows: int, meanwhile: Callable[[int, int], object] | None) -> Segment:
        """Collect a segment. Without `meanwhile` it is a whole rollout, after which no action is chosen."""
        time_shares.switch(time_shares.ACTING)
        first_state, length, longest = self._actor.state, self._shape[0], 0
        lengths = self._begin_segment(is_whole=meanwhile is None)
        while rows > 0 and longest < length:
            ready, step = self._receive()
            t = longest if self._pool is None else lengths[ready].copy()
            lengths[ready] += 1
            longest = longest + 1 if self._pool is None else int(lengths.max())
            rows -= len(step.valid)
            self._store_results(t, ready, step)
            observations, steps = self._read_observations(step, ready), int(np.count_nonzero(step.valid))
            self._act(t + 1, ready, observations, step.starts, chooses=meanwhile is not None or longest < length)
            if meanwhile is None:
                self.pending_steps += steps
                self._end_early(longest, step)
            elif meanwhile(len(step.valid), steps):
                rows = 0
            time_shares.switch(time_shares.ACTING)
        segment = self._end_segment(lengths, observations, first_state, is_whole=meanwhile is None)
        self._lengths = None if meanwhile is None else lengths
        time_shares.switch(time_shares.OTHER)
        return segment

    def _begin_segment(self, *, is_whole: bool) -> npt.NDArray[np.intp]:
        """Put the actions that are under way into the first row, or choose the first ones. Return the zero lengths."""
        self._rewards, self._flags = np.zeros(self._shape, np.float32), np.zeros((3, *self._shape), np.bool_)
        self._failures, self._shared_ends = np.zeros((2, *self._shape), np.bool_), 0
        self._last_observations: dict[int, npt.NDArray[Any]] = {}
        self._idle: Transition | None = None
        self._update_statistics()
        self._actor.begin(is_fixed=is_whole)
        if self._lengths is None:
            self._act(0, _ALL, self._actor.read(self._observations, None), self._starts)
        else:
            for buffer in self._buffers.values():
                buffer[0] = buffer[self._index(buffer, self._lengths, self._columns)]
        return np.zeros(self._shape[1], np.intp)

    def _receive(self) -> tuple[Rows, Transition]:
        """Return the rows whose step has ended, at least one, and its results."""
        self._between_steps()
        time_shares.switch(time_shares.SIMULATORS)
        received: tuple[Rows, Transition] | None
        if self._pool is None:
            received = _ALL, self._idle or self._step_all()
        else:
            while (received := self._pool.receive(IDLE_SECONDS)) is None:
                self.while_waiting()
                self.when_idle()
            received = self._columns[received[0]], received[1]
        time_shares.switch(time_shares.ACTING)
        return received[0], self._idle or self._encode(received[1])

    def _encode(self, step: Transition) -> Transition:
        return step if self._encoders is None else self._encoders.encode_step(step, self._device)

    def _step_all(self) -> Transition:
        try:
            return self.call_step(self._step, self._next_actions)
        except Exception as error:  # a custom environment can raise anything
            if isinstance(self._simulators, VectorSimulators) and not isinstance(error, GalaError):
                error.add_note(CONTAINMENT)
            raise

    def _store_results(self, t: Any, rows: Rows, step: Transition) -> None:
        """Store the rewards and flags of K rows, at one step or at the steps `t` [K]."""
        flags, self._rewards[t, rows] = self._flags, step.rewards
        flags[0, t, rows], flags[1, t, rows], flags[2, t, rows] = step.terminated, step.truncated, step.valid
        if step.lost is not None:
            self._lost.append((t * self._shape[1] + self._columns[rows])[step.lost])
            self._failures[0, t, rows], self._failures[1, t, rows] = step.cut, step.suspects
        last = step.last_observations
        if self._copies_last:
            ended = np.flatnonzero(step.terminated | step.truncated).tolist()
            last = {row: step.observations[row].copy() for row in ended}
        if last:
            positions = t * self._shape[1] + self._columns[rows]
            self._last_observations |= {int(positions[row]): each for row, each in last.items()}
        if self._bootstraps and step.resets_at_once and len(cut := np.flatnonzero(step.truncated & step.starts)):
            final = None if step.final_observations is None else self._upload(step.final_observations)
            state = None if self._actor.state is None else self._actor.state[self._upload(self._columns[rows][cut])]
            self._time_limits.append(_TimeLimit((t * self._shape[1] + self._columns[rows])[cut], final, state))

    def _read_observations(self, step: Transition, rows: Rows = _ALL) -> Any:
        """Return a step's observations [K, ...] for the actor, with zeros for terminal vectors.

        No action depends on a terminal observation, so it may hold anything. The loss masks it, but NaN times a zero
        gradient is still NaN.
        """
        over = step.terminated > step.starts
        observations = self._actor.read(
            step.observations, over if self._has_vector and np.count_nonzero(over) else None
        )
        if self._is_first and self._statistics is not None:
            self._episodes[rows] += step.starts
            self._note_observations(observations, self._episodes[rows], ~over)
            self._update_statistics()
        return observations

    def _act(self, t: Any, rows: Rows, observations: Any, starts: Flags, *, chooses: bool = True) -> None:
        """Store the inputs of some rows at `t`. If it `chooses`, add their actions, and start independent steps."""
        self._buffers["starts"][t, rows] = starts
        if self._stores_observations:  # first, because a user's network may change its input
            self._store("observations", t, rows, observations)
        if not chooses:
            return
        choice, self._next_actions = self._actor.act(observations, starts, rows)
        for name, part in zip(choice._fields, choice, strict=True):
            if part is not None:
                self._store(name, t, rows, part)
        if self._pool is not None:  # after the observations have been copied from the shared memory
            self._pool.send(self._next_actions)

    def _store(self, name: str, t: Any, rows: Rows, part: Any) -> None:
        if (buffer := self._buffers.get(name)) is None:
            shape = self._shape[0] + 1, self._shape[1], *part.shape[1:]
            buffer = self._buffers[name] = (
                part.new_zeros(shape) if isinstance(part, Tensor) else np.zeros(shape, part.dtype)
            )
        buffer[t if rows is _ALL else self._index(buffer, t, rows)] = part

    def _index(self, buffer: Any, t: Any, rows: Any) -> tuple[Any, Any]:
        """Return a buffer's index for the `rows` [K] at the steps `t` [K]."""
        return (self._upload(t), self._upload(rows)) if isinstance(buffer, Tensor) else (t, rows)

    def _end_early(self, steps: int, step: Transition) -> None:
        """Leave the rest of a whole rollout idle, if its length is that of whole episodes with one more step for each.

        Resets once took a step, so such a length was chosen to keep episodes whole. Filling it would cut nearly all.
        """
        if not (step.resets_at_once and self._records and step.starts.all()):
            return
        self._shared_ends += 1
        length, (episode, rest) = self._shape[0], divmod(steps, self._shared_ends)
        if steps + self._shared_ends == length and not rest and length % episode:
            nobody = np.zeros_like(step.starts)
            self._idle = Transition(step.observations, np.zeros_like(step.rewards), nobody, nobody, nobody, ~nobody)

    def _end_segment(
        self, lengths: npt.NDArray[np.intp], last: Any, first_state: Tensor | None, *, is_whole: bool
    ) -> Segment:
        """Return the stored steps. `last` are the observations that were received last."""
        longest = int(lengths.max())
        stored = {name: buffer[: longest + 1] for name, buffer in self._buffers.items()}
        observations, starts = stored.get("observations"), stored["starts"]
        if observations is not None:
            last = observations[self._index(observations, lengths, self._columns)]
        self._observations, self._starts = torch.as_tensor(last), starts[lengths, self._columns]
        values = self._actor.compute_values(observations, stored.get("values"), self._observations, self._starts)
        flags, present = self._flags[:, :longest], np.arange(longest)[:, None] < lengths
        ended, actions, recording = flags[0] | flags[1], self._upload(stored["actions"][:-1]), None
        if self._statistics is not None and not self._is_first:
            assert observations is not None
            rows = observations[1:].reshape(-1, *observations.shape[2:])
            episodes = self._episodes + (starts[1:] & present).cumsum(0)
            self._note_observations(rows, episodes.ravel(), (present & (flags[0] <= starts[1:])).ravel())
            self._episodes = episodes[-1]
        if self._records:
            parameters = self._upload(stored["parameters"][:-1])
            outcomes = Outcomes(self._rewards[:longest].copy(), self._last_observations)
            if (states := stored.get("states")) is not None:
                first_state = states[0]
            recording = Recording(
                torch.as_tensor(observations), self._upload(starts), parameters, first_state, outcomes, states
            )
        rewards = self._upload(self._compute_rewards(actions, recording, ended, present))
        self.read_rewards = partial(self._rewards[:longest].__getitem__, flags[2])
        if self.on_steps is not None:
            self.on_steps(self._rewards[:longest], ended, flags[2], int(lengths.sum()))
        if self._time_limits:
            self._bootstrap_time_limits(rewards, values)
        if self._lost:  # their return is their state's value, so the steps before them end as a rollout's last one does
            lost, self._lost = self._upload(np.concatenate(self._lost)), []
            rewards.view(-1).index_copy_(0, lost, values.detach().flatten()[lost].to(rewards.dtype))
        terminated, truncated, valid = map(self._upload, flags)
        cut, suspects = self._failures[:, :longest]
        if is_whole and self.trace is not None and cut.any():
            valid = self._upload(flags[2] & ~find_cut_steps(cut, ended, self.trace))
        num_steps, self._is_first = int(np.count_nonzero(flags[2])), False
        scale = None if self._clip_rewards else self._normalise_rewards.scale if self._normalise_rewards else 1.0
        parts = actions, values, rewards, terminated, truncated, valid
        self._last = Rollout(self._cache, *parts, num_steps, recording, reward_scale=scale)
        self._judge_failures(stored, flags[2], suspects)
        return Segment(self._last, lengths, ended, cut if cut.any() else None)

    def _judge_failures(self, stored: dict[str, Any], valid: Flags, failed: Flags) -> None:
        if self.suspicion is None and failed.any() and not isinstance(self._policy.actions, StateDependentGaussian):
            self.suspicion = Suspicion(self._policy.actions)
        if self.suspicion is None:
            return
        vectors = torch.zeros(*valid.shape, 0)
        if self._has_vector and "observations" in stored:
            found = self._policy.extract_vector(torch.as_tensor(stored["observations"][:-1]).flatten(0, 1))
            assert found is not None
            vectors = found[:, :MAX_ENTRIES].reshape(*valid.shape, -1)
        parts = stored["parameters"][:-1], stored["actions"][:-1], vectors
        parameters, actions, vectors = (to_device(part, torch.device("cpu")) for part in parts)
        self.suspicion.add(Steps(parameters, actions, vectors, valid | failed), failed)

    def _compute_rewards(
        self, actions: Tensor, recording: Recording | None, ended: Flags, present: Flags
    ) -> npt.NDArray[np.float32]:
        """Return the rewards [S, B] to learn from."""
        rewards, valid = self._rewards[: len(ended)], self._flags[2, : len(ended)]
        if self.training_rewards is not None and recording is not None and len(valid_at := np.flatnonzero(valid)):
            steps = recording.observations, actions, self._upload(ended), self._upload(valid_at)
            assert recording.outcomes is not None
            transitions = select_transitions(self._policy, *steps, recording.outcomes, normalised=False)
            rewards.flat[valid_at] = self.training_rewards(transitions, self._upload(rewards.flat[valid_at])).numpy()
        if self._clip_rewards:
            rewards = np.clip(rewards, -1.0, 1.0)
        if self._reward_range is not None:
            rewards = np.clip(rewards, *self._reward_range)
        return rewards if self._normalise_rewards is None else self._normalise_rewards(rewards, ended, valid, present)

    def _note_observations(self, observations: Any, episodes: npt.NDArray[np.intp], counts: Flags) -> None:
        """Keep the vectors of the observations [N, ...] that `counts` [N] selects for the statistics."""
        vectors = self._policy.extract_vector(torch.as_tensor(observations))
        assert vectors is not None
        self._unobserved = vectors[self._upload(np.flatnonzero(counts))], episodes[counts]

    def _update_statistics(self) -> None:
        if self._statistics is not None and self._unobserved is not None:
            is_sound = self._divergence.select(*self._unobserved, self._statistics.moments)
            self._statistics.update(self._unobserved[0], is_sound)
            self._unobserved = None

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
        return self._upload(np.concatenate([each.positions for each in limits]))

    def _settle(self) -> None:
        """Return to lockstep. Independent steps that are under way are awaited and discarded."""
        if self._lengths is not None and self._pool is not None:
            step = self._encode(self._pool.receive_all())
            self._observations, self._starts = self._upload(self._read_observations(step)), step.starts.copy()
        elif self._lengths is not None and (states := self._buffers.get("states")) is not None:
            # The last observations are acted on again, and must not enter the state twice.
            self._actor.state = states[self._index(states, self._lengths, self._columns)]
        self._buffers.pop("states", None)
        self._lengths = self._pool = None

    def set_last(self, rollout: Rollout) -> None:
        """Make `find_bad_data` search this recorded rollout instead of the last segment."""
        self._last = rollout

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

    def _upload(self, array: npt.NDArray[Any] | Tensor) -> Tensor:
        """Return a copy on the learner's device."""
        return to_device(array, self._device)
