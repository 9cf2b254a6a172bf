"""Hindsight replay (Andrychowicz et al. 2017, arXiv 1707.01495): drawn steps get goals that their episodes reached.

With the task's R = `compute_reward` and T = `compute_terminated`, a step that achieved a, and had the goal g, gets

    goal        h, which this step or a later stored one of its episode achieved, chosen uniformly
    reward      R(a, h)
    terminated  T(a, h), or true if it ended its episode although not T(a, g)

Without the function, a goal may end the episode all the same. So T is also true from the least real reward on that has
always ended it: if steps with the reward 0 went on and those with 1 never did, T(a, h) = (R(a, h) >= 1).

It keeps g unless R(a, g) is its real reward: R then lacks something, such as a penalty for a collision.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from gala_worker.algorithms.base import PolicySetup
from gala_worker.algorithms.replay.goals.checks import GoalCheck, check_recorded
from gala_worker.algorithms.replay.goals.task import GoalTask
from gala_worker.algorithms.replay.steps.buffer import ReplayBuffer, Steps
from gala_worker.environments import Simulators
from gala_worker.environments.base import Flags
from gala_worker.environments.goals import ACHIEVED, GOAL_KEYS
from gala_worker.model.divergence import DivergenceFilter
from gala_worker.system.hardware.transfer import upload

SHARE: Final = 0.8
"""The share of a minibatch that gets new goals: the paper's four for each real one."""
ROUNDING: Final = 1e-6
"""The share by which a stored reward may differ from the function's."""
FIRST_BATCH: Final = 32
MAX_BATCH: Final = 256
"""New steps are checked in batches, whose size doubles from the first to this."""
INDEX_GROWTH: Final = 0.01
"""The share of new steps after which the buffer's `Futures` are made again."""


class Futures:
    """An index of some steps by episode and position. It stays safe to use if a buffer replaces them."""

    def __init__(self, steps: Steps) -> None:
        self._episodes, ranks = np.unique(steps.episodes, return_inverse=True)
        keys = self._make_keys(ranks, steps.positions)
        self._order = keys.argsort()
        self._keys = keys[self._order]

    @staticmethod
    def _make_keys(ranks: npt.NDArray[np.intp], positions: npt.ArrayLike) -> npt.NDArray[np.int64]:
        return np.add(ranks.astype(np.int64) * 2**32, positions, dtype=np.int64)

    def choose(self, drawn: Steps, steps: Steps, rng: np.random.Generator) -> tuple[npt.NDArray[np.intp], Flags]:
        """Return for each `drawn` step a row [N] of `steps` from its future, and whether there is one [N]."""
        ranks = self._episodes.searchsorted(drawn.episodes)
        first = self._keys.searchsorted(self._make_keys(ranks, drawn.positions))
        end = self._keys.searchsorted(self._make_keys(ranks + 1, 0))
        rows = self._order.take(rng.integers(first, np.maximum(end, first + 1)), mode="clip")
        return rows, (steps.episodes[rows] == drawn.episodes) & (steps.positions[rows] >= drawn.positions)


def find_ending_reward(steps: Steps) -> float:
    """Return the least reward above those of all steps that went on; infinity if no step has ended with one."""
    rewards = steps.environment_rewards
    return float(rewards.min(initial=np.inf, where=rewards > rewards.max(initial=-np.inf, where=~steps.terminated)))


class Hindsight:
    """Gives new goals to the steps that are drawn from a buffer, or from recorded steps."""

    def __init__(
        self, acting: PolicySetup, simulators: Simulators, buffer: ReplayBuffer, recorded: Steps | None, *, clips: bool
    ) -> None:
        """See `GoalTask`. `clips` tells whether the run clips its rewards."""
        self._task = GoalTask(acting.spec, simulators, acting.observation_space)
        self._policy, self._buffer, self._clips = acting.policy, buffer, clips
        self._recorded = None if recorded is None else (recorded, Futures(recorded))
        self._check, self._new = GoalCheck(self._task), list[Steps]()
        self._futures: Futures | None = None
        self._next_index, self._divergence = 0.0, DivergenceFilter()
        self._ending, self._recorded_ending = np.inf, np.inf if recorded is None else find_ending_reward(recorded)
        """`find_ending_reward` of the buffer, and of the recorded steps."""
        self._unsettled = 0
        """The next batches, which may have steps from before a change of the simulators."""

    def add(self, steps: Steps) -> None:
        """Take the simulators' new steps, for the checks and the observation statistics. Raises: as `GoalCheck`."""
        self._new.append(steps)
        if sum(each.size for each in self._new) < min(max(self._check.compared, FIRST_BATCH), MAX_BATCH):
            return
        steps, self._new = Steps.join(self._new), []
        is_first = not self._check.compared
        self._check.add(steps, is_settled=not self._unsettled)
        if is_first and self._recorded is not None:
            check_recorded(self._task, self._recorded[0])
        self._unsettled = max(0, self._unsettled - 1)
        # Real goals may all be alike, and their statistics would then push every new one beyond the clipping.
        rows = self._task.replace_goals(steps.observations, slice(None), self._task.read(steps.observations, ACHIEVED))
        self._divergence.observe(self._policy, upload(rows, self._policy.device), steps.episodes)

    def note_change(self) -> None:
        """Note that the simulators' settings may have changed, so that earlier steps need not agree with them."""
        self._unsettled = 2

    def forget_index(self) -> None:
        """Note that the buffer may have been filled anew."""
        self._futures = None

    def relabel(self, drawn: Steps, rng: np.random.Generator, length: int = 1) -> Steps:
        """Return steps of the buffer with new goals for `SHARE` of them. Each `length` in a row share one goal."""
        buffer = self._buffer
        if self._futures is None or buffer.added >= self._next_index:
            self._futures, self._next_index = Futures(buffer.steps), buffer.added + INDEX_GROWTH * len(buffer)
            self._ending = find_ending_reward(buffer.steps)
        return self._relabel(drawn, buffer.steps, self._futures, rng, length)

    def relabel_recorded(self, drawn: Steps, rng: np.random.Generator, length: int = 1) -> Steps:
        """Do the same for recorded steps."""
        assert self._recorded is not None
        return self._relabel(drawn, *self._recorded, rng, length)

    def _relabel(self, drawn: Steps, source: Steps, futures: Futures, rng: np.random.Generator, length: int) -> Steps:
        task = self._task
        rows, is_found = futures.choose(drawn.select(slice(None, None, length)), source, rng)
        rows, chosen = rows.repeat(length), np.flatnonzero((is_found & (rng.random(len(rows)) < SHARE)).repeat(length))
        if not len(chosen):
            return drawn
        steps, later = drawn.select(chosen), task.read(source.next_observations[rows[chosen]], ACHIEVED)
        achieved, desired = (task.read(steps.next_observations, key) for key in GOAL_KEYS)
        both = task.evaluate(np.concatenate((achieved, achieved)), np.concatenate((desired, later)))
        own, new = both.select(slice(steps.size)), both.select(slice(steps.size, None))
        fits = (task.compare(steps, own).agrees & np.isfinite(new.rewards)).reshape(-1, length).all(1).repeat(length)
        chosen, rewards, terminated = chosen[fits], drawn.rewards.copy(), drawn.terminated.copy()
        rewards[chosen] = new.rewards[fits].clip(-1.0, 1.0) if self._clips else new.rewards[fits]
        ending = min(self._ending, self._recorded_ending)
        ending *= 1 - np.sign(ending) * ROUNDING
        own_ends, new_ends = (each.ends | (each.rewards >= ending) for each in (own, new))
        terminated[chosen] = (new_ends | (steps.terminated & ~own_ends))[fits]
        return drawn._replace(
            observations=task.replace_goals(drawn.observations, chosen, later[fits]),
            next_observations=task.replace_goals(drawn.next_observations, chosen, later[fits]),
            rewards=rewards,
            terminated=terminated,
        )
