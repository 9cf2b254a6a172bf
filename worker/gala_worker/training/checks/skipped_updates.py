"""Counting and reporting of updates that were skipped because of non-finite or oversized values.

One non-finite reward or observation in one simulator makes the gradient of the whole rollout non-finite. The optimisers
then leave the parameters unchanged (see `RMSprop.step`), so an environment that always does this would silently teach
nothing. IMPALA's actors make no updates; for them, the rollouts that the learner will reject are counted.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Final

from gala import names
from gala.errors import SimulatorError
from gala.plan import LearnerPlan
from gala.processes.restarts import REFUSAL
from gala.support.rate_limited_log import RateLimitedLogger
from gala_worker.algorithms.base import UpdateResult
from gala_worker.checkpointing.state import Counters
from gala_worker.observability.metrics import MetricsWriter
from gala_worker.rollout import Consumer
from gala_worker.training.checks.base import Check, Training

log = logging.getLogger(__name__)

MAX_CONSECUTIVE_SKIPS: Final = 100
"""Consecutive skips after which a rank fails."""
MAX_FIRST_SKIPS: Final = 20
"""A rank fails sooner if these are the run's first updates and the environment is at fault."""
MAX_SKIPPED_SHARE: Final = 0.5
"""A rank that has skipped a larger share of its updates fails at the end of the run."""
OVERFLOW_ADVICE: Final = (
    "the gradient is not finite, though rewards and observations are; let the environment return smaller numbers, or "
    "lower hyperparameters.learningRate"
)


class SkippedUpdates(Check):
    """Tracks one rank's skipped updates."""

    def __init__(
        self,
        environment_id: str,
        me: LearnerPlan,
        metrics: MetricsWriter,
        *,
        must_learn: bool,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Create the tracker. `must_learn` says that this rank's steps count only once they are learned from.

        Other ranks continue after skips that their data does not explain: mixing may repair their parameters.
        """
        self._environment_id = environment_id
        self._is_actor = me.role == names.ROLE_ACTOR
        self._unit = "rollout" if self._is_actor else "update"
        self._metrics = metrics
        self._must_learn = must_learn
        self._clock = clock
        self._log = RateLimitedLogger(log)
        self._updates = self._consecutive = 0
        self._advice = "the cause is in the `skipped` events of the learner's metrics.jsonl"

    def on_update(self, training: Training, update: UpdateResult | None) -> None:
        self.check_update(update, training.algorithm.consumer, training.counters)

    def check_update(self, update: UpdateResult | None, consumer: Consumer | None, counters: Counters) -> None:
        """Count and report the update if it was skipped. Call it after every `Algorithm.step`, with its result.

        Raises:
            SimulatorError: this rank produces no usable data.
        """
        has_acted = self._is_actor and counters.updates > self._updates
        self._updates = counters.updates
        if update is None and not has_acted:
            return
        is_skipped = update is not None and update.is_skipped
        bad_data = consumer.find_bad_data() if consumer is not None and (is_skipped or has_acted) else None
        if bad_data is None and not is_skipped:
            self._consecutive = 0
            return
        counters.skipped_updates += 1
        self._consecutive += 1
        self._report(bad_data or "the gradient is not finite", counters)
        self._advice = f"{bad_data}; let it return finite numbers of moderate size" if bad_data else OVERFLOW_ADVICE
        limit = MAX_FIRST_SKIPS if bad_data and self._consecutive == counters.updates else MAX_CONSECUTIVE_SKIPS
        if (self._must_learn or bad_data) and self._consecutive >= limit:
            raise self._error(f"the last {limit} {self._unit}s were all skipped", limit == MAX_FIRST_SKIPS)

    def on_end(self, training: Training, give_up: Callable[[], bool]) -> None:
        """Raise SimulatorError if most updates of the completed run were skipped, so that it does not seem trained."""
        counters = training.counters
        if counters.skipped_updates > MAX_SKIPPED_SHARE * counters.updates:
            raise self._error(f"{counters.skipped_updates:,} of {counters.updates:,} {self._unit}s were skipped")

    def _error(self, skips: str, is_final: bool = False) -> SimulatorError:
        return SimulatorError(
            f"spec.environment.id: nothing can be learned from {self._environment_id} because {skips}: {self._advice}"
            + REFUSAL * is_final
        )

    def _report(self, cause: str, counters: Counters) -> None:
        text = f"skipped {self._unit} {counters.updates:,}: {cause} ({counters.skipped_updates:,} skipped so far)"
        if self._log.add("skipped", None, text, self._clock()):
            self._metrics.event("skipped", updates=counters.skipped_updates, cause=cause)
