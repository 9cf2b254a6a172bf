"""A shared wall-clock for all learners of a run.

A learner's `wallSeconds` is its training time, carried across checkpoints. It jumps back after a crash, and differs
between learners by their downtime. The shared clock is the time of day minus the periods in which no learner ran, so
the learners' curves line up as the events happened.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from gala.report.read import LearnerRecords, Record, Run, get_integer, get_number, read_thinned_run

SHORTEST_SLEEP_SECONDS: Final = 15.0
"""The lag of a learner's clock behind the time of day above which its machine is assumed to have slept.

Smaller lags are normal: the clock starts only once the simulators have, and the time of day may be corrected.
"""
_ROUNDING_SECONDS: Final = 1e-3
"""Tolerance between the end of a span, which is a sum, and the time of its last record."""


@dataclass(frozen=True, slots=True)
class Span:
    """A period in which the run was running, in Unix seconds."""

    begin: float
    end: float
    before: float
    """The run's total running time before this span, in seconds."""


def load_run(directory: Path) -> Run:
    """Read a run directory, thinned if it is long, and put its records on the shared wall-clock.

    Raises:
        UsageError: `directory` is not a run.
    """
    run = read_thinned_run(directory)
    return replace(run, learners=align_clocks(run.learners))


def find_running_spans(learners: Sequence[LearnerRecords]) -> list[Span]:
    """Return the periods in which the run was running, in ascending order.

    A period counts if any learner process was alive on an awake machine, even if it wrote no record for a long time.
    """
    found: list[Span] = []
    for begin, end in sorted(span for learner in learners for span in _iter_awake_periods(learner)):
        last = found[-1] if found else None
        if last is not None and begin <= last.end + _ROUNDING_SECONDS:
            found[-1] = replace(last, end=max(last.end, end))
        else:
            found.append(Span(begin, end, last.before + last.end - last.begin if last is not None else 0.0))
    return found


def align_clocks(learners: Sequence[LearnerRecords]) -> tuple[LearnerRecords, ...]:
    """Return the learners with `wallSeconds` replaced by the run's running time since its first record.

    Records without a `time` are unchanged.
    """
    found = find_running_spans(learners)
    begins = [span.begin for span in found]

    def placed(record: Record) -> Record:
        moment = get_number(record, "time")
        if math.isnan(moment):
            return record
        span = found[bisect_right(begins, moment) - 1]
        return {**record, "wallSeconds": span.before + min(moment, span.end) - span.begin}

    return tuple(
        replace(
            learner,
            train=tuple(map(placed, learner.train)),
            evaluations=tuple(map(placed, learner.evaluations)),
            events=tuple(map(placed, learner.events)),
        )
        for learner in learners
    )


def _iter_awake_periods(learner: LearnerRecords) -> Iterator[tuple[float, float]]:
    """Yield (start, end) for each record: its time, and until when the next record shows the process was awake.

    A learner's clock does not advance while its machine sleeps.
    """
    records = sorted(
        (moment, get_integer(record, "incarnation") or 0, get_number(record, "wallSeconds"))
        for record in (*learner.train, *learner.events, *learner.evaluations)
        if not math.isnan(moment := get_number(record, "time"))
    )
    for (moment, incarnation, wall), (next_moment, next_incarnation, next_wall) in itertools.pairwise(
        [*records, *records[-1:]]
    ):
        passed, trained = next_moment - moment, next_wall - wall
        if incarnation != next_incarnation:
            passed = 0.0
        elif passed - trained > SHORTEST_SLEEP_SECONDS:
            passed = trained
        yield moment, moment + passed
