"""The training history of a parameter vector, which decides whether a neighbour's parameters may be mixed in.

The history is a vector clock: the steps of each rank that have gone into the parameters. It grows with local updates
and by mixing. The progress map differs from it in that it also spreads without any parameters.

Two neighbours in a working ring lack only each other's last few updates. A learner that started from the seed or an
old checkpoint, was frozen, or trained apart lacks far more, and averaging would set the other one back. Of two such
vectors, the one with more steps replaces the other.

A history also has its vector's *retention*. A message is older than its receiver's last steps, so averaging undoes a
part of them. The retention is mixed with the same weights as the parameters, so it measures that loss for any graph,
delay and speed: it is the distance per step that they would recently have moved under a constant gradient.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Final, Protocol

from gala.plan import RunPlan
from gala_worker.transport.messages import Progress

NEAR_ROUNDS: Final = 4
"""Parameters that lack at most this many exchanges of the whole ring are always mixed."""
MAX_LAG_FRACTION: Final = 0.25
"""The share of a young run's training that parameters may lack."""
MAX_LAG_TIMEOUTS: Final = 2.0
"""The training time that parameters may lack, in peer timeouts."""
MIN_LAG_TIMEOUTS: Final = 0.1
"""The training time that they may lack even in a young run. Healthy learners train apart while their edges open."""
MAX_LAG_DELAYS: Final = 4
"""The same in messages on the slowest link. Steps wait for one message and travel in the next, in both directions."""
RETENTION_UPDATES: Final = 4
"""The span of the retention, in updates of all learners. It must exceed the time of a message around the ring."""


class Tracked(Protocol):
    """A message or a snapshot, with the `steps` and the `retention` of its parameters' history."""

    @property
    def history(self) -> Progress: ...
    @property
    def retention(self) -> float: ...


class Standing(enum.Enum):
    """The training progress of a message's parameters, relative to the receiver's."""

    NEAR = "near"
    BEHIND = "behind"
    AHEAD = "ahead"


def max_lag_fraction(plan: RunPlan, wall_seconds: float) -> float:
    """Return the share of a run's steps that parameters may lack after `wall_seconds` of training."""
    seconds = MAX_LAG_TIMEOUTS * plan.spec.gossip.peer_timeout_seconds
    return min(MAX_LAG_FRACTION, seconds / wall_seconds) if wall_seconds > 0 else MAX_LAG_FRACTION


class History:
    """The history of one learner's parameters. Owned by the learner thread."""

    def __init__(self, rank: int, steps: Progress) -> None:
        self._rank = rank
        self.steps = dict(steps)
        """The steps in the parameters, by rank."""
        self.mixed_steps = 0
        """The steps that mixing has added, without those made while the learner was late."""
        self.retention = 1.0
        """The share of the recent steps that mixing has left in the parameters. It is not stored."""
        self.delay_seconds = 0.0
        """The time of a message on the run's slowest link."""
        self._near_steps = self._young_steps = self._retention_steps = self._run_steps = 0
        self._rate = 0.0
        """The run's steps per second."""
        self._fraction = MAX_LAG_FRACTION
        self._began_at: float | None = None
        self._steps_since = 0
        """The training time at this process's first steps, and its steps since. Together they give its pace."""

    @classmethod
    def estimate(cls, rank: int, progress: Progress, missed: int) -> History:
        """Return the history of a checkpoint, which records only how many of the known steps it lacks."""
        total = sum(progress.values())
        return cls(rank, {peer: steps * (total - missed) // total for peer, steps in progress.items() if steps})

    @property
    def total(self) -> int:
        """The steps of all ranks in the parameters."""
        return sum(self.steps.values())

    def add_update(
        self,
        steps: int,
        plan: RunPlan,
        wall_seconds: float,
        *,
        update_steps: int | None = None,
        rate_factor: float = 1.0,
    ) -> None:
        """Record `steps` local steps, and adapt the tolerance to the size of an update and to the run's training time.

        `update_steps` is that size, if the steps are only a part of an update. `rate_factor` is the nominal
        factor on their learning rate, without the correction that follows from the retention.
        """
        spec, before = plan.spec, self.total
        self.steps[self._rank] = self.steps.get(self._rank, 0) + steps
        self._retention_steps = RETENTION_UPDATES * spec.learners * (update_steps or steps)
        self.retention += (1 - self._discount(before)) * (rate_factor - self.retention)
        rounds = NEAR_ROUNDS + (spec.learners.bit_length() if spec.topology.type == "OnePeerExponential" else 0)
        self._near_steps = rounds * spec.learners * spec.gossip.every_updates * (update_steps or steps)
        self._fraction, self._run_steps = max_lag_fraction(plan, wall_seconds), plan.total_steps
        if self._began_at is None:
            self._began_at = wall_seconds
        elif wall_seconds > self._began_at:
            self._steps_since += steps
            rate = spec.learners * self._steps_since / (wall_seconds - self._began_at)
            self._young_steps = int(rate * MIN_LAG_TIMEOUTS * spec.gossip.peer_timeout_seconds)
            self._rate = max(rate, before / wall_seconds)  # the second is for a slow learner

    def is_near(self, lacking: int, total: int) -> bool:
        """Return whether parameters that lack `lacking` of `total` steps are up to date."""
        return lacking <= max(self._near_steps, self._young_steps, self._fraction * total)

    @property
    def _delayed_steps(self) -> float:
        return MAX_LAG_DELAYS * self.delay_seconds * self._rate

    @property
    def final_tolerance(self) -> int:
        """The steps that two final models may lack of each other. It is stricter, as no training follows their mean."""
        total = self.total
        return int(max(self._near_steps, self._fraction * total, min(self._delayed_steps, MAX_LAG_FRACTION * total)))

    def compare(self, other: Progress, sender: int) -> Standing:
        """Return the standing of parameters with the history `other`, from the rank `sender`."""
        own_total, other_total, common = self.total, sum(other.values()), self._count_common(other)
        total = max(own_total, other_total)
        lacking, is_delayed = total - common, total - common <= self._delayed_steps
        # Late parameters with little in common may have drifted apart, and their average needs steps to recover.
        steps_left = max(0, self._run_steps - (own_total + other_total - common))
        if self.is_near(lacking, total) or (is_delayed and lacking <= common + steps_left / 2):
            return Standing.NEAR
        # A message is older than the receiver's parameters, so two equal sides of a partition would each find the other
        # behind for ever. The lower rank is therefore credited with the steps that it may have made since.
        is_credited = sender < self._rank and not is_delayed and not self.is_near(other_total - common, total)
        allowance = self._near_steps + self.delay_seconds * self._rate if is_credited else 0
        return Standing.AHEAD if other_total + allowance > own_total else Standing.BEHIND

    def weigh(self, other: Progress) -> float:
        """Return the weight of parameters with the history `other` against these, which have the weight 1.

        It is the ratio of the steps that each side has and the other lacks. A slow learner's parameters, which are
        mostly the ring's earlier ones, would otherwise undo half of what a fast one has learned since.
        """
        common = self._count_common(other)
        return (sum(other.values()) - common) / max(1, self.total - common)

    def _count_common(self, other: Progress) -> int:
        own = self.steps
        return sum(min(steps, own.get(rank, 0)) for rank, steps in other.items())

    def merge(self, other: Progress) -> None:
        """Record that parameters with the history `other` were mixed in."""
        own = self.steps
        for rank, steps in other.items():
            if steps > own.get(rank, 0):
                own[rank] = steps

    def mix_retention(self, before: int, mixed: Iterable[tuple[float, Tracked]]) -> None:
        """Record that a vector of `before` steps has moved towards others by these weights. Call it after `merge`."""
        own = self.retention = self.retention * self._discount(before)
        for weight, other in mixed:
            self.retention += weight * (other.retention * self._discount(sum(other.history.values())) - own)

    def _discount(self, earlier: int) -> float:
        """Return the weight that the first `earlier` steps have in a running mean over all steps."""
        span, later = min(earlier, self._retention_steps), self.total - earlier
        return span / (span + later) if later > 0 else 1.0

    def replace(self, other: Progress) -> None:
        """Record that parameters with the history `other` have replaced the learner's."""
        self.steps = dict(other)
