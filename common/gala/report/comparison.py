"""Compares runs by their settings: groups the seeds of each, and ranks them. Pure, and without numpy."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

from gala.scores import find_critical_t, format_score
from gala.spec.credentials import hide_credentials

_IGNORED: Final = ("seed", "runPolicy.", "storage.", "tracking.")
"""Runs that differ only in these fields repeat one setting."""
CODE: Final = "code"
"""The field beside those of a spec that has the hashes of the user's code."""

Standing = Literal["best", "level", "sampled", "lower"]
STANDINGS: Final[Mapping[Standing, str]] = {
    "best": "best",
    "level": "too close to tell",
    "sampled": "lower only when sampled",
    "lower": "lower",
}
"""The label of each result of the t-test between a setting and the best one."""


class Scores(NamedTuple):
    """The final scores of one setting, one for each seed that has one."""

    label: str
    greedy: Sequence[float]
    sampled: Sequence[float]


class Rank(NamedTuple):
    """A setting's place among those of its environment."""

    place: int
    """From 1."""
    standing: Standing
    scores: Scores


def flatten(spec: Mapping[str, Any]) -> dict[str, str]:
    """Return a spec's fields that have a value, by dotted path, as text. Credentials are hidden."""

    def walk(path: str, value: object) -> Iterator[tuple[str, str]]:
        if isinstance(value, Mapping):
            for key, inner in value.items():
                yield from walk(f"{path}.{key}" if path else str(key), inner)
        elif value not in (None, [], ()):
            yield path, value if isinstance(value, str) else json.dumps(value, default=str)

    return dict(walk("", hide_credentials(spec)))


def group_seeds[Run](runs: Iterable[tuple[Run, Mapping[str, str]]]) -> list[tuple[dict[str, str], list[Run]]]:
    """Group runs with their flattened specs by setting. Return each one's runs, and the fields in which they differ.

    If a seed occurs twice in a setting, something that is not recorded may differ, so each of its runs stands alone.
    """
    groups: dict[frozenset[tuple[str, str]], list[tuple[Run, str]]] = {}
    paths: dict[str, None] = {}
    for run, fields in runs:
        setting = frozenset(it for it in fields.items() if not it[0].startswith(_IGNORED))
        groups.setdefault(setting, []).append((run, fields.get("seed", "")))
        paths |= dict.fromkeys(fields)
    found: list[tuple[dict[str, str], list[Run]]] = []
    for setting, members in groups.items():
        if len({seed for _, seed in members}) == len(members):
            found.append((dict(setting), [run for run, _ in members]))
        else:
            found += ((dict(setting, seed=seed), [run]) for run, seed in members)
    differing = [path for path in paths if len({each.get(path) for each, _ in found}) > 1]
    return [({path: each.get(path, "") for path in differing}, members) for each, members in found]


def rank_settings(settings: Iterable[Scores]) -> list[Rank]:
    """Rank the scored settings of one environment by their mean greedy score, and then the sampled one.

    The result is empty if there are fewer than two.
    """
    ranked = sorted(
        (each for each in settings if each.greedy),
        key=lambda each: (-statistics.fmean(each.greedy), -statistics.fmean(each.sampled or [-math.inf])),
    )

    def compare(other: Scores) -> Standing:
        if other is ranked[0]:
            return "best"
        if _is_higher(ranked[0].greedy, other.greedy):
            return "lower"
        return "sampled" if _is_higher(ranked[0].sampled, other.sampled) else "level"

    return [Rank(place, compare(each), each) for place, each in enumerate(ranked, 1)] if ranked[1:] else []


def tabulate(ranks: Sequence[Rank]) -> list[tuple[str, ...]]:
    """Return the headings, and a row for each setting with the mean and standard deviation over its seeds."""

    def summarise(values: Sequence[float]) -> str:
        return (
            format_score(statistics.fmean(values), statistics.stdev(values) if values[1:] else None) if values else ""
        )

    rows = [
        (str(place), label, summarise(greedy), summarise(sampled), str(len(greedy)), STANDINGS[standing])
        for place, standing, (label, greedy, sampled) in ranks
    ]
    return [("rank", "setting", "greedy", "sampled", "seeds", "against the best"), *rows]


def _is_higher(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether the first mean is higher by Welch's t-test, two-sided at 5 %. One seed shows no variation."""
    if min(len(first), len(second)) < 2:
        return False
    errors = [(statistics.variance(each) / len(each), len(each) - 1) for each in (first, second)]
    variance = sum(error for error, _ in errors)
    freedom = int(1 / sum((error / variance) ** 2 / count for error, count in errors) + 1e-9) if variance else 1
    return statistics.fmean(first) - statistics.fmean(second) > find_critical_t(freedom) * math.sqrt(variance)
