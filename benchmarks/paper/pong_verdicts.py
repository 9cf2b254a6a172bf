"""The verdict on each of the paper's claims, from the rows of pong_study.py and the speeds of algorithms.py.

benchmarks/results/paper.md states the rules, and pong_tables.py prints the verdicts.
"""

from __future__ import annotations

import itertools
import math
import operator
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from pong_rows import SEARCH_SEED, Row

from gala.studies.analysis.statistics import CONFIDENCE, Estimate, estimate_proportion

MIN_RUNS: Final = 6
RINGS: Final = {"paper": "the paper's rule", "defaults": "GALA's defaults"}
STRAGGLER: Final = ", one worker slowed 2x"
UNKNOWN: Final = Estimate(math.nan, math.nan, math.nan)


class Measurement(NamedTuple):
    """A run's value. For a run that has not reached the threshold, `least` is what it took and `most` is infinite."""

    least: float
    most: float


class Verdict(NamedTuple):
    """The verdict on one claim, for one of `RINGS`."""

    claim: str
    ring: str
    estimate: Estimate
    runs: int
    """The number of runs on the side that has fewer."""
    supports: bool
    refutes: bool
    is_exploratory: bool = False
    """Whether a rule of its study was chosen after the runs, so that they cannot confirm the claim."""

    @property
    def word(self) -> str:
        """`reproduced`, `exploratory`, `contradicted` or `undecided`."""
        if self.runs < MIN_RUNS or not (self.supports or self.refutes):
            return "undecided"
        if self.refutes:
            return "contradicted"
        return "exploratory" if self.is_exploratory else "reproduced"


def count_trimmed_pairs(first: int, second: int) -> int | None:
    """Return how many pairs a 95 % interval omits at each end; None if samples of these sizes have no such interval.

    It is the critical value of the exact two-sided Mann-Whitney test.
    """
    ranks = itertools.combinations(range(first + second), first)
    wins = sorted(sum(chosen) - first * (first - 1) // 2 for chosen in ranks)
    critical = wins[int(len(wins) * (1 - CONFIDENCE) / 2)] - 1
    return critical if critical >= 0 else None


def compare(
    ours: Sequence[Measurement], theirs: Sequence[Measurement], relate: Callable[[float, float], float]
) -> Estimate:
    """Return the Hodges-Lehmann estimate of a ratio or a difference, with its distribution-free interval.

    The estimate is the median of `relate` over all pairs. It is NaN if it depends on what the runs that have not
    reached the threshold would have needed. The interval holds whatever they would have needed.
    """
    pairs = list(itertools.product(ours, theirs))
    if not pairs:
        return UNKNOWN
    lows = sorted(relate(one.least, other.most) for one, other in pairs)
    highs = sorted(relate(one.most, other.least) for one, other in pairs)
    value = statistics.median(lows) if statistics.median(lows) == statistics.median(highs) else math.nan
    if (trimmed := count_trimmed_pairs(len(ours), len(theirs))) is None:
        return Estimate(value, math.nan, math.nan)
    return Estimate(value, lows[trimmed], highs[-1 - trimmed])


def compare_shares(ours: Sequence[Row], theirs: Sequence[Row]) -> Estimate:
    """Return the difference of the shares that reached the threshold."""
    return subtract_shares(*([row.has_reached for row in rows] for rows in (ours, theirs)))


def subtract_shares(ours: Sequence[bool], theirs: Sequence[bool]) -> Estimate:
    """Return the difference of two shares of successes, with Newcombe's interval (1998, method 10)."""
    if not (ours and theirs):
        return UNKNOWN
    one, other = (estimate_proportion(sum(outcomes), len(outcomes)) for outcomes in (ours, theirs))
    value = one.value - other.value
    below = math.hypot(one.value - one.low, other.high - other.value)
    above = math.hypot(one.high - one.value, other.value - other.low)
    return Estimate(value, value - below, value + above)


def judge_above(claim: str, ring: str, estimate: Estimate, runs: int, level: float) -> Verdict:
    """Judge the claim that a quantity is above `level`."""
    return Verdict(claim, ring, estimate, runs, estimate.low > level, estimate.high < level)


def judge_below(claim: str, ring: str, estimate: Estimate, runs: int, level: float) -> Verdict:
    """Judge the claim that a quantity is below `level`."""
    return Verdict(claim, ring, estimate, runs, estimate.high < level, estimate.low > level)


def measure_exactly(values: Sequence[float | None]) -> list[Measurement]:
    """Return the measurements of the values that exist."""
    return [Measurement(value, value) for value in values if value is not None]


def share_processor(runs: Sequence[Row]) -> bool:
    """Return whether the runs used one model of processor. Otherwise their CPU times cannot be compared."""
    return len({row.processor for row in runs}) <= 1


def judge_runs(rows: Sequence[Row]) -> Iterator[Verdict]:
    """Yield the verdicts that the study's runs decide."""

    def select(contender: str, simulators: int) -> list[Row]:
        point = contender, simulators
        return [row for row in rows if (row.contender, row.simulators) == point and row.seed != SEARCH_SEED]

    def measure_cost(runs: Sequence[Row], field: str) -> list[Measurement]:
        return [Measurement(value := getattr(row, field), value if row.has_reached else math.inf) for row in runs]

    for ring in RINGS:
        ours, theirs = select(ring, 128), select("a2c", 128)
        claim = "Converges more often than A2C, with 128 simulators"
        yield judge_above(claim, ring, compare_shares(ours, theirs), min(len(ours), len(theirs)), 0)
    costs = {"steps": "fewer steps", "cpu_seconds": "less CPU time"}
    contests = [(field, "a2c", size) for field in costs for size in (16, 128)]
    for (field, rival, size), ring in itertools.product(
        [*contests, ("steps", "a3c", 128), ("steps", "impala", 128)], RINGS
    ):
        if field == "cpu_seconds" and not share_processor([*select(ring, size), *select(rival, size)]):
            continue
        one, other = (measure_cost(select(each, size), field) for each in (ring, rival))
        claim = f"Needs {costs[field]} than {rival.upper()}, with {size} simulators"
        yield judge_below(claim, ring, compare(one, other, operator.truediv), min(len(one), len(other)), 1)

    one, other = (measure_exactly([row.cosine for row in select(each, 128)]) for each in ("paper", "a2c"))
    claim = "Has less correlated gradients than A2C"
    yield judge_below(claim, "paper", compare(one, other, operator.sub), min(len(one), len(other)), 0)

    ratios = [row.radius_over_bound for row in select("paper", 128) if row.radius_over_bound is not None]
    span = Estimate(statistics.median(ratios), min(ratios), max(ratios)) if ratios else UNKNOWN
    claim = "Stays within the epsilon-ball"
    yield Verdict(claim, "paper", span, len(ratios), span.high <= 1, span.high > 1)


def judge_speeds(results: Mapping[str, Mapping[str, Sequence[float]]]) -> Iterator[Verdict]:
    """Yield the verdicts on steps per second, from the `results` that algorithms.py has written."""
    for suffix, condition in (("", ""), (STRAGGLER, ", with a straggler")):
        rates = (results.get(name + suffix, {}).get("decisionsPerSecond", ()) for name in ("GALA-A2C", "A2C"))
        one, other = map(measure_exactly, rates)
        claim = f"Makes more steps per second than A2C{condition}"
        yield judge_above(claim, "defaults", compare(one, other, operator.truediv), min(len(one), len(other)), 1)
