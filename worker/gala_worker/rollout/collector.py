"""The collector, which builds rollouts from a stepper's transitions, with their values and the rewards to learn from.

Each simulator fills its own column of a segment. A whole rollout is one segment of T steps in lockstep, without
learning in between. Groups of emulators also make its successor's first step while it is learned from.

The observation statistics are updated at every step of the first segment, since the scale is still unknown. A later
rollout is added at the start of the next one, so that recomputed forward passes use the same statistics as acting did.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.environments import Transition
from gala_worker.environments.base import Flags
from gala_worker.environments.pool.simulators import PooledSimulators, Rows
from gala_worker.model.transitions import RawOutcomes, select_transitions
from gala_worker.rollout.records import Recording, Rollout, Segment, find_cut_steps
from gala_worker.rollout.rewards import RewardNormalisation
from gala_worker.rollout.stepper import ALL, Stepper
from gala_worker.system import time_shares


class _TimeLimit(NamedTuple):
    """The K simulators that met a time limit in one step, and reset within it."""

    positions: npt.NDArray[np.intp]
    """[K], in a flattened array [T, B]."""
    observations: Tensor | None
    """[K, ...], the last ones of their episodes, if the environment gave them."""
    state: Tensor | None
    """[K, H], the recurrent state after the step."""


class SegmentWatch(Protocol):
    """An observer of a collector's segments."""

    def add_steps(self, ended: Flags, valid: Flags, rows: int) -> None:
        """Note a segment [S, B], of which `rows` were made."""


class Collector:
    """Builds rollouts of `Stepper.rollout_length` steps. Owned by the learner thread."""

    def __init__(
        self,
        stepper: Stepper,
        *,
        clip_rewards: bool,
        discount: float = 0.99,
        normalise_rewards: RewardNormalisation | None = None,
        reward_range: tuple[float, float] | None = None,
        max_reward: float = math.inf,
        trace: float | None = None,
    ) -> None:
        """If the stepper `records`, rollouts have a `Recording`.

        Args:
            discount: for the time limits of simulators that reset within the step; see `Rollout`.
            reward_range: the bounds to which rewards are clipped before they are normalised.
            max_reward: `find_bad_data` reports larger rewards, for actors whose rollouts would be rejected.
            trace: if it is set, whole rollouts leave out `find_cut_steps`.
        """
        self.stepper, self._policy, self._actor, self._upload = stepper, stepper.policy, stepper.actor, stepper.upload
        self._columns = stepper.columns
        shape = self._shape = (stepper.rollout_length, len(self._columns))
        self._clip_rewards, self._normalise_rewards, self._reward_range = clip_rewards, normalise_rewards, reward_range
        self._discount, self._max_reward, self._trace = discount, max_reward, trace
        self.watch: SegmentWatch | None = None
        self.pending_steps = 0
        """The valid steps of the whole rollout in progress."""
        self.observations, self._starts = stepper.first_observations, np.ones(shape[1], np.bool_)
        """The inputs [B, ...] of the next step, which that step may overwrite."""
        self._stores_observations = stepper.records or stepper.observer is not None or self._actor.needs_observations
        self._buffers: dict[str, Any] = {"starts": np.ones((shape[0] + 1, shape[1]), np.bool_)}
        """[T + 1, B, ...]: the starts, the observations and the fields of `ActionChoice`, as far as they are needed."""
        self._lengths: npt.NDArray[np.intp] | None = None
        """The steps in each column of the last segment; None unless the actions after it have been chosen."""
        self._queued: list[tuple[int, Tensor | None]] = []
        """The steps whose results are still on the GPU, each with the recurrent state after it."""
        self._last: Rollout | None = None
        self._time_limits: list[_TimeLimit] = []
        self._lost: list[npt.NDArray[np.intp]] = []
        """The positions, in a flattened array [T, B], of the segment's steps that simulators have failed to make."""

    def set_rollout_length(self, length: int) -> None:
        """Change T between two segments, and keep the steps that are under way. The stepper must record."""
        assert self.stepper.records
        self._shape, earlier, self._buffers = (length, self._shape[1]), self._buffers, {}
        for name, buffer in earlier.items():
            self._store(name, 0, ALL, buffer[0] if self._lengths is None else self._select(buffer, self._lengths))
        if self._lengths is not None:
            self._lengths = np.zeros_like(self._lengths)

    def collect(self) -> Rollout:
        """Run T steps in every simulator, and return the transitions with their values."""
        if self.stepper.groups is None:
            self._settle()
        if self._trace is not None and isinstance(self.stepper.simulators, PooledSimulators):
            self.stepper.simulators.rollout_length = self._shape[0]
        try:
            for _, steps in self._read(self._shape[0] * self._shape[1], is_whole=True):
                self.pending_steps += steps
            rollout = self._end_segment(is_whole=True).rollout
        finally:
            self.pending_steps = 0
        self.stepper.hooks.after_rollout()
        return rollout

    def read_segment(self, rows: int, *, independent: bool) -> Iterator[tuple[int, int]]:
        """Collect until the simulators have made `rows` steps in all, or one of them T. `end_segment` must follow.

        Whenever steps have ended and the next ones have begun, it yields the number of those that ended and of the
        valid ones among them. The caller may then change the parameters in place, or stop. The stepper must record.

        Args:
            independent: step each of the simulators, which must be in worker processes, at its own pace.
        """
        if isinstance(self.stepper.simulators, PooledSimulators):
            self.stepper.simulators.rollout_length = 0
        if independent != self.stepper.is_independent:
            self._settle()
            self.stepper.set_independent(independent)
        return self._read(rows, is_whole=False)

    def end_segment(self) -> Segment:
        """Return the steps of `read_segment`, and update the statistics."""
        segment = self._end_segment(is_whole=False)
        if (observer := self.stepper.observer) is not None:
            observer.update()
        return segment

    def _read(self, rows: int, *, is_whole: bool) -> Iterator[tuple[int, int]]:
        """Collect a segment. After a whole rollout, only groups of emulators get their next actions."""
        time_shares.switch(time_shares.ACTING)
        stepper, length, reached, answers = self.stepper, self._shape[0], 0, 0
        first_observer, turns = stepper.observer if self._last is None else None, len(stepper.turns)
        self._looks_ahead, queues = not is_whole or stepper.groups is not None, stepper.can_queue and not first_observer
        lengths = self._made = self._begin_segment(is_whole=is_whole)
        while rows > 0 and reached < length:
            t: Any = answers // turns
            ready: Rows = ALL
            starts: Any
            if queues:
                self._queued.append((t, None if self._actor.state is None else self._actor.state.clone()))
                (observations, starts), made, steps = stepper.queue_step(), len(lengths), len(lengths)
            else:
                ready, step = stepper.receive()
                t = t if isinstance(ready, slice) else lengths[ready].copy()
                self._store_results(t, ready, step, self._actor.state)
                observations, starts = stepper.read_observations(step), step.starts
                made, steps = len(starts), int(np.count_nonzero(step.valid))
                if first_observer is not None:
                    first_observer.hold_step(observations, ready, step)
                    first_observer.update()
            lengths[ready] += 1
            rows, answers = rows - made, answers + 1
            reached = answers // turns if isinstance(ready, slice) else int(lengths.max())
            self._received = observations
            self._act(t + 1, ready, observations, starts, chooses=self._looks_ahead or reached < length)
            yield made, steps
            time_shares.switch(time_shares.ACTING)

    def _begin_segment(self, *, is_whole: bool) -> npt.NDArray[np.intp]:
        """Put the actions that are under way into the first row, or choose the first ones. Return the zero lengths."""
        self._rewards, self._flags = np.zeros(self._shape, np.float32), np.zeros((3, *self._shape), np.bool_)
        self._failures = np.zeros((2, *self._shape), np.bool_)
        self._last_observations: dict[int, npt.NDArray[Any]] = {}
        self._first_state = self._actor.state
        if (observer := self.stepper.observer) is not None:
            observer.update()
        self._actor.begin(is_fixed=is_whole and self.stepper.groups is None)
        if self._lengths is None:
            self._buffers["starts"][0] = self._starts
            for rows in self.stepper.turns:
                observations = self.observations if rows is ALL else self.observations[rows]
                self._act(0, rows, self._actor.read(observations, None), self._starts[rows])
        else:
            for buffer in self._buffers.values():
                buffer[0] = self._select(buffer, self._lengths)
        return np.zeros(self._shape[1], np.intp)

    def _store_results(self, t: Any, rows: Rows, step: Transition, state: Tensor | None) -> None:
        """Store the rewards and flags of K rows, at one step or at the steps `t` [K]. `state` [B, H] has made them."""
        self._buffers["starts"][t + 1, rows] = step.starts
        flags, self._rewards[t, rows] = self._flags, step.rewards
        flags[0, t, rows], flags[1, t, rows], flags[2, t, rows] = step.terminated, step.truncated, step.valid
        if step.lost is not None:
            self._lost.append((t * self._shape[1] + self._columns[rows])[step.lost])
            self._failures[0, t, rows], self._failures[1, t, rows] = step.cut, step.suspects
        if last := step.last_observations:
            positions = t * self._shape[1] + self._columns[rows]
            self._last_observations |= {int(positions[row]): each for row, each in last.items()}
        if step.resets_at_once and len(cut := np.flatnonzero(step.truncated & step.starts)):
            final = None if step.final_observations is None else self._upload(step.final_observations)
            state = None if state is None else state[self._upload(self._columns[rows][cut])]
            self._time_limits.append(_TimeLimit((t * self._shape[1] + self._columns[rows])[cut], final, state))

    def _act(self, t: Any, rows: Rows, observations: Any, starts: Any, *, chooses: bool = True) -> None:
        """Store the observations of some rows at `t`. If it `chooses`, add their actions, which may start steps."""
        if self._stores_observations:  # first: a user's network, or the next step, may change them
            self._store("observations", t, rows, observations)
        if not chooses:
            return
        choice = self.stepper.act(observations, starts, rows)
        for name, part in zip(choice._fields, choice, strict=True):
            if part is not None:
                self._store(name, t, rows, part)

    def _store(self, name: str, t: Any, rows: Rows, part: Any) -> None:
        if (buffer := self._buffers.get(name)) is None:
            shape = self._shape[0] + 1, self._shape[1], *part.shape[1:]
            buffer = self._buffers[name] = (
                part.new_zeros(shape) if isinstance(part, Tensor) else np.zeros(shape, part.dtype)
            )
        buffer[t if rows is ALL else (t, rows) if isinstance(rows, slice) else self._index(buffer, t, rows)] = part

    def _index(self, buffer: Any, t: Any, rows: Any) -> tuple[Any, Any]:
        """Return a buffer's index for the `rows` [K] at the steps `t` [K]."""
        return (self._upload(t), self._upload(rows)) if isinstance(buffer, Tensor) else (t, rows)

    def _select(self, buffer: Any, steps: npt.NDArray[np.intp]) -> Any:
        """Return each column's entry at its own step [B]. If those are all the same, it is a view."""
        return buffer[
            self._index(buffer, steps, self._columns) if np.count_nonzero(steps != steps[0]) else int(steps[0])
        ]

    def _end_segment(self, *, is_whole: bool) -> Segment:
        """Return the stored steps."""
        time_shares.switch(time_shares.ACTING)
        stepper, lengths, last, first_state = self.stepper, self._made, self._received, self._first_state
        if queued := self._queued:
            self._queued = []
            for (t, state), step in zip(queued, stepper.finish_steps()[0], strict=True):
                self._store_results(t, ALL, step, state)
        longest, self._lengths = int(lengths.max()), lengths if self._looks_ahead else None
        stored = {name: buffer[: longest + 1] for name, buffer in self._buffers.items()}
        observations, starts = stored.get("observations"), stored["starts"]
        if observations is not None:
            last = self._upload(self._select(observations, lengths))
        self.observations, self._starts = torch.as_tensor(last), starts[lengths, self._columns]
        values = self._actor.compute_values(
            observations, stored.get("values"), self.observations, self._starts, has_last=self._looks_ahead
        )
        flags, present = self._flags[:, :longest], np.arange(longest)[:, None] < lengths
        ended, actions, recording = flags[0] | flags[1], self._upload(stored["actions"][:-1]), None
        if stepper.observer is not None and self._last is not None:
            stepper.observer.hold_segment(stored["observations"][1:], starts[1:], flags[0], present)
        if stepper.records:
            parameters = self._upload(stored["parameters"][:-1])
            outcomes = RawOutcomes(self._rewards[:longest].copy(), self._last_observations)
            if (states := stored.get("states")) is not None:
                first_state = states[0]
            recording = Recording(
                torch.as_tensor(observations), self._upload(starts), parameters, first_state, outcomes, states
            )
        rewards = self._upload(self._compute_rewards(actions, recording, ended, present))
        inputs = None if observations is None else observations[:-1]
        if self.watch is not None:
            self.watch.add_steps(ended, flags[2], int(lengths.sum()))
        if self._time_limits:
            self._bootstrap_time_limits(rewards, values)
        if self._lost:  # their return is their state's value, so the steps before them end as a rollout's last one does
            lost, self._lost = self._upload(np.concatenate(self._lost)), []
            rewards.view(-1).index_copy_(0, lost, values.detach().flatten()[lost].to(rewards.dtype))
        terminated, truncated, valid = self._upload(flags).unbind()
        cut, suspects = self._failures[:, :longest]
        if is_whole and self._trace is not None and cut.any():
            valid = self._upload(flags[2] & ~find_cut_steps(cut, ended, self._trace))
        num_steps = int(np.count_nonzero(flags[2]))
        scale = None if self._clip_rewards else self._normalise_rewards.scale if self._normalise_rewards else 1.0
        parts = actions, values, rewards, terminated, truncated, valid
        self._last = Rollout(self._actor.cache, *parts, num_steps, recording, reward_scale=scale)
        stepper.judge_failures(inputs, stored["parameters"][:-1], stored["actions"][:-1], flags[2], suspects)
        time_shares.switch(time_shares.OTHER)
        return Segment(self._last, lengths, ended, cut if cut.any() else None)

    def _compute_rewards(
        self, actions: Tensor, recording: Recording | None, ended: Flags, present: Flags
    ) -> npt.NDArray[np.float32]:
        """Return the rewards [S, B] to learn from."""
        rewards, valid = self._rewards[: len(ended)], self._flags[2, : len(ended)]
        change = self.stepper.hooks.training_rewards
        if change is not None and recording is not None and len(valid_at := np.flatnonzero(valid)):
            steps = recording.observations, actions, self._upload(ended), self._upload(valid_at)
            assert recording.outcomes is not None
            transitions = select_transitions(self._policy, *steps, recording.outcomes, normalised=False)
            rewards.flat[valid_at] = change(transitions, self._upload(rewards.flat[valid_at])).numpy()
        if self._clip_rewards:
            rewards = np.clip(rewards, -1.0, 1.0)
        if self._reward_range is not None:
            rewards = np.clip(rewards, *self._reward_range)
        return rewards if self._normalise_rewards is None else self._normalise_rewards(rewards, ended, valid, present)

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
        if self._lengths is not None and self.stepper.is_independent:
            step = self.stepper.receive_all()
            self.observations, self._starts = self._upload(self.stepper.read_observations(step)), step.starts.copy()
        elif self._lengths is not None and self._actor.state is not None:
            # The last observations are acted on again, and must not enter the state twice.
            self._actor.state.copy_(self._select(self._buffers["states"], self._lengths))
        if self._lengths is not None:
            self._buffers.pop("states", None)
        self._lengths = None
        self.stepper.set_independent(False)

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
        if self.stepper.has_vector and (recording := self._last.recording) is not None:
            vectors = self._policy.extract_vector(recording.observations.flatten(0, 1))
            assert vectors is not None
            observed = vectors.view(*recording.observations.shape[:2], -1)
        elif self.stepper.has_vector and self._last.cache is not None:
            last = self._policy.input_vector(self._policy.prepare(self.observations))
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
