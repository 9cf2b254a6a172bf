"""A collector whose policy may change between any two steps, and whose simulators need not step together.

    receive the steps that have ended -> act for those simulators -> start their next steps -> the caller learns

Every simulator thus always has an action under way. Each fills its own column of a segment, at its own pace. In
lockstep all rows end together, and their step is made when it is received.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.environments import Transition
from gala_worker.environments.base import Flags
from gala_worker.environments.pool.simulators import PooledSimulators, Rows
from gala_worker.rollout.collector import Collector, RolloutInterrupted
from gala_worker.rollout.records import Recording, Rollout
from gala_worker.system import time_shares

STOP_SECONDS: Final = 0.1
"""Interval at which a learner that waits for independent simulators looks for a request to stop."""
_ALL: Final = slice(None)


class Segment(NamedTuple):
    """Consecutive steps of each of B simulators. The next segment overwrites them."""

    rollout: Rollout
    """S steps, the most of any simulator. A shorter column has its bootstrap row after its last step, and then rows
    that are not valid and may hold anything."""
    lengths: npt.NDArray[np.intp]
    """[B], the steps of each simulator."""
    ended: Flags
    """[S, B], the ends of episodes, on the host."""


class _Acted(NamedTuple):
    """The policy's inputs and outputs for K rows, or for [T + 1, B] of them. On a CPU they are arrays."""

    observations: Any
    starts: Any
    actions: Any
    parameters: Any
    values: Any
    """Zeros if the critic has a trunk of its own, which is run on a whole segment at once."""


class StreamingCollector(Collector):
    """A `Collector` for a feed-forward policy that also collects the segments of a rolling window."""

    is_independent = False
    """Whether `collect_segment` steps the simulators independently; see `configure`."""
    _steps: _Acted | None = None
    _next_actions: Any
    _lengths: npt.NDArray[np.intp] | None = None
    """The steps in each column of the segment; None while no actions are under way."""

    def configure(self, *, independent: bool, stopping: Callable[[], bool]) -> None:
        """Choose how the next segments are collected. Only simulators in worker processes can be `independent`."""
        independent &= isinstance(self._simulators, PooledSimulators)
        if independent != self.is_independent:
            self._settle()
        self.is_independent, self._stopping = independent, stopping

    def collect(self) -> Rollout:
        self._settle()
        return super().collect()

    def set_last(self, rollout: Rollout) -> None:
        """Make `find_bad_data` search this recorded rollout instead of the last segment."""
        self._last = rollout

    def collect_segment(self, rows: int, meanwhile: Callable[[int, int], None]) -> Segment:
        """Collect until the simulators have made `rows` steps in all, or one of them T. Update the statistics then.

        Args:
            meanwhile: called whenever steps have ended and the next ones have begun, with the number of those that
                ended and of the valid ones among them. It may change the parameters in place.
        """
        time_shares.switch(time_shares.ACTING)
        lengths, longest = self._begin_segment(), 0
        while rows > 0 and longest < self._shape[0]:
            ready, step = self._receive()
            t = lengths[ready].copy() if self.is_independent else longest
            lengths[ready] += 1
            longest = max(longest, int(np.max(t)) + 1) if self.is_independent else longest + 1
            count, valid = len(step.valid), int(np.count_nonzero(step.valid))
            rows -= count
            self._store_results(t, ready, step)
            self._is_seen[t, ready] = step.terminated <= step.starts
            self._act(t + 1, ready, self._read_observations(step), step.starts)
            meanwhile(count, valid)
            time_shares.switch(time_shares.ACTING)
        segment = self._end_segment(longest, lengths)
        time_shares.switch(time_shares.OTHER)
        return segment

    def _begin_segment(self) -> npt.NDArray[np.intp]:
        """Put the actions that are under way into the first row, or choose the first ones. Return the zero lengths."""
        self._clear_results()
        self._is_seen = np.zeros(self._shape, np.bool_)
        """The steps whose next observation counts for the statistics."""
        if self._lengths is None:
            self._update_statistics()
            self._columns = np.arange(self._shape[1])
            is_on_cpu = self._device.type == "cpu"
            self._act(0, _ALL, *(each.numpy() if is_on_cpu else each for each in (self._observations, self._starts)))
        else:
            assert self._steps is not None
            last = self._index(self._lengths, self._columns)
            for buffer in self._steps:
                buffer[0] = buffer[last]
        self._lengths = np.zeros(self._shape[1], np.intp)
        return self._lengths

    def _receive(self) -> tuple[Rows, Transition]:
        """Return the rows whose step has ended, at least one, and its results."""
        self._between_steps()
        if not self.is_independent:
            return _ALL, self._execute(self._next_actions)
        assert isinstance(self._simulators, PooledSimulators)
        time_shares.switch(time_shares.SIMULATORS)
        while (received := self._simulators.receive(STOP_SECONDS)) is None:
            if self._stopping():
                raise RolloutInterrupted
        time_shares.switch(time_shares.ACTING)
        return self._columns[received[0]], received[1]

    def _read_observations(self, step: Transition) -> Any:
        """Return a step's observations [K, ...], with zeros for terminal ones; see `Collector._process_vectors`."""
        is_on_cpu = self._device.type == "cpu"
        observations: Any = step.observations if is_on_cpu else self._to_device(step.observations, copy=False)
        if not self._has_vector:
            return observations
        over = step.terminated > step.starts
        if self._is_first and self._statistics is not None:
            self._observe(torch.as_tensor(observations), ~over)
        if not np.count_nonzero(over):
            return observations
        ended = self._to_device(over).view(-1, *[1] * (observations.ndim - 1))
        cleared = torch.as_tensor(observations).masked_fill(ended, 0)
        return cleared.numpy() if is_on_cpu else cleared

    def _observe(self, observations: Tensor, counts: Flags) -> None:
        """Add the observations [N, ...] where `counts` [N] is true to the statistics."""
        assert self._statistics is not None
        vectors = self._policy.extract_vector(observations[self._to_device(np.flatnonzero(counts))])
        assert vectors is not None
        self._statistics.update(vectors)

    def _act(self, t: Any, rows: Rows, observations: Any, starts: Any) -> None:
        """Choose the actions of some rows, start their step if it is independent, and store all that at `t`."""
        if (mlp := self._cache.numpy_mlp) is not None:
            mlp.refresh()
            with np.errstate(all="ignore"):
                columns = mlp.compute_parameters(observations)[0]
                actions = mlp.distribution.sample(columns, self.generator)
            self._next_actions = mlp.distribution.to_environment(actions)
            acted = _Acted(observations, starts, actions, columns.T, np.float32(0))
        else:
            acted = self._act_in_torch_rows(rows, observations, starts)
        if self._steps is None:
            self._steps = self._allocate(acted)
        at = self._index(t, rows)
        for buffer, part in zip(self._steps, acted, strict=True):
            buffer[at] = part
        if self.is_independent:  # after the observations have been copied from the shared memory
            assert isinstance(self._simulators, PooledSimulators)
            self._simulators.send(self._next_actions)

    @torch.no_grad()
    def _act_in_torch_rows(self, rows: Rows, observations: Any, starts: Any) -> _Acted:
        policy, seen = self._policy, torch.as_tensor(observations)
        with self._autocast():
            features = policy.trunk(policy.prepare(seen.clone()))  # a user's network may change its input
        parameters = policy.apply_mask(policy.compute_action_parameters(features), policy.extract_mask(seen))
        values = policy.compute_values(features) if policy.critic_trunk is None else parameters.new_zeros(len(seen))
        actions = policy.actions.sample_rows(parameters, self._columns[rows], self._shape[1], self.generator)
        on_device = self._device_steps
        self._next_actions = (policy.actions.to_environment if on_device is None else on_device[1].to_space)(actions)
        if self._device.type == "cpu":
            return _Acted(observations, starts, actions.numpy(), parameters.numpy(), values.numpy())
        return _Acted(observations, self._to_device(starts), actions, parameters, values)

    def _allocate(self, first: _Acted) -> _Acted:
        """Return zeroed buffers [T + 1, B, ...] for the parts of a step of all rows."""
        shape = self._shape[0] + 1, self._shape[1]
        if self._device.type == "cpu":
            return _Acted(*(np.zeros((*shape, *part.shape[1:]), part.dtype) for part in first))
        return _Acted(*(part.new_zeros(*shape, *part.shape[1:]) for part in first))

    def _index(self, t: Any, rows: Rows) -> tuple[Any, Any]:
        """Return the index of the buffers for some rows, at one step or at the steps `t` [K]."""
        if self._device.type == "cpu" or isinstance(rows, slice):
            return t, rows
        return self._to_device(t), self._to_device(rows)

    def _end_segment(self, longest: int, lengths: npt.NDArray[np.intp]) -> Segment:
        assert self._steps is not None
        observations, starts, actions, parameters, values = (
            torch.as_tensor(each[: longest + 1]) for each in self._steps
        )
        if self._policy.critic_trunk is not None:
            values = self._compute_values(observations.flatten(0, 1)).view(longest + 1, -1)
        self._observations, self._starts = (
            torch.as_tensor(each[self._index(lengths, self._columns)]) for each in self._steps[:2]
        )
        present, has_observed = np.arange(longest)[:, None] < lengths, self._is_first
        ended = self._flags[0, :longest] | self._flags[1, :longest]
        recording = Recording(observations, starts, parameters[:-1], None)
        rollout = self._assemble(actions[:-1], values, recording, present)
        if self._has_vector and self._statistics is not None and not has_observed:
            self._observe(observations[1:].flatten(0, 1), self._is_seen[:longest].ravel())
        return Segment(rollout, lengths, ended)

    @torch.no_grad()
    def _compute_values(self, observations: Tensor) -> Tensor:
        """Return the values [N] that the critic's own trunk gives the observations [N, ...]."""
        policy = self._policy
        if (mlp := self._cache.numpy_mlp) is not None:
            mlp.refresh()
            with np.errstate(all="ignore"):
                return torch.from_numpy(mlp.critic.forward(mlp.prepare(observations.numpy())[0].T)[-1])
        assert policy.critic_trunk is not None
        with self._autocast():
            return policy.compute_values(policy.critic_trunk(policy.prepare_both(observations.clone())[1]))

    def _autocast(self) -> torch.autocast:
        return torch.autocast(self._device.type, self._compute_type, enabled=self._compute_type != torch.float32)

    def _settle(self) -> None:
        """End the steps that are under way, and discard them. In lockstep they have not begun."""
        if self._lengths is not None and self.is_independent:
            assert isinstance(self._simulators, PooledSimulators)
            step = self._simulators.receive_all()
            self._observations = torch.as_tensor(self._read_observations(step)).clone()
            self._starts = self._to_device(step.starts)
        self._lengths = None
