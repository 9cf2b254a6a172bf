"""The wire format of an IMPALA contribution, one recorded rollout, and its assembly into the learner's batch.

An actor encodes a rollout and the hub carries the bytes. The learner decodes several and joins them into the
`RolloutBatch` for `impala_update`.

All contributions of a run have the same size, which both sides compute from the spec: T steps, B simulators, the spaces
and the size of the recurrent state. There is no header, only concatenated little-endian arrays, widest dtype first so
that all are aligned. Received data is untrusted and is validated before use.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import gymnasium
import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala.errors import MessageError, NotFiniteError
from gala_worker.environments.spaces.packing import MaskedSpace, PackedSpace
from gala_worker.model.distributions import ActionDistribution
from gala_worker.rollout import Rollout
from gala_worker.system.hardware.transfer import upload
from gala_worker.transport.messages import Reason, Refusal

Arrays = dict[str, npt.NDArray[Any]]
Octets = bytes | bytearray | memoryview

MAX_REWARD: Final = 1e9
_MAX_MAGNITUDES: Final = {"rewards": MAX_REWARD, "actions": 1e12, "state": 2.0}
"""Larger values from one actor could overflow the gradient or its norm, and so waste the rollouts of all actors in the
batch. A GRU's state lies within [-1, 1] up to rounding; that of another memory has the bound of the rewards.
"""
_FLAGS: Final = ("terminated", "truncated", "valid", "starts")


class RolloutBatch(NamedTuple):
    """Recorded rollouts of N simulators from one or more actors, on the learner's device."""

    observations: Tensor
    """[T + 1, N, ...]: uint8 images, float32 vectors, or both packed as bytes. The last row is for the bootstrap."""
    actions: Tensor
    """[T, N, *event]"""
    parameters: Tensor
    """[T, N, A'], the action-distribution parameters of the behaviour policy."""
    rewards: Tensor
    """float32 [T, N]"""
    terminated: Tensor
    """bool [T, N], like the next two."""
    truncated: Tensor
    valid: Tensor
    starts: Tensor
    """bool [T + 1, N], true where an observation is the first of an episode."""
    state: Tensor | None
    """[N, H], the recurrent state before the first step, or None."""

    @classmethod
    def from_rollout(cls, rollout: Rollout) -> RolloutBatch:
        """Wrap one recorded rollout without copying it.

        Raises:
            ValueError: the rollout was not recorded.
        """
        recording = rollout.recording
        if recording is None:
            raise ValueError("the rollout has no recording")
        return cls(
            recording.observations,
            rollout.actions,
            recording.parameters,
            rollout.rewards,
            rollout.terminated,
            rollout.truncated,
            rollout.valid,
            recording.starts,
            recording.state,
        )


class RolloutLayout:
    """Encodes, decodes and validates contributions. Equal arguments give the same layout on both sides."""

    def __init__(
        self,
        steps: int,
        simulators: int,
        observation_space: gymnasium.Space[Any],
        actions: ActionDistribution,
        *,
        state_size: int | None = None,
        is_gru: bool = True,
    ) -> None:
        """Compute the layout. `observation_space` is that of one simulator; `state_size` is H, or None without memory.

        Raises:
            ValueError: the observations are neither uint8 nor float32, the only dtypes that simulators return.
        """
        if observation_space.dtype not in (np.uint8, np.float32) or observation_space.shape is None:
            raise ValueError(f"observations must be uint8 or float32, got {observation_space}")
        self._actions, self._limits = actions, _MAX_MAGNITUDES | ({} if is_gru else {"state": MAX_REWARD})
        inner = observation_space.inner if isinstance(observation_space, MaskedSpace) else observation_space
        self._packed = inner if isinstance(inner, PackedSpace) else None
        over, after = (steps, simulators), (steps + 1, simulators)
        shapes: dict[str, tuple[tuple[int, ...], str]] = {
            "actions": ((*over, *actions.event_shape), "<i8" if actions.action_dtype == torch.int64 else "<f4"),
            "parameters": ((*over, actions.num_parameters), "<f4"),
            "rewards": (over, "<f4"),
            "terminated": (over, "u1"),
            "truncated": (over, "u1"),
            "valid": (over, "u1"),
            "starts": (after, "u1"),
            "observations": (
                (*after, *observation_space.shape),
                "u1" if observation_space.dtype == np.uint8 else "<f4",
            ),
        }
        if state_size is not None:
            shapes["state"] = ((simulators, state_size), "<f4")
        widest_first = sorted(shapes.items(), key=lambda item: -np.dtype(item[1][1]).itemsize)
        self._record = np.dtype([(name, code, shape) for name, (shape, code) in widest_first])
        self.num_bytes = self._record.itemsize
        """The size of every contribution."""

    def encode(self, rollout: RolloutBatch) -> list[memoryview]:
        """Return the arrays as byte buffers, in order. On a CPU they are views into the rollout.

        Raises:
            ValueError: the rollout does not match the layout.
        """
        parts = []
        for name in self._record.names or ():
            field, tensor = self._record[name], getattr(rollout, name)
            if tensor is None:
                raise ValueError(f"the rollout has no {name}")
            if tensor.dtype == torch.bool:
                tensor = tensor.view(torch.uint8)
            array = np.ascontiguousarray(tensor.detach().cpu().numpy())
            if array.shape != field.shape or array.dtype != field.base:
                raise ValueError(f"{name} must be {field.base} {field.shape}, got {array.dtype} {array.shape}")
            parts.append(memoryview(array.data).cast("B"))
        return parts

    def inspect(self, payload: Octets) -> Refusal | None:
        """Return the reason why `decode` would reject the payload, or None."""
        try:
            self.decode(payload)
        except NotFiniteError as error:
            return Refusal(Reason.NOT_FINITE, str(error))
        except MessageError as error:
            return Refusal(Reason.MALFORMED, str(error))
        return None

    def decode(self, payload: Octets, *, num_steps: int | None = None) -> Arrays:
        """Validate a contribution, and return its arrays as views into `payload`.

        `num_steps` is the number of steps that the sender claims.

        Raises:
            MessageError: the payload has the wrong size, non-finite or too large values, actions outside the action
                space, flags other than 0 and 1, or a different number of steps. No part of it may be used.
        """
        content = memoryview(payload).cast("B")
        if len(content) != self.num_bytes:
            raise MessageError(f"the rollout has {len(content):,} bytes instead of {self.num_bytes:,}")
        arrays: Arrays = {}
        for name in self._record.names or ():
            array = np.frombuffer(content, self._record)[name][0]
            if name in _FLAGS:
                if array.max() > 1:
                    raise MessageError(f"{name} in the rollout must be 0 or 1")
                array = array.view(np.bool_)
            elif array.dtype.kind == "f" and not np.isfinite(array).all():
                raise NotFiniteError(f"{name} in the rollout must be finite")
            elif array.dtype.kind == "f" and np.abs(array).max() > (limit := self._limits.get(name, math.inf)):
                raise MessageError(f"{name} in the rollout must be at most {limit:g} in magnitude")
            elif name == "observations" and self._packed and not np.isfinite(self._packed.floats(array)).all():
                raise NotFiniteError("observations in the rollout must be finite")
            arrays[name] = array
        self._check_actions(arrays)
        num_valid = int(np.count_nonzero(arrays["valid"]))
        if num_steps is not None and num_valid != num_steps:
            raise MessageError(f"the rollout has {num_valid:,} steps, but its sender claims {num_steps:,}")
        return arrays

    def _check_actions(self, arrays: Arrays) -> None:
        actions = arrays["actions"]
        if not self._actions.contains(actions):
            raise MessageError("actions in the rollout must be in the action space")
        # A density can be zero or infinite although all inputs are finite; the importance ratio would then be NaN.
        tensors = torch.tensor(arrays["parameters"]), torch.tensor(actions)
        if not self._actions.log_prob(*tensors).isfinite().all():
            raise MessageError("actions in the rollout must have a finite log-probability under its policy")

    def join(self, rollouts: Sequence[Arrays], device: torch.device) -> RolloutBatch:
        """Copy decoded rollouts, in order, into one batch on `device`."""

        def joined(name: str, axis: int) -> Tensor:
            return upload(np.concatenate([arrays[name] for arrays in rollouts], axis), device, copy=False)

        names = [name for name in RolloutBatch._fields if name != "state"]
        state = joined("state", 0) if "state" in rollouts[0] else None
        return RolloutBatch(**{name: joined(name, 1) for name in names}, state=state)
