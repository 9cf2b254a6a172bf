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
from gala.support.safe_json import array, count, mapping
from gala_worker.observability import mishaps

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
MAX_GAIN: Final = 10.0
"""A larger share says only that the controller's mean is near 0, and is left out."""
MIN_LOSS: Final = 0.1
"""Disasters bound a score only if they could cost this share of it."""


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


def measure_difference(pairs: Sequence[tuple[float, float]]) -> dict[str, float]:
    """Return the mean difference of finite pairs and, if they are enough, its interval."""
    differences = [0.0 if math.isclose(own, other, rel_tol=ROUNDING) else own - other for own, other in pairs]
    mean = statistics.mean(differences)
    if len(pairs) < comparison.MIN_EPISODES:
        return {"difference": mean}
    low, high = find_interval(differences)
    return {"difference": mean, "differenceLow": min(low, mean), "differenceHigh": max(high, mean)}


def _list_unmet_depths(training: Mapping[str, Any], returns: Sequence[float], least: float) -> list[float]:
    """Return how far those of the training's disasters fell that are deeper than `least`, and that `returns` miss.

    A disaster is met by an episode that falls half as far below its median. Those that are frequent enough to have
    been met came from the exploration, or from an earlier policy.
    """
    if not (quartiles := array(training, mishaps.QUARTILES)):
        return []
    (low, median, high), rate = quartiles, limits.find_allowed_rate(len(returns))
    bound = low - mishaps.DISASTER_SPREADS * (high - low)
    depths = (median - each for each in training[mishaps.LOWEST] if each < bound)
    unmet = [each for each in depths if each > max(least, 2 * (statistics.median(returns) - min(returns)))]
    return unmet if len(unmet) < 2 * rate * training[mishaps.RANKED] else []


def count_unmet_disasters(training: Mapping[str, Any], returns: Sequence[float], gain: float) -> int:
    """Return the training's disasters that the model's `returns` are too few to meet, if they could outweigh `gain`."""
    unmet = len(_list_unmet_depths(training, returns, gain / limits.find_allowed_rate(len(returns))))
    return unmet if unmet < mishaps.MAX_LOWEST else 0


def bound_score(training: Mapping[str, Any], returns: Sequence[float]) -> dict[str, float]:
    """Return an evaluation's key for the lowest mean that disasters could give, at the rate that `returns` allow."""
    if not returns or not all(map(math.isfinite, returns)):
        return {}
    mean, rate = statistics.mean(returns), limits.find_allowed_rate(len(returns))
    depths = _list_unmet_depths(training, returns, MIN_LOSS * abs(mean) / rate)
    return {comparison.LEAST_MEAN: mean - rate * statistics.mean(depths)} if depths else {}


def judge(
    pairs: Sequence[tuple[float, float]],
    rows: Sequence[Mapping[str, Any]] = (),
    error: str = "",
    training: Mapping[str, Any] = {},
) -> dict[str, Any]:
    """Return the verdict's keys.

    Args:
        pairs: the model's and the controller's finite return in each episode that both have played.
        rows: those of `measure_limits`.
        error: why episodes are missing, if any are.
        training: the card's `comparison.TRAINING`.
    """
    found: dict[str, Any] = {"verdict": comparison.UNDECIDED}
    if pairs:
        found |= measure_difference(pairs) | {"pairedEpisodes": len(pairs)}
        if (size := abs(statistics.mean(other for _, other in pairs))) * MAX_GAIN > abs(found["difference"]):
            found[comparison.GAIN] = found["difference"] / size
        if found.get("differenceHigh", 0) < 0:
            found["verdict"] = comparison.WORSE
        elif (gain := found.get("differenceLow", 0)) > 0:
            disasters = count_unmet_disasters(training, [own for own, _ in pairs], gain)
            found |= {comparison.DISASTERS: disasters} if disasters else {"verdict": comparison.BETTER}
        found[comparison.PAIRS] = [list(pair) for pair in pairs[:MAX_LISTED_PAIRS]]
    for row, player in itertools.product(rows, (limits.MODEL, limits.CONTROLLER)):
        if not error and (unmeasured := count(row, player, "unmeasured")):
            error = f"info has no finite number for {row['key']} in {unmeasured:,} of the {player}'s episodes"
    if error or not pairs:  # the players' counts of broken limits are then of different episodes
        reason = error or "the two have no episode in common"
        return found | {"verdict": comparison.INCOMPLETE, comparison.ERROR: reason}
    if broken := [row["key"] for row in rows if _breaks_more(row)]:
        found[comparison.BROKEN_LIMITS] = broken
        found["verdict"] = comparison.WORSE if found["verdict"] == comparison.WORSE else comparison.BREAKS_LIMITS
    return found


def _breaks_more(row: Mapping[str, Any]) -> bool:
    """Return whether the model breaks a limit in more episodes or steps, or further at its worst or in sum."""
    bounds = row.get("atLeast", -math.inf), row.get("atMost", math.inf)
    own, other = (
        (each["broken"], each["steps"], each["excess"], max(bounds[0] - each["worst"], each["worst"] - bounds[1]))
        for each in (row[limits.MODEL], row[limits.CONTROLLER])
    )
    return own[0] > 0 and any(
        a > b and not math.isclose(a, b, rel_tol=ROUNDING) for a, b in zip(own, other, strict=True)
    )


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
    steps, excess = ([info.get(name, 0.0) for info in infos] for name in limits.name_breaches(limit.key))
    worst = {"worst": max(excesses)[1]} if excesses else {}
    breaches = {"broken": sum(map(bool, steps)), "steps": math.ceil(sum(steps)), "excess": sum(excess)}
    return worst | breaches | {"unmeasured": len(infos) - len(excesses), "episodes": len(infos)}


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
        remedy = "the controller breaks it at least as much" if found and comparison.passes(found) else limits.REMEDY
        notices.append(Notice(Kind.GENERAL, f"the final model does not keep {unkept}; {remedy}"))
    return notices
