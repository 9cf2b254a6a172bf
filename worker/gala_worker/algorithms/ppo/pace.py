"""The optimiser steps and the exchanges that are due in a rolling window. It reads no clock and calls nothing.

A *row* is one environment step of one simulator.
"""

from __future__ import annotations

import math
from typing import Final

MIN_EXCHANGES: Final = 4
"""Offers per update that need not be affordable. With fewer, the window learns less than whole rollouts do."""
EXCHANGES_PER_STEP: Final = 2
"""The most exchanges while each independent simulator makes one environment step. In simulation, more gained little."""


class WindowPace:
    """The accounts of updates of `size` rows from `num_simulators` simulators."""

    def __init__(self, size: int, num_simulators: int) -> None:
        self._size, self._num_simulators = size, num_simulators
        self.rows = size
        """Those that have arrived in this update, including the surplus of the last one."""
        self._unearned, self._rows_left = 0.0, 0
        """The optimiser steps that the loaded views still get, spread over the rest of the present segment."""
        self.begin_update()

    def begin_update(self) -> None:
        """Start the counts of the next update."""
        self.rows = max(0, self.rows - self._size)
        self._earned, self.made = 0.0, 0
        """The optimiser steps that the rows have earned, and those of them that have been made or dropped."""
        self._exchanged_part = self._due_exchanges = 0

    def begin_segment(self, rows: int) -> None:
        """Spread the optimiser steps over this many rows."""
        self._rows_left = rows

    def load(self, steps: float) -> None:
        """Give the next segment this many optimiser steps."""
        self._unearned = steps

    def add_rows(self, rows: int) -> int:
        """Count rows that have arrived, and return the optimiser steps that are due."""
        self.rows += rows
        share = min(1.0, rows / self._rows_left)
        self._rows_left -= rows
        return self.earn(share)

    def earn(self, share: float = 1.0) -> int:
        """Return the optimiser steps that are due with this share of the segment's remaining ones."""
        earned = self._unearned * share
        self._unearned, self._earned = self._unearned - earned, self._earned + earned
        due = max(0, math.ceil(self._earned - 1e-6) - self.made)
        self.made += due
        return due

    def take_exchange(self) -> bool | None:
        """Return whether an exchange is due now, or only if it is affordable; None if it is not the time for one."""
        if (part := EXCHANGES_PER_STEP * self.rows // self._num_simulators) <= self._exchanged_part:
            return None
        earlier, self._exchanged_part = self._due_exchanges, part
        self._due_exchanges = min(MIN_EXCHANGES, math.ceil(MIN_EXCHANGES * self.rows / self._size))
        return self._due_exchanges > earlier
