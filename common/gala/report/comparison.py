"""Compares runs by their settings: groups the seeds of each, and names the best. Pure, and without numpy."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from gala.scores import format_score

_Run = TypeVar("_Run")

_IGNORED: Final = ("seed", "runPolicy.", "storage.", "tracking.")
"""Runs that differ only in these fields repeat one setting."""
_STUDENT_T: Final = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23)
"""The 97.5th percentile of Student's t, for 1 to 10 degrees of freedom."""
MAX_NAMED: Final = 3


class Scores(NamedTuple):
    """The final scores of one setting, one for each seed that has one."""

    label: str
    greedy: Sequence[float]
    sampled: Sequence[float]

    def describe(self) -> str:
        """Return `greedy 1.00, sampled 0.68 over 2 seeds`."""
        means = {"greedy": self.greedy, "sampled": self.sampled} if self.sampled else {"score": self.greedy}
        shown = ", ".join(f"{mode} {format_score(statistics.fmean(values))}" for mode, values in means.items())
        return f"{shown} over {len(self.greedy)} seeds" if len(self.greedy) > 1 else f"{shown} with 1 seed"


def flatten(spec: Mapping[str, Any]) -> dict[str, str]:
    """Return a spec's fields that have a value, by dotted path, as text."""

    def walk(path: str, value: object) -> Iterator[tuple[str, str]]:
        if isinstance(value, Mapping):
            for key, inner in value.items():
                yield from walk(f"{path}.{key}" if path else str(key), inner)
        elif value not in (None, [], ()):
            yield path, value if isinstance(value, str) else json.dumps(value, default=str)

    return dict(walk("", spec))


def group_seeds(runs: Iterable[tuple[_Run, Mapping[str, str]]]) -> list[tuple[dict[str, str], list[_Run]]]:
    """Group runs with their flattened specs by setting. Return each one's runs, and the fields in which they differ."""
    groups: dict[frozenset[tuple[str, str]], list[_Run]] = {}
    paths: dict[str, None] = {}
    for run, fields in runs:
        groups.setdefault(frozenset(it for it in fields.items() if not it[0].startswith(_IGNORED)), []).append(run)
        paths |= dict.fromkeys(fields)
    settings = list(map(dict, groups))
    differing = [path for path in paths if len({each.get(path) for each in settings}) > 1]
    shown = ({path: each.get(path, "") for path in differing} for each in settings)
    return list(zip(shown, groups.values(), strict=True))


def name_best(settings: Iterable[Scores]) -> list[str]:
    """Return a clause that names the best setting of one environment, and one on the doubts; nothing without a choice.

    The best has the highest mean greedy score, and among equals the highest sampled one.
    """
    ranked = sorted(
        (each for each in settings if each.greedy),
        key=lambda each: (-statistics.fmean(each.greedy), -statistics.fmean(each.sampled or [-math.inf])),
    )
    if len(ranked) < 2:
        return []
    best, *others = ranked
    tied = [each for each in others if not _is_higher(best.greedy, each.greedy)]
    rivals = [each.label for each in tied if not _is_higher(best.sampled, each.sampled)]
    if rivals:
        more = [f"{len(rivals) - MAX_NAMED} more"] if len(rivals) > MAX_NAMED else []
        doubt = f"the seeds cannot tell it from {' or '.join([*rivals[:MAX_NAMED], *more])}; add seeds"
    elif tied:
        doubt = f"only its sampled score tells it from {'the next' if len(tied) == 1 else f'the next {len(tied)}'}"
    else:
        doubt = "its lead is more than the seeds' variation"
    return [f"{best.label}: {best.describe()}", doubt]


def _is_higher(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether the first mean is higher by Welch's t-test, two-sided at 5 %. One seed shows no variation."""
    if min(len(first), len(second)) < 2:
        return False
    errors = [(statistics.variance(each) / len(each), len(each) - 1) for each in (first, second)]
    variance = sum(error for error, _ in errors)
    freedom = int(1 / sum((error / variance) ** 2 / count for error, count in errors) + 1e-9) if variance else 1
    critical = _STUDENT_T[freedom - 1] if freedom <= len(_STUDENT_T) else 1.96 + 2.65 / freedom
    return statistics.fmean(first) - statistics.fmean(second) > critical * math.sqrt(variance)
