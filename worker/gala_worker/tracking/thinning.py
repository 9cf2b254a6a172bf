"""The choice of the records that become a tracker's points, so that a run of any length sends a bounded number.

The first records are all kept. After them, points are a fixed share of the run's steps apart, so their number grows
with the logarithm of the run's length. The choice depends only on the records, so a new process repeats it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from gala_worker.tracking.base import Row

UNTHINNED_RECORDS: Final = 200
RUN_RESOLUTION: Final = 2000
"""The points that all learners together add to a curve while the run's steps grow by a factor of e."""
MIN_RESOLUTION: Final = 50
"""The same for one learner of a large run, which has curves of its own."""


@dataclass(slots=True)
class Thinner:
    """Thins the records of one kind from one of a run's `learners`."""

    learners: int
    skipped: Row | None = None
    """The newest record that has not become a point, with the values that only earlier such records had."""
    _count: int = 0
    _kept_steps: int = 0

    def is_due(self, steps: int) -> bool:
        """Count the next record, and return whether it becomes a point."""
        self._count += 1
        resolution = max(RUN_RESOLUTION // self.learners, MIN_RESOLUTION)
        if self._count > UNTHINNED_RECORDS and abs(steps - self._kept_steps) * resolution <= steps:
            return False
        self._kept_steps = steps
        return True

    def add(self, row: Row) -> None:
        """Make `row` the newest skipped record. A value that is rarely logged thus arrives with the next point."""
        self.skipped = row if self.skipped is None else row._replace(values={**self.skipped.values, **row.values})

    def take(self) -> Row | None:
        """Return the point for the records since the last one, if there are any."""
        row, self.skipped = self.skipped, None
        return row
