"""The order and the seeds in which one simulator plays an evaluation's episodes, and the retries after failures.

The episodes are divided among up to `MAX_PARALLEL_EPISODES` rows, as if that many simulators played side by side. Row
i starts from `seed + i`. One simulator plays the rows in turn, so both ways give the same episodes. After a failure,
the rest of the row starts from a seed that no row uses.

An environment that takes its task from `dense_simulator_index` has one row for each simulator of the training instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from gala_worker.evaluation.episodes import MAX_PARALLEL_EPISODES, count_rows
from gala_worker.evaluation.outcomes import FailedEpisode, Outcome

MAX_FAILURES_IN_A_ROW: Final = 10
RETRY_SEED_OFFSET: Final = 10 * MAX_PARALLEL_EPISODES


class EpisodeBatch(NamedTuple):
    """Episodes that follow one seeded reset."""

    seed: int
    """The simulator's seed."""
    row: int
    """The row whose sampled actions the simulator gets."""
    episodes: int
    task: int = 0
    """The row that the episodes count for, also after a failure."""


def next_batch(outcomes: Sequence[Outcome], episodes: int, seed: int, tasks: int = 0) -> EpisodeBatch | None:
    """Return the episodes to play after `outcomes`; None if all are played or too many have failed in a row.

    Args:
        tasks: the number of rows, if each has its own task. Their sampled actions then follow their own seeds.
    """
    failed = [isinstance(outcome, FailedEpisode) for outcome in outcomes]
    if sum(failed[-MAX_FAILURES_IN_A_ROW:]) == MAX_FAILURES_IN_A_ROW:
        return None
    rows, ahead = tasks or count_rows(episodes), -failed.count(False)
    for row in range(rows):
        ahead += episodes // rows + (row < episodes % rows)
        if ahead > 0:
            if failed and failed[-1]:
                return EpisodeBatch(seed + RETRY_SEED_OFFSET + sum(failed), 0, ahead, row)
            return EpisodeBatch(seed + row, 0 if tasks else row, ahead, row)
    return None
