"""The last T steps of a learner's simulators, from which `rolling` draws its minibatches."""

from __future__ import annotations

from dataclasses import replace

from torch import Tensor

from gala_worker.rollout import Recording, Rollout


class Window:
    """A ring buffer of recorded steps, for a feed-forward policy.

    It has room for 2 T steps, and moves the newest back to its beginning when it is full. The last T are thus always
    contiguous and in order, so they can be read as an ordinary `Rollout`, at the cost of one more copy of each step.
    """

    def __init__(self, length: int) -> None:
        """`length` is T. The memory is allocated by the first `append`."""
        self._length = length
        self._buffers: list[Tensor] = []
        self._start = self._end = 0

    def __len__(self) -> int:
        """The number of steps of each simulator that it holds, at most T."""
        return self._end - self._start

    def clear(self) -> None:
        """Forget all steps."""
        self._start = self._end = 0

    def append(self, new: Rollout) -> Rollout:
        """Add at most T recorded steps that follow the last ones, and return the whole window until the next call.

        The result's `cache` and `num_steps` are those of `new`.
        """
        recording, added = new.recording, len(new.valid)
        assert recording is not None
        # The first three have a further row, for the state after the last step. The next steps overwrite it.
        parts = [recording.observations, recording.starts, new.values, recording.parameters]
        parts += [new.actions, new.rewards, new.terminated, new.truncated, new.valid]
        if not self._buffers:
            self._buffers = [part.new_empty(2 * self._length + 1, *part.shape[1:]) for part in parts]
        start, end = max(self._start, self._end + added - self._length), self._end
        if end + added > 2 * self._length:
            for buffer in self._buffers:
                buffer[: end - start] = buffer[start:end]  # no overlap, since start > T
            start, end = 0, end - start
        held = []
        for buffer, part in zip(self._buffers, parts, strict=True):
            buffer[end : end + len(part)] = part
            held.append(buffer[start : end + len(part)])
        self._start, self._end = start, end + added
        observations, starts, values, parameters, actions, rewards, terminated, truncated, valid = held
        return replace(
            new,
            actions=actions,
            values=values,
            rewards=rewards,
            terminated=terminated,
            truncated=truncated,
            valid=valid,
            recording=Recording(observations, starts, parameters, None),
        )
