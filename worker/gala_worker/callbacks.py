"""The interface of callbacks: the classes that `spec.callbacks` names, which run inside each learner.

    class Curriculum:
        def __init__(self, threshold: float = 0.9) -> None:
            self.threshold, self.level = threshold, 1

        def on_update(self, learner: Context) -> None:
            if learner.episodes and min(episode.return_ for episode in learner.episodes) > self.threshold:
                self.level += 1
                learner.set_attr("level", self.level)
            learner.log("level", self.level)

`training.callbacks` creates and calls them. docs/reference/callbacks.md describes the contract for users.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np

from gala.errors import SimulatorError
from gala.formats.worker_status import FinishRequest
from gala_worker.algorithms.base import Algorithm, StepKeeper
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import Episode, Simulators
from gala_worker.environments.pool.calls import DECLARATION
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.inference.prediction import Predictor
from gala_worker.inference.snapshots import take_snapshot
from gala_worker.model.transitions import Transitions as Transitions
from gala_worker.observability.telemetry import Telemetry

MAX_MEASURES: Final = 256
"""The number of names that a learner's callbacks may log. Every record repeats them all."""
MAX_NAME_LENGTH: Final = 128


@dataclass(frozen=True, kw_only=True, slots=True)
class LearnerParts:
    """The parts of a learner that a `Context` reads and changes."""

    algorithm: Algorithm
    counters: Counters
    telemetry: Telemetry
    simulators: Simulators | None
    """None on a rank that does not act."""


class Context:
    """The argument of a callback's methods: its view of the learner. Use it only on the thread that calls them."""

    def __init__(self, callback: str, parts: LearnerParts) -> None:
        self._callback, self._parts = callback, parts
        self.episodes: Sequence[Episode] = ()
        """The episodes that ended during the last rollout, or during the last update of a custom trainer."""
        self.held_steps: int | None = None
        """Set by GALA during an update: the steps at its beginning. A rolling window's counters run ahead of them."""

    @property
    def rank(self) -> int:
        """The learner's rank, from 0."""
        return self._parts.algorithm.setup.me.rank

    @property
    def directory(self) -> Path:
        """The learner's folder in the run's."""
        return self._parts.algorithm.setup.learner_dir

    @property
    def steps(self) -> int:
        """The steps of all learners, as far as this one knows. A rollout counts once its update is made."""
        if self.held_steps is not None and self._parts.algorithm.mode.is_interleaved:
            return self.held_steps
        return self._parts.counters.global_steps

    @property
    def total_steps(self) -> int:
        """`spec.totalSteps`."""
        return self._parts.algorithm.plan.spec.total_steps

    @property
    def progress(self) -> float:
        """`steps` as a fraction of `total_steps`, in [0, 1]."""
        return min(1.0, self.steps / self.total_steps)

    @property
    def updates(self) -> int:
        """The number of updates in this learner's parameters."""
        return self._parts.counters.updates

    @property
    def is_complete(self) -> bool:
        """Whether the run has reached its end. In `on_end`, False means that this learner is only being stopped."""
        return self._parts.algorithm.is_run_complete(self._parts.counters)

    @property
    def recent_episodes(self) -> Sequence[Episode]:
        """Up to 100 of the recent episodes since this learner's process started, oldest first."""
        return tuple(self._parts.telemetry.window.sample())

    @property
    def mean_return(self) -> float | None:
        """The mean return of this learner's recent episodes (`episode_window`); None until one has ended."""
        returns = self._parts.counters.returns
        return sum(returns) / len(returns) if returns else None

    @property
    def metrics(self) -> Mapping[str, Any]:
        """The last update's fields of a `train` record, such as `valueLoss`. Reading them waits for a GPU."""
        update = self._parts.telemetry.update
        return {} if update is None else update.record()

    def call(
        self, name: str, *args: Any, repeat_on_restart: bool | str | None = None, **kwargs: Any
    ) -> tuple[Any, ...]:
        """Call a method of each of this learner's simulators, through their wrappers, and return the results.

        Args:
            repeat_on_restart: whether a restarted simulator gets the call too. A string names a setting, of which only
                the latest call is repeated.
        Raises:
            ValueError: `repeat_on_restart` is neither.
        """
        if not isinstance(repeat_on_restart, bool | str | None):
            raise ValueError(f"call: {DECLARATION} must be True, False or a name, got {repeat_on_restart!r:.80}")
        if isinstance(simulators := self._get_simulators(), PooledSimulators):
            kwargs[DECLARATION] = repeat_on_restart
        self._note_change()
        return () if simulators is None else simulators.call(name, *args, **kwargs)

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """Return an attribute of each of this learner's simulators."""
        simulators = self._get_simulators()
        values = () if simulators is None else simulators.get_attr(name)
        # Anything but a number or a string may be changed in place, or be the result of a method that changes the task.
        if not all(map(np.isscalar, values)):
            self._note_change()
        return values

    def set_attr(self, name: str, value: Any) -> None:
        """Set an attribute of each of this learner's simulators. A list or tuple holds one value for each."""
        if (simulators := self._get_simulators()) is not None:
            self._note_change()
            simulators.set_attr(name, value)

    def _note_change(self) -> None:
        """Record that this callback may have changed the simulators' task."""
        self._parts.telemetry.is_task_changed = True
        if isinstance(self._parts.algorithm, StepKeeper):
            self._parts.algorithm.note_callback(self._callback, "simulators")

    def set_task(self, name: str) -> None:
        """Name the task that the simulators now have. GALA-SAC leaves out the steps that it made under other names.

        Raises:
            ValueError: the name is invalid.
        """
        if not (isinstance(name, str) and len(name) <= MAX_NAME_LENGTH and name.isprintable()):
            raise ValueError(f"set_task: the name must be up to {MAX_NAME_LENGTH} characters of text, got {name!r:.80}")
        if isinstance(self._parts.algorithm, StepKeeper):
            self._parts.algorithm.set_task(name)

    def snapshot(self) -> Predictor:
        """Return a frozen copy of the policy on the CPU, with the `predict` of `gala.load`: an opponent for self-play.

        Raises:
            SimulatorError: this rank has no simulators, whose spaces the copy needs.
        """
        if (simulators := self._get_simulators()) is None:
            raise SimulatorError(f"snapshot: rank {self.rank} does not act; take it on the ranks that have simulators")
        algorithm = self._parts.algorithm
        return take_snapshot(algorithm.plan.spec, simulators, algorithm.setup.flat)

    def log(self, name: str, value: Any) -> None:
        """Put a number into `measures` of this learner's `train` records, until it is logged again.

        Raises:
            ValueError: the name or the value is invalid, or there are too many names.
        """
        measures = self._parts.telemetry.measures
        if name not in measures:
            if not (isinstance(name, str) and 0 < len(name) <= MAX_NAME_LENGTH and name.isprintable()):
                raise ValueError(f"log: the name must be 1 to {MAX_NAME_LENGTH} characters of text, got {name!r:.80}")
            if len(measures) >= MAX_MEASURES:
                raise ValueError(f"log: {name} is one more than the {MAX_MEASURES} names that a learner can log")
        try:
            measures[name] = float(value.item() if hasattr(value, "item") else value)
        except (TypeError, ValueError, RuntimeError) as error:
            raise ValueError(f"log: {name} must be one number, got {value!r:.80}") from error

    def finish(self) -> None:
        """End the whole run, with its final model and score. Training goes on until the launcher has seen this."""
        telemetry = self._parts.telemetry
        telemetry.finish_request = telemetry.finish_request or FinishRequest(self._callback, max(1, self.steps))

    def _get_simulators(self) -> Simulators | None:
        if self._parts.algorithm.plan.spec.trainer is not None:
            raise SimulatorError("a custom trainer creates its own environments, which a callback cannot reach")
        return self._parts.simulators
