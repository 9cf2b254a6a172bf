"""The rule for retries after a failed attempt to play an evaluation's episodes: `choose_retry`.

An evaluation's worker processes have no restarts of their own, and only report a failure. The `scheduler` applies the
rule to those reports and to exceptions, and `EvaluationProcess` to the death of the evaluation's own process.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

MAX_FAILURES_IN_A_ROW: Final = 10
MAX_TIMEOUTS_IN_A_ROW: Final = 2
MAX_DEATHS_IN_A_ROW: Final = 3
SEEDS_BEFORE_WAITING: Final = 3

Cause = Literal["error", "outage", "timeout", "death"]
"""An outage is a server that cannot be reached, a timeout one of `spec.supervision` in a worker process, and a death
that of the evaluation's own process. The crash of a worker process is an error."""


class Failure(NamedTuple):
    """The facts about a failed attempt."""

    cause: Cause
    has_reset: bool = True
    """Whether the attempt got past its first reset."""
    is_start: bool = False
    """Whether the simulator was new, and failed before its first reset had ended."""
    is_extra_slot: bool = False
    """Whether it is not the first slot, and has never started a simulator."""
    has_tasks: bool = False
    """Whether the evaluation has several tasks, each of which may have its own server."""
    has_worked: bool = False
    """Whether a simulator of this task has ever been reset."""
    may_wait: bool = False
    """Whether there is time to wait for its server."""
    has_penalty: bool = False
    """Whether it ended an episode to which `spec.supervision.failurePenalty` applies."""


class Streak(NamedTuple):
    """A slot's failures since its last finished episode: all of them, and those of two causes."""

    failures: int = 0
    timeouts: int = 0
    deaths: int = 0


class Retry(NamedTuple):
    """The result of `choose_retry`."""

    action: Literal["repeat", "wait", "penalise", "reseed", "skip"]
    """
    repeat    another slot plays the job from the same seed; no failure is recorded
    wait      the job is repeated once nothing else is left to play; no failure is recorded
    penalise  the episode counts with the penalty, and the job continues from another seed
    reseed    the failure is recorded, and the job continues from another seed
    skip      the failure is recorded, and the task is given up
    """
    streak: Streak
    drops_slot: bool = False
    """Whether the slot plays no more. The evaluation ends with its last slot."""


def choose_retry(failure: Failure, streak: Streak) -> Retry:
    """Decide how to continue after `failure`, in a slot that had `streak` before it."""
    is_timeout = failure.cause == "timeout"
    # Many clients report an outage with an error of their own. Once other seeds have failed too, that is assumed.
    has_stopped_working = failure.has_tasks and failure.has_worked and streak.failures >= SEEDS_BEFORE_WAITING
    is_outage = failure.cause == "outage" or (has_stopped_working and not is_timeout)

    # The machine may allow fewer simulators than there are slots, as with a limited number of licences. With several
    # tasks, though, an outage or a timeout is the fault of the task's server.
    if failure.is_extra_slot and not (failure.has_tasks and (is_outage or is_timeout)):
        return Retry("repeat", streak, drops_slot=True)
    if failure.is_start and is_outage and (failure.has_tasks or failure.may_wait):
        return Retry("wait", streak)
    if failure.has_penalty:
        return Retry("penalise", streak)

    streak = Streak(streak.failures + 1, streak.timeouts + is_timeout, streak.deaths + (failure.cause == "death"))
    is_over_limit = (
        streak.failures >= MAX_FAILURES_IN_A_ROW
        or streak.timeouts >= MAX_TIMEOUTS_IN_A_ROW
        or streak.deaths >= MAX_DEATHS_IN_A_ROW
    )
    if not failure.has_tasks:
        return Retry("reseed", streak, drops_slot=is_over_limit)
    if is_over_limit or (is_timeout and not failure.has_reset):
        # The streak goes on, so the next tasks get one attempt each until an episode succeeds.
        return Retry("skip", streak, drops_slot=streak.timeouts > MAX_TIMEOUTS_IN_A_ROW)
    return Retry("reseed", streak)
