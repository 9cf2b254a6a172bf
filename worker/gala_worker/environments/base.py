"""The interface between a learner and its simulators.

Shapes: `B` simulators step together; `...` is the shape of one observation or action.

Episodes end in two ways, and confusing them silently ruins training:

* A *real* end: the environment terminates or reaches its time limit. That step's observation is still the episode's
  last, so its value can be bootstrapped at a time limit. The next step is a dummy: its action is ignored, its reward is
  0, and its observation is the first of the new episode. Gymnasium calls this NEXT_STEP autoreset.
  PPO's simulators and batched environments may instead reset within the step (`Transition.resets_at_once`).
* An end *for the learner only*: a life was lost. The episode, its score and its step count continue.

In a game of several agents each agent has a row, so B is the number of games times that of their possible agents.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import gymnasium
import numpy as np
import numpy.typing as npt

from gala.errors import SimulatorError

Observations = npt.NDArray[Any]
Rewards = npt.NDArray[np.float32]
Flags = npt.NDArray[np.bool_]


@dataclass(slots=True)
class Transition:
    """The result of one step in B simulators. The next step may reuse the arrays, so copy them to keep them."""

    observations: Observations
    """`[B, ...]`, in `observation_space`. At a real end, the episode's last observation."""
    rewards: Rewards
    """float32 `[B]`, unclipped, so that the true score is available. The learner clips them."""
    terminated: Flags
    """bool `[B]`: the learner's episode ended without bootstrapping, by termination or by a lost life."""
    truncated: Flags
    """bool `[B]`: the time limit was reached; the return is bootstrapped from this step's observation."""
    valid: Flags
    """bool `[B]`: False where the policy's action was not executed, so the entry must not be learned from. In
    evaluation simulators it is False only for dummy steps, so the rewards of valid steps add up to the score."""
    starts: Flags
    """bool `[B]`: this step's observation starts an episode for the learner, so the recurrent state is reset."""
    resets_at_once: bool = False
    """Whether the episodes that ended in rows that are `starts` have restarted already, so no dummy step follows."""
    final_observations: Observations | None = None
    """With `resets_at_once`, the last observations `[K, ...]` of the K such rows that are `truncated`, if known."""
    games: Transition | None = None
    """With several agents, the step of the G games, with rewards that add up to their agents' mean return. Its
    observations are those of the agents."""
    lost: Flags | None = None
    """bool `[B]`: the simulator has failed, so the step was not made and its episode is cut off; None if none has.
    These rows are `terminated`, `starts` and not `valid`. The learner bootstraps from the observation before."""
    cut: Flags | None = None
    """bool `[B]`: a failure has ended the episode here, before or after the step."""
    suspects: Flags | None = None
    """bool `[B]`: the `lost` rows in whose own step the failure may have happened."""
    last_observations: Mapping[int, Observations] | None = None
    """With `keeps_last`, the usable last observations of the episodes that ended, by row, as the environment gave them.
    `observations` may have a new episode's there, or a stand-in for a terminal one."""
    peaks: npt.NDArray[np.float32] | None = None
    """`[B, bounds]`, if the `LimitWatch` gives them; see `InfoTally.peaks`. None if no row has stepped."""


@dataclass(frozen=True, slots=True)
class Episode:
    """A full episode, up to its real end and across all lives. With several agents it is a whole game."""

    return_: float
    """Sum of the raw rewards, undiscounted. With several agents, its mean over those that took part."""
    steps: int
    """Environment steps, without dummy steps. An Atari step is four frames."""
    success: bool | None = None
    """`info["is_success"]` of the last step; None if the environment gave none."""
    info: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The finite numbers that `environment.infoKeys`, `infoSums` and `infoMeans` name, if it had them (`infos`)."""
    simulator: int | None = field(default=None, compare=False, repr=False)
    """The index of the simulator or game that played it; None for a custom trainer's."""
    is_failed: bool = field(default=False, repr=False)
    """Whether a failure of the simulator ended it, under `spec.supervision.failurePenalty`."""


class FinishedStep(NamedTuple):
    """The result of one row's step."""

    reward: float
    terminated: bool
    truncated: bool
    observation: Any
    is_converted: bool
    """Whether the observation is a policy's row. Otherwise it is in the environment's space."""
    episode: Episode | None


class Simulators(Protocol):
    """B environments of one kind that step together. Not thread-safe."""

    num_simulators: int
    observation_space: gymnasium.Space[Any]
    """The space of one simulator's observations as `step` returns them: an image `[C, H, W]`, a float32 vector `[N]`,
    several of these as bytes (`packing.PackedSpace`), or any of these with an action mask (`packing.MaskedSpace`)."""
    action_space: gymnasium.Space[Any]
    """The space of one simulator's actions as `step` takes them: Discrete or MultiDiscrete from 0, MultiBinary, a
    one-dimensional float32 Box, or an `actions.MixedSpace` of these."""
    environment_action_space: gymnasium.Space[Any]
    """The environment's original action space, for using a policy without these simulators. It may not start at 0."""
    max_episode_steps: int | None
    """The environment's time limit in steps; None if it declares none."""

    def reset(self, seed: int) -> Observations:
        """Start B new episodes and return their observations `[B, ...]`. Simulator i is seeded with `seed + i`."""

    def step(self, actions: npt.NDArray[Any]) -> Transition:
        """Execute `actions` `[B, ...]`. Box actions are clipped to their bounds."""

    def dismiss(self, which: Flags) -> None:
        """Let the simulators in the mask `[B]` skip steps until the next `reset`. Their rows become undefined."""

    def pop_episodes(self) -> list[Episode]:
        """Return the full episodes that ended since the last call, in the order in which they ended."""

    def call(self, name: str, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """Call a method of every instance of the environment, through its wrappers, and return the results.

        A batched environment is one instance, and so is a game of several agents.

        Raises:
            SimulatorError: the environment has no such attribute.
        """

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """Return an attribute of every instance. As in Gymnasium, a method is called. Raises as `call` does."""

    def set_attr(self, name: str, value: Any) -> None:
        """Set an attribute of every instance, in the wrapper or environment that has it.

        As in Gymnasium, a list or tuple holds one value for each instance. A batched environment gets it whole.

        Raises:
            SimulatorError: the environment has no such attribute, or the number of values is wrong.
        """

    def close(self) -> None:
        """Release threads, processes and memory. Idempotent."""


class WithoutAttributes:
    """`call`, `get_attr` and `set_attr` for simulators that are not Python objects."""

    def call(self, name: str, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """Raise SimulatorError."""
        raise SimulatorError(
            f"{name!r} cannot be reached: these simulators are native code without Python attributes; an Atari game "
            "has them if spec.environment.wrappers lists a wrapper"
        )

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """Raise SimulatorError."""
        return self.call(name)

    def set_attr(self, name: str, value: Any) -> None:
        """Raise SimulatorError."""
        self.call(name)


class EpisodeLog:
    """An accumulator of each simulator's raw rewards and steps until the real end of its episode."""

    def __init__(self, num_simulators: int, *, has_dummy_steps: bool = True) -> None:
        self._first_count = -1 if has_dummy_steps else 0  # a dummy step brings it to 0
        self._returns = np.zeros(num_simulators, np.float64)
        self._steps = np.zeros(num_simulators, np.int64)
        self._finished: list[Episode] = []

    def restart(self) -> None:
        """Discard the episodes in progress, and keep the finished ones."""
        self._returns.fill(0.0)
        self._steps.fill(0)

    def record(self, rewards: npt.NDArray[Any]) -> None:
        """Add a step's raw rewards `[B]`."""
        self._returns += rewards
        self._steps += 1

    def finish(
        self, ended: Flags, read_info: Callable[[int], tuple[bool | None, Mapping[str, float]]] | None = None
    ) -> None:
        """Finish the episodes in the mask `[B]`. To save time, call it only if one has ended.

        Args:
            read_info: returns `Episode.success` and `Episode.info` for a simulator's index.
        """
        rows = ended.nonzero()[0]
        for i, return_, steps in zip(
            rows.tolist(), self._returns[rows].tolist(), self._steps[rows].tolist(), strict=True
        ):
            success, info = (None, {}) if read_info is None else read_info(i)
            self._finished.append(Episode(return_, steps, success, info, i))
        self._returns[rows] = 0.0
        self._steps[rows] = self._first_count

    def preview(self, row: int, reward: float) -> tuple[float, int]:
        """Return the return and the steps that a row's episode has after one more step."""
        return float(self._returns[row] + reward), int(self._steps[row]) + 1

    def peek(self) -> list[Episode]:
        """Return what `pop` would, and keep it."""
        return self._finished

    def pop(self) -> list[Episode]:
        """Return the episodes that ended since the last call."""
        finished, self._finished = self._finished, []
        return finished
