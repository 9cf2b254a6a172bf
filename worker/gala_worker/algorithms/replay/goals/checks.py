"""The comparison of real steps with a goal task's functions, and the hint for a goal task without hindsight."""

from __future__ import annotations

from typing import Any, Final, NoReturn

import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala.errors import SimulatorError
from gala.formats.notices import Kind
from gala.processes.restarts import REFUSAL
from gala.spec import RunSpec
from gala_worker.algorithms.replay.goals.task import GoalTask
from gala_worker.algorithms.replay.steps.buffer import Steps
from gala_worker.environments import Simulators, goals
from gala_worker.environments.goals import ACHIEVED, DESIRED, FIELD, GOAL_KEYS, REWARD, TERMINATED
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.environments.spaces.packing import EntrySpace
from gala_worker.environments.vector import VectorSimulators
from gala_worker.system.notices import notify

MIN_DIFFERING: Final = 3
MAX_DIFFERING_SHARE: Final = 1e-4
"""Fewer differences are accepted, since the rounding of goals to float32 can move one across a threshold."""
MIN_PROBED: Final = 128
"""The steps after which a goal that has never mattered to an outcome is refused."""
MAX_RECORDED: Final = 1024
"""The recorded steps that are compared."""
COARSE_ROUNDING: Final = 1e-4
"""The share of the goals' range from which their rounding to float32 is named as a cause."""


def suggest_hindsight(spec: RunSpec, simulators: Simulators) -> None:
    """Give a notice if the environment is a goal task that GALA-SAC could learn with hindsight."""
    space, actions = simulators.observation_space, simulators.action_space
    if (
        spec.hyperparameters.hindsight is None
        and not spec.environment.corrected
        and isinstance(simulators, VectorSimulators | PooledSimulators)
        and isinstance(space, EntrySpace)
        and space.entries.keys() >= {*GOAL_KEYS}
        and isinstance(actions, spaces.Box)
        and actions.is_bounded()
        and simulators.apply_to_one(goals.has_reward_function)
    ):
        notify(
            f"{spec.environment.id} is a goal task; if its reward is sparse, GALA-SAC with {FIELD}: true needs far "
            "fewer steps; false hides this notice",
            Kind.GOAL_TASK,
        )


def check_recorded(task: GoalTask, recorded: Steps) -> None:
    """Give a notice if many recorded steps have other rewards than the task's function gives."""
    steps = recorded.select(np.random.default_rng(0).permutation(recorded.size)[:MAX_RECORDED])
    differs = task.compare(steps, task.evaluate(*(task.read(steps.next_observations, it) for it in GOAL_KEYS))).differs
    if differs.sum() >= max(MIN_DIFFERING, len(differs) / 10):
        notify(
            f"spec.experience: about {differs.mean():.0%} of the recorded steps have other rewards than {REWARD} "
            "gives, and keep their own goals; record them with this run's settings"
        )


def _explain_rounding(achieved: npt.NDArray[Any]) -> str:
    """Return the beginning of a remedy if float32 is coarse for goals [N, ...], as for UTM coordinates; else ""."""
    size, extent = np.abs(achieved).max(), np.ptp(achieved.astype(np.float64), axis=0).max()
    if (step := np.spacing(np.float32(size))) > COARSE_ROUNDING * extent > 0:
        return f"subtract a fixed origin from both goals, since float32 stores {size:.3g} in steps of {step:.2g}; or "
    return ""


def _refuse(problem: str, remedy: str) -> NoReturn:
    raise SimulatorError(f"{FIELD}: {problem}; {remedy}; or set hindsight to false{REFUSAL}")


class GoalCheck:
    """Compares a process's new steps with the task's functions, and refuses a task whose new goals would mislead."""

    def __init__(self, task: GoalTask) -> None:
        self._task = task
        self.compared = self._differing = 0
        self._ignored = list(GOAL_KEYS)
        """The arguments that have not yet changed an outcome."""

    def add(self, steps: Steps, *, is_settled: bool) -> None:
        """Raise SimulatorError at a fault. If the task `is_settled`, the steps were made with its present settings."""
        task, is_first = self._task, not self.compared
        achieved, desired = (task.read(steps.next_observations, key) for key in GOAL_KEYS)
        # In one call, since a function that wrongly reads its simulator's state must meet the same one.
        other = np.roll(achieved, steps.size // 2 + 1, 0)
        pairs = (achieved, desired), (achieved, other), (desired, achieved), (other, achieved), (achieved, achieved)
        outcomes = task.evaluate(*map(np.concatenate, zip(*pairs, strict=True)))
        own, results = outcomes.select(slice(steps.size)), np.stack(outcomes, 1).reshape(len(pairs), -1, 2)
        _, differs, has_moved = task.compare(steps, own)
        self.compared, self._differing = self.compared + steps.size, self._differing + is_settled * int(differs.sum())
        if has_moved.mean() > 0.5:
            _refuse(
                f"the {DESIRED} of {task.id} changes in {has_moved.sum()} of {steps.size} steps, but a goal must last",
                "give the goals in a frame in which they stay the same",
            )
        is_frequent = self._differing >= max(MIN_DIFFERING, MAX_DIFFERING_SHARE * self.compared)
        if differs.any() and (is_frequent or (is_first and differs.mean() > 0.5)):
            at = differs.argmax()
            found = f"{REWARD} gives {own.rewards[at]:.6g} where step() gave {steps.environment_rewards[at]:.6g}"
            if own.ends[at] and not steps.terminated[at]:
                found = f"{TERMINATED} is true where step() went on"
            count = max(self._differing, int(differs.sum()))
            _refuse(
                f"{count:,} of {self.compared:,} steps of {task.id} differ: in one, {found}",
                f"{_explain_rounding(achieved)}let step() return the function's value, and append to {ACHIEVED} and "
                f"{DESIRED} what else it needs, such as a flag for a collision{task.wrapper_advice}",
            )
        if np.isfinite(achieved).all():
            self._check_reached(results[4], {DESIRED: results[:2], ACHIEVED: results[2:4]})
        self._check_copies(steps.next_observations, achieved, desired)

    def _check_reached(self, reached: npt.NDArray[Any], others: dict[str, npt.NDArray[Any]]) -> None:
        """Check the outcomes [N, 2] of reached goals, R(a, a) and T(a, a). Real steps cannot while all of them fail.

        `others` has, by an argument's name, the outcomes [2, N, 2] with the real goal in its place, and with what
        another step achieved. The first alone may equal `reached`, as in a task to lift something at least so high.
        """
        if not np.isfinite(reached[:, 0]).any():
            found = f"{reached[0, 0]} or no number where {ACHIEVED} equals {DESIRED}"
            _refuse(f"{REWARD} of {self._task.id} gives {found}", "return a finite reward")
        self._ignored = [key for key in self._ignored if (others[key] == reached).all()]
        if self._ignored and self.compared >= MIN_PROBED:
            _refuse(
                f"in {self.compared:,} steps of {self._task.id}, {REWARD} gave the same reward for another "
                f"{' or '.join(self._ignored)}, so the rewards of new goals are wrong or teach nothing",
                "compute it from its arguments, and not from the simulator's own position or goal; if a goal only "
                f"ends the episode, add {TERMINATED}",
            )

    def _check_copies(self, rows: npt.NDArray[Any], achieved: Any, desired: Any) -> None:
        """Refuse another entry that has a number of the goal, or of the way to it."""
        achieved, desired = (each.reshape(len(rows), -1).astype(np.float64) for each in (achieved, desired))
        # An entry may show the achieved goal, which in some coordinates is always the desired one.
        varies = np.tile((np.ptp(desired, axis=0) > 0) & (achieved != desired).any(0), 3)
        copies = np.concatenate((desired, desired - achieved, achieved - desired), 1)[:, varies].T
        for key, (_, original, stored) in self._task.space.entries.items():
            if key in GOAL_KEYS or not isinstance(original, spaces.Box) or len(stored.shape) > 1:
                continue
            values = self._task.read(rows, key).reshape(len(rows), -1)
            for copy in copies:
                if (is_equal := (np.abs(values - copy[:, None]) < 1e-4 * np.ptp(copy)).all(0)).any():
                    _refuse(
                        f"observation[{key!r}][{is_equal.argmax()}] follows from {DESIRED}, and contradicts a new goal",
                        f"remove it, so that only {DESIRED} tells the goal",
                    )
