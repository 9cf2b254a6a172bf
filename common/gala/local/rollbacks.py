"""Rollbacks under `gala run`: the last learners that had the training have ended without saving it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from gala.formats import complaints
from gala.local.status import DOWN_STATES, PolledStatus, build_row
from gala.local.supervisor import Supervisor


class LocalRollback(NamedTuple):
    """A loss of training, in global steps."""

    from_steps: int
    to_steps: int
    cause: str

    def __str__(self) -> str:
        rest = "the newest checkpoint" if self.to_steps else "there is no checkpoint"
        return f"the training goes back from {self.from_steps:,} to {self.to_steps:,} steps ({rest}): {self.cause}"


@dataclass
class RollbackWatch:
    """Follows which learners have the run's training in memory."""

    current: LocalRollback | None = None
    """The last rollback, until a learner trains again."""
    _holders: dict[int, PolledStatus] = field(default_factory=dict)

    def check(
        self, supervisor: Supervisor, statuses: Mapping[int, PolledStatus], saved_steps: Callable[[], int], now: float
    ) -> LocalRollback | None:
        """Return the rollback since the last call, if there was one."""
        before, self._holders = self._holders, {}
        for rank in supervisor.learners.keys() & statuses.keys() & set(supervisor.stateful_ranks):
            if build_row(supervisor.learners[rank], statuses[rank], now).state not in DOWN_STATES:
                self._holders[rank], self.current = statuses[rank], None
        if self._holders or not before or not all(rank in supervisor.unsaved_exits for rank in before):
            return None
        steps, rank = max((each.parsed.global_steps, rank) for rank, each in before.items())
        if (saved := saved_steps()) < steps:
            # On a full disk the log has no last line, but the learner has complained.
            cause = f"learner {rank} {supervisor.unsaved_exits[rank]}"
            if complaint := complaints.find_unsaved(before[rank].parsed.complaints):
                cause = f"learner {rank} ended unsaved: {complaint}"
            self.current = LocalRollback(steps, saved, cause)
        return self.current
