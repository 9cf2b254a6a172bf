"""The ids of episodes, by which consecutive steps are found in a buffer."""

from __future__ import annotations

import hashlib
import secrets
from typing import Any, Final

import numpy as np
import numpy.typing as npt


class EpisodeCounter:
    """Numbers the episodes of a process's B rows.

    An id is a random multiple of `SERIALS`, plus the number of episodes that the process has begun before.
    """

    SERIALS: Final = 1 << 24

    def __init__(self, num_rows: int) -> None:
        self._next = self.choose_first(secrets.token_hex(8))
        self._episodes, self._positions = np.zeros(num_rows, np.int64), np.zeros(num_rows, np.int32)

    @classmethod
    def choose_first(cls, origin: str) -> int:
        """Return the first id for the episodes of a process, a file or a data set with this unique name."""
        return int.from_bytes(hashlib.sha256(origin.encode()).digest()[:8]) // (2 * cls.SERIALS) * cls.SERIALS

    def count(self, starts: npt.NDArray[np.bool_], valid: npt.NDArray[np.intp]) -> tuple[Any, Any]:
        """Return the episodes and positions [N] of a step of the rows `valid` [N]. `starts` [B] begin an episode."""
        self._positions[starts] = 0
        new = valid[self._positions[valid] == 0]
        self._episodes[new], self._next = self._next + np.arange(len(new)), self._next + len(new)
        self._positions[valid] += 1
        return self._episodes[valid], self._positions[valid] - 1
