"""The notice, ahead of the evaluations, that they will take more steps than the training."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from gala.formats.notices import Kind
from gala.plan import RunPlan
from gala.spec import RunSpec
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import Episode, Simulators
from gala_worker.environments.creation.registry import get_time_limit, takes_dense_index
from gala_worker.environments.factory import is_native_atari
from gala_worker.evaluation.choice import Traits, choose_evaluation
from gala_worker.evaluation.cost import count_final_passes, describe_remedy, exceeds_training
from gala_worker.evaluation.episodes import MAX_EPISODE_STEPS
from gala_worker.system.notices import notify
from gala_worker.training.checks.base import Check, Training

RECENT_EPISODES: Final = 10
MIN_RUNNING_STEPS: Final = 200
"""Up to this length, an episode is awaited, so that the notice can give the true cost."""


class EvaluationCost(Check):
    """Takes an episode's length from the time limit, before the first step. Without one, it watches the training."""

    def __init__(self, plan: RunPlan, simulators: Simulators, counters: Counters) -> None:
        environment = plan.spec.evaluation_environment
        is_atari = is_native_atari(environment)  # its limit is the emulator's, which few games reach
        self._limit = None if is_atari else simulators.max_episode_steps
        if not is_atari and "max_episode_steps" in (plan.spec.evaluation.kwargs or {}):
            self._limit = get_time_limit(environment)
        takes_task = not is_atari and takes_dense_index(environment)
        self._traits = Traits(is_batched=getattr(simulators, "is_batched", False), takes_task=takes_task)
        self._lengths: deque[int] = deque(maxlen=RECENT_EPISODES)
        self._episodes, self._steps = counters.episodes, counters.steps - counters.adopted
        """The counters when an episode was last seen to end."""
        self._check(plan, counters)

    def on_episodes(self, episodes: Sequence[Episode]) -> None:
        self._lengths.extend(episode.steps for episode in episodes)

    def on_tick(self, training: Training, now: float) -> None:
        self._check(training.plan, training.counters)

    def on_end(self, training: Training, give_up: Callable[[], bool]) -> None:
        self._check(training.plan, training.counters)

    def _check(self, plan: RunPlan, counters: Counters) -> None:
        spec, steps = plan.spec, counters.steps - counters.adopted
        if counters.episodes != self._episodes:
            self._episodes, self._steps = counters.episodes, steps
        running = min((steps - self._steps) // spec.environment.simulators, MAX_EPISODE_STEPS)
        length = sum(self._lengths) // max(1, len(self._lengths))
        reason = f"the last training episodes took {length:,} steps"
        if running > max(length, MIN_RUNNING_STEPS):
            length, reason = running, f"no episode has ended in {running:,} steps of each simulator"
        every = spec.evaluation.every_steps
        periodic = (plan.total_steps - 1) // every if every and spec.evaluation.servers != 0 else 0
        self._tell(plan, periodic, self._count_episodes(spec), self._limit or length, "" if self._limit else reason)

    def _count_episodes(self, spec: RunSpec) -> int:
        """Return the episodes of one pass. Every task plays equally many, and a scene one more that does not count."""
        episodes, size = spec.evaluation.episodes, spec.environment.simulators
        tasks = len(choose_evaluation(spec, episodes, self._traits).tasks) or 1
        if self._traits.is_batched:
            return tasks * size * (math.ceil(episodes / size) + 1)
        return tasks * math.ceil(episodes / tasks)

    def _tell(self, plan: RunPlan, periodic: int, episodes: int, length: int, reason: str) -> None:
        final = count_final_passes(plan.spec, has_best=periodic > 0)
        if not exceeds_training(plan.spec, steps := (2 * periodic + final) * episodes * length, plan.total_steps):
            return
        passes = f"{2 * periodic:,} periodic and {final} final" if periodic else str(final)
        players = "greedy, sampled" + ", best model" * (periodic > 0)
        players += ", controller" * (plan.spec.environment.controller is not None)
        notify(
            f"{reason and f'{reason}, so '}the evaluations may take {steps:,} steps, more than the training's "
            f"{plan.total_steps:,}: {passes} passes ({players}) x {episodes:,} episode{'s' * (episodes > 1)} x "
            f"{length:,} steps; {describe_remedy(has_periodic=periodic > 0, has_limit=self._limit is not None)}",
            Kind.EVALUATION_COSTS_MORE,
        )
