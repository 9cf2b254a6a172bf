"""The verdict on a model, from its and the controller's episodes (`gala.formats.comparison`, `gala.formats.limits`).

The returns are compared by the paired permutation test of their mean difference. If the players are equally good, their
returns may be swapped in any set S of episodes. With the differences d, the one-sided p-value for "worse" is thus the
share of the sets whose mean(d[S]) is at least 0. So the 95 % interval, which holds the shifts of d that neither side
rejects at 2.5 %, lies between two quantiles of those means. Both ends rise with every d_i, whatever its size.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np

from gala.formats import comparison, limits
from gala.formats.notices import Kind, Notice
from gala.spec import Limit
from gala.support.safe_json import count, mapping

Infos = Sequence[Mapping[str, float]]
"""`Episode.info` of each episode that counts; empty for one that has crashed."""

ERROR_RATE: Final = 0.025
"""The chance of `better` for equal players, and that of `worse`."""
RESAMPLES: Final = 9_999
"""Up to 13 episodes have fewer sets, and all are tried. Beyond that, these many are drawn, with a fixed seed."""
MAX_GROUPS: Final = 500
"""More episodes are swapped in this many groups, which bounds the time and the memory, and is just as valid."""
MAX_LISTED_PAIRS: Final = 1_000
ROUNDING: Final = 1e-6
"""Returns that differ by less than this fraction are equal: the same actions in another precision can cause it."""
FLOAT32_ROUNDING: Final = 2**-24
"""A value that is clipped to its bound in float32 may exceed it by this fraction."""


def find_interval(differences: Sequence[float]) -> tuple[float, float]:
    """Return the 95 % interval of the mean of at least `comparison.MIN_EPISODES` differences."""
    from scipy import stats  # it takes a second, which runs without a controller are spared

    groups = np.array_split(np.asarray(differences, np.float64), min(len(differences), MAX_GROUPS))
    sums, sizes = np.array([(group.sum(), len(group)) for group in groups]).T

    def average_swapped(signs: Any, axis: int) -> Any:
        with np.errstate(invalid="ignore"):  # the empty set gives NaN
            return np.where(signs < 0, sums, 0).sum(axis) / np.where(signs < 0, sizes, 0).sum(axis)

    options = {"permutation_type": "samples", "n_resamples": RESAMPLES, "batch": 1_000, "rng": 0}
    means = stats.permutation_test([np.ones(len(groups))], average_swapped, **options).null_distribution
    means = np.sort(means[~np.isnan(means)])
    rank = int(ERROR_RATE * (len(means) + 1))  # the observed returns count as one more set
    return float(means[rank - 1]), float(means[-rank])


def judge(
    pairs: Sequence[tuple[float, float]], rows: Sequence[Mapping[str, Any]] = (), error: str = ""
) -> dict[str, Any]:
    """Return the verdict's keys.

    Args:
        pairs: the model's and the controller's finite return in each episode that both have played.
        rows: those of `measure_limits`.
        error: why episodes are missing, if any are.
    """
    found: dict[str, Any] = {"verdict": comparison.UNDECIDED}
    if pairs:
        differences = [0.0 if math.isclose(own, other, rel_tol=ROUNDING) else own - other for own, other in pairs]
        mean = statistics.mean(differences)
        found |= {"difference": mean, "pairedEpisodes": len(pairs)}
        if len(pairs) >= comparison.MIN_EPISODES:
            low, high = find_interval(differences)
            low, high = min(low, mean), max(high, mean)
            found |= {"differenceLow": low, "differenceHigh": high}
            found["verdict"] = comparison.BETTER if low > 0 else comparison.WORSE if high < 0 else comparison.UNDECIDED
        found[comparison.PAIRS] = [list(pair) for pair in pairs[:MAX_LISTED_PAIRS]]
    for row, player in itertools.product(rows, (limits.MODEL, limits.CONTROLLER)):
        if not error and (unmeasured := count(row, player, "unmeasured")):
            error = f"info has no finite number for {row['key']} in {unmeasured:,} of the {player}'s episodes"
    if error or not pairs:  # the players' counts of broken limits are then of different episodes
        reason = error or "the two have no episode in common"
        return found | {"verdict": comparison.INCOMPLETE, comparison.ERROR: reason}
    if broken := [row["key"] for row in rows if row[limits.MODEL]["broken"] > row[limits.CONTROLLER]["broken"]]:
        found[comparison.BROKEN_LIMITS] = broken
        found["verdict"] = comparison.WORSE if found["verdict"] == comparison.WORSE else comparison.BREAKS_LIMITS
    return found


def measure_limits(
    declared: Sequence[Limit] | None, model: Infos, controller: Infos | None = None
) -> list[dict[str, Any]]:
    """Return the value of `limits.KEY`."""
    players = {limits.MODEL: model, limits.CONTROLLER: controller}
    return [
        limit.model_dump(by_alias=True) | {name: _measure(limit, infos) for name, infos in players.items() if infos}
        for limit in declared or ()
    ]


def _measure(limit: Limit, infos: Infos) -> dict[str, Any]:
    lowest, highest = limits.name_extremes(limit.key)
    low, high = (
        -math.inf if limit.at_least is None else limit.at_least,
        math.inf if limit.at_most is None else limit.at_most,
    )
    excesses = [
        max((low - info[lowest], info[lowest]), (info[highest] - high, info[highest]))
        for info in infos
        if lowest in info and highest in info
    ]
    broken = sum(excess > FLOAT32_ROUNDING * abs(value) for excess, value in excesses)
    worst = {"worst": max(excesses)[1]} if excesses else {}
    return worst | {"broken": broken, "unmeasured": len(infos) - len(excesses), "episodes": len(infos)}


def list_notices(card: Mapping[str, Any]) -> list[Notice]:
    """Return the notices on a final model's limits and its comparison."""
    notices, found = [], mapping(card, comparison.KEY)
    if found and not comparison.passes(found):
        message = comparison.describe_in_sentence(found)
        if comparison.get_verdict(found) == comparison.INCOMPLETE:
            notices.append(Notice(Kind.COMPARISON_INCOMPLETE, message))
        else:
            remedy = "train for longer, or try another spec.environment.controller.correction or reach"
            remedy = limits.REMEDY if comparison.BROKEN_LIMITS in found else remedy
            notices.append(Notice(Kind.WORSE_THAN_CONTROLLER, f"{message}; {remedy}"))
    if different := found.get(comparison.DIFFERENT_STARTS):
        message = (
            f"the model and the controller began {different:,} of their episodes with different observations, so luck "
            "widens the interval of their difference; raise spec.evaluation.episodes or, unless the simulator is "
            "batched, let it draw only from self.np_random after super().reset(seed=seed)"
        )
        notices.append(Notice(Kind.GENERAL, message))
    if comparison.BROKEN_LIMITS not in found and (unkept := limits.describe_unkept(card)):
        notices.append(Notice(Kind.GENERAL, f"the final model does not keep {unkept}; {limits.REMEDY}"))
    return notices
