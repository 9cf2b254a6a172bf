"""The reader, which joins a stepper's transitions with the observations and actions that they began with."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import batched
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala.formats.notices import Kind
from gala_worker.algorithms.replay.steps.buffer import Steps
from gala_worker.algorithms.replay.steps.episodes import EpisodeCounter
from gala_worker.environments.base import Flags, Transition
from gala_worker.environments.pool.simulators import Rows
from gala_worker.environments.spaces.tensors import to_host
from gala_worker.model import PolicyNetwork
from gala_worker.model.transitions import RawOutcomes, select_transitions
from gala_worker.rollout.actors import clear_rows
from gala_worker.rollout.stepper import ALL, Stepper
from gala_worker.system import time_shares
from gala_worker.system.notices import notify


class Arrival(NamedTuple):
    """The result of one step of some simulators."""

    steps: Steps
    made: int
    """The number of steps, with those that are left out because they are not finite."""
    rows: Rows
    """The rows that have moved, also those that made no real step."""


type _Joined = tuple[Rows, int, tuple[Steps, Flags, dict[int, Any]]]
"""The rows that have moved, their number, and the result of `StepReader._join`."""


class StepReader:
    """Acts for every simulator as soon as it has answered. Owned by the learner thread."""

    pending_steps = 0

    def __init__(self, stepper: Stepper, *, clips: bool, keeps_terminal: bool, num_peaks: int = 0) -> None:
        """A terminal observation may hold anything, so it counts as missing unless the run `keeps_terminal` ones."""
        self.stepper, self._clips, self._keeps_terminal = stepper, clips, keeps_terminal
        stepper.actor.downloads_choices = True
        self._episodes = EpisodeCounter(size := len(stepper.columns))
        self._no_peaks = np.full((size, num_peaks), np.nan, np.float32)
        self._before, self._starts = to_host(stepper.first_observations).copy(), np.ones(size, np.bool_)
        """[B, ...], the inputs of the steps that are under way."""
        self._chosen: list[npt.NDArray[Any]] = []
        """The actions and their distributions' parameters [B, ...] of those steps; empty before the first."""
        self._unobserved = 0
        self._bad_data: str | None = None

    @property
    def observations(self) -> Tensor:
        """See `Consumer`."""
        return self.stepper.upload(self._before)

    def find_bad_data(self) -> str | None:
        """See `Consumer`."""
        return self._bad_data

    def read_rollout(self, size: int, when_idle: Callable[[], None]) -> Iterator[Arrival]:
        """Yield steps as they arrive, until `size` rows have moved. `when_idle` is that of `Stepper.receive`."""
        stepper, self._bad_data = self.stepper, None
        while size > 0:
            time_shares.switch(time_shares.ACTING)
            if is_first := not self._chosen:
                stepper.actor.begin(is_fixed=False)
                for turn in stepper.turns:
                    choice = stepper.act(stepper.actor.read(self._before[turn].copy(), None), self._starts[turn], turn)
                    self._remember(turn, self._before[turn], self._starts[turn], *to_host(choice[:2]))
            count = min(stepper.backend.statistics_steps, -(-size // len(self._starts)))
            arrivals = (
                self._read_queue(count)
                if stepper.can_queue and not is_first
                else [self._read_step(when_idle, is_first)]
            )
            self._unobserved += len(arrivals)
            if stepper.observer is not None and self._unobserved >= stepper.backend.statistics_steps:
                self._unobserved = 0
                stepper.observer.update()
            for rows, made, (steps, ended, last) in arrivals:
                size -= made
                kept = self._drop_non_finite(self._change_rewards(steps, ended, last))
                time_shares.switch(time_shares.OTHER)
                yield Arrival(kept, steps.size, rows)

    def _read_step(self, when_idle: Callable[[], None], is_first: bool) -> _Joined:
        """Receive a step, and act on it. The host waits for a GPU's actions."""
        stepper = self.stepper
        rows, step = stepper.receive(when_idle)
        observations, after, cleared = (
            stepper.read_observations(step),
            to_host(step.observations),
            stepper.find_cleared(step),
        )
        after = after.copy() if cleared is None else clear_rows(after, cleared)
        joined = self._take(rows, step, observations, after)
        if is_first and stepper.observer is not None:  # the scale is still unknown
            stepper.observer.update()
        choice = stepper.act(observations, step.starts, rows)
        self._remember(rows, after, step.starts, *to_host(choice[:2]))
        return joined

    def _read_queue(self, count: int) -> list[_Joined]:
        """Make `count` steps of a simulator on the GPU, and then wait once for all that the buffer needs."""
        stepper, made, joined = self.stepper, [], []
        for _ in range(count):
            observations = stepper.queue_step()[0].clone()
            choice = stepper.act(observations, self._starts, ALL)  # there is no memory to reset
            made += [observations, *choice[:2]]
        steps, arrays = stepper.finish_steps(*made)
        for step, observations, (after, *chosen) in zip(steps, made[::3], batched(arrays, 3, strict=True), strict=True):
            joined.append(self._take(ALL, step, observations, after))
            self._remember(ALL, after, step.starts, *chosen)
        return joined

    def _take(self, rows: Rows, step: Transition, observations: Any, after: npt.NDArray[Any]) -> _Joined:
        """Take a step whose observations are given both as the actor's batch and as an array."""
        if step.lost is not None or self.stepper.suspicion is not None:
            self._judge_failures(rows, step)
        if self.stepper.observer is not None:
            self.stepper.observer.hold_step(observations, rows, step)
        return rows, len(step.valid), self._join(rows, step, after)

    def _remember(self, rows: Rows, observations: npt.NDArray[Any], starts: Flags, *chosen: npt.NDArray[Any]) -> None:
        """Note the inputs, the actions and the distributions' parameters that the steps of `rows` began with."""
        self._before[rows], self._starts[rows] = observations, starts
        self._chosen = self._chosen or [np.empty((len(self._starts), *it.shape[1:]), it.dtype) for it in chosen]
        self._chosen[0][rows], self._chosen[1][rows] = chosen

    def _join(self, rows: Rows, step: Transition, after: npt.NDArray[Any]) -> tuple[Steps, Flags, dict[int, Any]]:
        """Return copies of the N valid steps, the ends of episodes [N], and the known last observations."""
        valid, given = np.flatnonzero(step.valid), step.last_observations or {}
        columns = self.stepper.columns[rows][valid]
        before, after, terminated = self._before[columns], after[valid], step.terminated[valid]
        has_next = ~(terminated | step.starts[valid])
        after[~has_next] = before[~has_next]
        last = {index: given[row] for index, row in enumerate(valid.tolist()) if row in given}
        for index, observation in last.items():
            if self._keeps_terminal or not terminated[index]:
                after[index], has_next[index] = observation, True
        actions, rewards = self._chosen[0][columns], step.rewards[valid].astype(np.float32)
        origin = columns.astype(np.int32), *self._episodes.count(self._starts, columns)
        peaks = (self._no_peaks if step.peaks is None else step.peaks)[valid]
        steps = Steps(before, actions, rewards, rewards, after, terminated, *origin, has_next, peaks)
        return steps, terminated | step.truncated[valid], last

    def _change_rewards(self, steps: Steps, ended: Flags, last: Mapping[int, Any]) -> Steps:
        """Return the steps with the rewards of the callbacks, and clipped if the run clips them."""
        stepper, rewards = self.stepper, steps.rewards
        if (change := stepper.hooks.training_rewards) is not None and steps.size:
            both = np.stack((steps.observations, steps.next_observations))
            parts = both, steps.actions[None], ended[None], np.arange(steps.size)
            observations, actions, ends, positions = map(stepper.upload, parts)
            outcomes = RawOutcomes(rewards[None].copy(), last)
            shown = select_transitions(
                stepper.policy, observations, actions, ends, positions, outcomes, normalised=False
            )
            rewards = change(shown, stepper.upload(rewards)).numpy()
        return steps._replace(rewards=rewards.clip(-1.0, 1.0) if self._clips else rewards)

    def _drop_non_finite(self, steps: Steps) -> Steps:
        kept, problem = drop_non_finite(steps, self.stepper.policy)
        if problem:
            self._bad_data = self._bad_data if problem.startswith("an action") else problem  # the policy's own fault
            notify(f"steps are left out of the replay buffer: {problem}; return finite numbers", Kind.STEPS_NOT_FINITE)
        return kept

    def _judge_failures(self, rows: Rows, step: Transition) -> None:
        valid, failed = np.zeros((2, 1, len(self._starts)), np.bool_)
        valid[0, rows], failed[0, rows] = step.valid, False if step.suspects is None else step.suspects
        actions, parameters = self._chosen
        self.stepper.judge_failures(self._before[None], parameters[None], actions[None], valid, failed)


def drop_non_finite(steps: Steps, policy: PolicyNetwork) -> tuple[Steps, str]:
    """Return the steps without those that would spoil every minibatch that has them, and the first problem or "".

    A policy that normalises its vector takes non-finite entries for missing readings, so those stay.
    """
    parts: list[tuple[str, Any]] = [("a reward", steps.rewards)]
    for rows in (steps.observations, steps.next_observations):
        vector = policy.extract_vector(torch.from_numpy(rows))
        if vector is None or policy.normalisation is None:
            parts.append(("an observation", rows if vector is None else vector.numpy()))
    is_bad, problem = np.zeros(steps.size, np.bool_), ""
    for subject, numbers in (*parts, ("an action", steps.actions)):
        if len(found := np.argwhere(~np.isfinite(numbers))):
            is_bad[found[:, 0]], entry = True, f" at entry {found[0, 1]}" if numbers.ndim == 2 else ""
            problem = problem or f"{subject} of simulator {steps.simulators[found[0, 0]]} is not finite{entry}"
    return steps.select(~is_bad) if problem else steps, problem
