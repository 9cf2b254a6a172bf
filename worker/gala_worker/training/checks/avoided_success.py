"""Detection of a task that pays more for failing than for succeeding.

A task that pays at every step and ends at success, as ManiSkill's do, teaches a policy to come close and never finish.
Its return rises meanwhile, so the curves look healthy.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from statistics import fmean, variance
from typing import Final

from gala.formats.notices import Kind
from gala.spec import Environment
from gala_worker.environments import Episode
from gala_worker.system.notices import notify
from gala_worker.training.checks.base import Check, Training

MIN_BLOCK: Final = 100
BLOCK_PER_SIMULATOR: Final = 4
"""Episodes per simulator in a block. Simulators reach their time limits together, so fewer would be no fair sample."""
MIN_EPISODES: Final = 10
"""The successes, and the failures, that a comparison needs."""
STANDARD_ERRORS: Final = 4.0


class AvoidedSuccess(Check):
    """Publishes a notice if failed episodes earn more than successful ones, and the policy acts on that.

    The returns alone prove nothing, since episodes that start further from the goal may both earn more and fail more
    often. The success rate must also fall to half of its peak, or end below one half.
    """

    def __init__(self, environment: Environment) -> None:
        self._id = environment.id
        self._block_size = max(MIN_BLOCK, BLOCK_PER_SIMULATOR * environment.simulators)
        self._block: list[Episode] = []
        self._successes: list[Episode] = []
        """Those since the last comparison. If they are rare, they span several blocks."""
        self._evidence = ""
        """The figures of the last comparison; empty unless its failures earned more."""
        self._rate: float | None = None
        self._peak = 0.0

    def on_episodes(self, episodes: Sequence[Episode]) -> None:
        self._block += [each for each in episodes if each.success is not None and math.isfinite(each.return_)]
        if len(self._block) >= self._block_size:
            self._close_block(is_full=True)
            self._report_below(self._peak / 2)

    def on_end(self, training: Training, give_up: Callable[[], bool]) -> None:
        if self._block:
            self._close_block(is_full=False)
        self._report_below(0.5)

    def _close_block(self, *, is_full: bool) -> None:
        block, self._block = self._block, []
        failures = [each for each in block if not each.success]
        if is_full or self._rate is None:
            self._rate = 1 - len(failures) / len(block)
            self._peak = max(self._peak, self._rate)
        self._successes = (self._successes + [each for each in block if each.success])[-len(block) - MIN_EPISODES :]
        if min(len(failures), len(self._successes)) >= MIN_EPISODES:
            self._evidence, self._successes = _compare(failures, self._successes), []

    def _report_below(self, rate: float) -> None:
        if self._evidence and self._rate is not None and self._rate < rate:
            notify(
                f"{self._id} pays the policy for avoiding success: {self._evidence}, and the success rate is "
                f"{self._rate:.0%} (at best {self._peak:.0%}); let episodes continue after a success (in ManiSkill, "
                "ignore_terminations=True), or pay more for it than a failed episode can earn",
                Kind.SUCCESS_AVOIDED,
            )


def _compare(failures: Sequence[Episode], successes: Sequence[Episode]) -> str:
    """Describe both groups if the failures have a clearly higher mean return; otherwise return an empty string."""
    lost, won = ([each.return_ for each in group] for group in (failures, successes))
    error = math.sqrt(variance(lost) / len(lost) + variance(won) / len(won))
    if fmean(lost) - fmean(won) <= STANDARD_ERRORS * error or math.isclose(fmean(lost), fmean(won), rel_tol=0.01):
        return ""
    return (
        f"failed episodes earn {fmean(lost):.3g} in {fmean(each.steps for each in failures):.0f} steps, "
        f"successful ones {fmean(won):.3g} in {fmean(each.steps for each in successes):.0f}"
    )
