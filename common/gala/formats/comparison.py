"""The comparison of a model with the user's controller, as a card, a status and `gala evaluate --json` hold it.

With the returns p_i of the model and c_i of the controller in the same n episodes, and d_i = p_i - c_i:

    difference = mean(d),    interval = difference ± t(0.975, n - 1) * stdev(d) / sqrt(n)

The model is better if the interval is above 0, and worse if it is below. With d = (1, 2, 3) it is 2 ± 2.48, so the two
are not distinguishable.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, Final

from gala.scores import decimal_places, find_critical_t
from gala.support.safe_json import count, number, text

KEY: Final = "controller"
"""Holds the controller's `id`, the keys of its evaluation, those of `compare_returns`, and `ERROR`."""
ERROR: Final = "error"
"""The reason why the comparison is missing, or lacks episodes; absent if it is complete."""
DIFFERENT_STARTS: Final = "differentStarts"
"""The number of pairs whose first observations differ, as in a simulator that ignores its seed; absent if 0."""
PAIRS: Final = "pairs"
MAX_LISTED_PAIRS: Final = 1_000
BETTER: Final = "better"
WORSE: Final = "worse"
UNDECIDED: Final = "not distinguishable"
ROUNDING: Final = 1e-6
"""A difference below this fraction of the scores is none: the same actions in another precision can cause it."""


def compare_returns(pairs: Sequence[tuple[float, float]]) -> dict[str, Any]:
    """Return the keys for one or more pairs of the model's and the controller's finite return. One has no interval."""
    differences = [own - other for own, other in pairs]
    mean, rounding = statistics.fmean(differences), ROUNDING * statistics.fmean(abs(other) for _, other in pairs)
    mean = mean if abs(mean) > rounding else 0.0
    found: dict[str, Any] = {"verdict": UNDECIDED, "difference": mean, "pairedEpisodes": len(pairs)}
    if len(pairs) > 1:
        margin = find_critical_t(len(pairs) - 1) * statistics.stdev(differences) / math.sqrt(len(pairs))
        found |= {"differenceLow": mean - margin, "differenceHigh": mean + margin}
        if abs(mean) > margin:
            found["verdict"] = BETTER if mean > 0 else WORSE
    return found | {PAIRS: [list(pair) for pair in pairs[:MAX_LISTED_PAIRS]]}


def format_difference(comparison: Mapping[str, Any]) -> tuple[str, str]:
    """Return the difference and its interval in words, such as `+2.00` and `95 % interval -0.48 to +4.48`."""
    mean, low, high = (number(comparison, key) for key in ("difference", "differenceLow", "differenceHigh"))
    places = decimal_places(max(abs(mean or 0), abs(low or 0), abs(high or 0)))
    interval = "no interval"
    if low is not None and high is not None:
        interval = f"95 % interval {low:+,.{places}f} to {high:+,.{places}f}"
    return f"{mean or 0:+,.{places}f}", interval


def describe(comparison: Mapping[str, Any]) -> str:
    """Return the verdict with its figures in one line."""
    error = " ".join(text(comparison, ERROR).split())
    if (verdict := text(comparison, "verdict")) not in (BETTER, WORSE, UNDECIDED):
        return f"not compared with the controller: {error or 'the model was scored without it'}"
    (difference, interval), paired = format_difference(comparison), count(comparison, "pairedEpisodes") or 0
    episodes = f"the same {paired:,} episode{'s' * (paired != 1)}"
    if different := count(comparison, DIFFERENT_STARTS):
        episodes = f"{paired:,} episode{'s' * (paired != 1)} each, of which {different:,} began differently"
    return (
        f"{verdict} {'from' if verdict == UNDECIDED else 'than'} the controller: difference {difference}, {interval}, "
        + ("in 1 episode (spec.evaluation.episodes: 2 gives a verdict)" if paired == 1 else f"over {episodes}")
        + (f"; incomplete: {error}" if error else "")
    )


def is_behind(comparison: Mapping[str, Any]) -> bool:
    """Return whether the model is worse, or has lost the only episode, which could never show that."""
    is_single = count(comparison, "pairedEpisodes") == 1
    return text(comparison, "verdict") == WORSE or (is_single and (number(comparison, "difference") or 0) < 0)


def passes(comparison: Mapping[str, Any]) -> bool:
    """Return whether it meets `evaluation.failIfWorse`: it is complete, and the model is not behind."""
    is_complete = text(comparison, "verdict") in (BETTER, UNDECIDED) and not text(comparison, ERROR)
    return is_complete and not is_behind(comparison)
