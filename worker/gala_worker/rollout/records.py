"""The steps that a collector hands to an update."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt
from torch import Tensor

from gala_worker.environments.base import Flags
from gala_worker.model.transitions import RawOutcomes


class ForwardCache(Protocol):
    """The forward passes of a whole rollout, as a CPU's actor keeps them for its backend's gradient."""

    def stacked_vectors(self) -> Tensor:
        """Return the vector part [T, B, D] of the trunk's inputs. Not for image-only observations."""


@dataclass(frozen=True, slots=True)
class Recording:
    """The policy's inputs and outputs during a rollout, for recomputing its forward passes.

    Shapes: observations [T + 1, B, ...] as the simulators returned them, with the bootstrap row last; starts bool
    [T + 1, B], true where an observation is the first of an episode; parameters [T, B, A'] of the action distributions;
    state [B, H], the recurrent state before the first step, or None.
    """

    observations: Tensor
    starts: Tensor
    parameters: Tensor
    state: Tensor | None
    outcomes: RawOutcomes | None = None
    states: Tensor | None = None
    """[T + 1, B, H], the recurrent state before each step of a segment or window, if the actor has no cache of it."""
    firsts: npt.NDArray[np.intp] | None = None
    """[T + 1, B], in a rolling window with memory: the flat position of the first step of each step's sequence."""


@dataclass(frozen=True, slots=True)
class Rollout:
    """The transitions of T steps in B simulators, on the learner's device.

    It has a `recording`, or else a `cache` that holds the forward passes until the next rollout.

    Shapes: actions [T, B, ...]; values [T + 1, B], with the bootstrap row last; rewards float32 [T, B], clipped to
    [-1, 1] and normalised as configured; terminated, truncated, valid bool [T, B] as in `environments.Transition`.

    If a simulator resets within the step of a time limit, the next row of `values` belongs to its new episode. That
    step is then marked as terminated instead, and its reward includes the discounted value of the last observation.
    A step that a failed simulator has not made is terminated too, and not valid, and its reward is its own value.
    """

    cache: ForwardCache | None
    actions: Tensor
    values: Tensor
    rewards: Tensor
    terminated: Tensor
    truncated: Tensor
    valid: Tensor
    num_steps: int
    """The number of environment steps: the valid entries."""
    recording: Recording | None = None
    """Set if the collector records. The next rollout overwrites it."""
    reward_scale: float | None = None
    """The number by which the rewards were divided; None if they were clipped to [-1, 1], so that none is large."""
    recent: Tensor | None = None
    """bool [T, B], the steps on which PPO measures its KL; None for all. A rolling window leaves out old ones."""
    replayed: Tensor | None = None
    """bool [T, B], the valid steps and the earlier ones that only a memory replays; None without those."""


class Segment(NamedTuple):
    """Consecutive steps of each of B simulators. The next segment overwrites them."""

    rollout: Rollout
    """S steps, the most of any simulator. A shorter column has its bootstrap row after its last step, and then rows
    that are not valid and may hold anything."""
    lengths: npt.NDArray[np.intp]
    """[B], the steps of each simulator."""
    ended: Flags
    """[S, B], the ends of episodes, on the host."""
    cut: Flags | None = None
    """[S, B], the ends that are due to a failure, if there are any."""


def find_cut_steps(cut: Flags, ended: Flags, trace: float) -> Flags:
    """Return the steps [S, B] for which a reward after the `cut` of their episode would have had over half its weight.

    Learning from them would favour early rewards. `trace` is `discount` x `gaeLambda`.
    """
    rows = np.arange(len(cut))[:, None]
    ends = np.minimum.accumulate(np.where(ended, rows, len(cut) - 1)[::-1])[::-1]
    found: Flags = np.take_along_axis(cut, ends, 0) & (trace ** (ends - rows) > 0.5)
    return found
