"""The players' results for `spec.evaluation.limits`, in a card, a status and `gala evaluate --json`.

Each limit has a row: its `key`, `atMost` and `atLeast`, and for the `model` and the `controller`, if there is one:

    worst       the value that is furthest beyond a bound, or else nearest to one; absent if there is none
    broken      the episodes with a step beyond a bound
    steps       the steps beyond a bound, in all episodes
    excess      the sum of their distances from it
    unmeasured  the episodes in which no step had the value, or one had something else than a finite number
    episodes    all of the player's episodes
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from gala.support.plural import format_plural
from gala.support.safe_json import count, items, mapping, number, text

KEY: Final = "limits"
MODEL, CONTROLLER = "model", "controller"
REMEDY: Final = "train GALA-MB for longer; the other algorithms do not learn limits, and need a penalty in the reward"
CONTROLLER_FAILED: Final = "gala:controller-failed"
"""The key that a correction's training adds to each step's `info`: 1 if the controller has no action after it."""
CONFIDENCE: Final = 0.95


class Bound(NamedTuple):
    """One side of a limit. A step's *peak* is the highest of its numbers times `sign`."""

    key: str
    sign: int
    """1 for an upper bound, and -1 for a lower one."""
    most: float
    """The highest peak that keeps it."""

    @property
    def name(self) -> str:
        """That of the extreme which it bounds."""
        return name_extremes(self.key)[self.sign > 0]


def name_extremes(key: str) -> tuple[str, str]:
    """Return the names of a key's lowest and highest value among the numbers of an episode."""
    return f"min({key})", f"max({key})"


def is_extreme(name: str) -> bool:
    """Return whether it is one of those names."""
    return name in name_extremes(name[4:-1])


def name_breaches(key: str) -> tuple[str, str]:
    """Likewise return the names of the steps beyond a key's bounds, and of the sum of their distances."""
    return f"steps({key})", f"excess({key})"


def is_own(name: str) -> bool:
    """Return whether it is an episode's number that GALA has added for the limits."""
    return is_extreme(name) or name in (CONTROLLER_FAILED, *name_breaches(name.partition("(")[2][:-1]))


def find_allowed_rate(episodes: int) -> float:
    """Return the highest rate that an event may have which none of these episodes has met."""
    return float(1 - (1 - CONFIDENCE) ** (1 / episodes))


def describe_bounds(row: Mapping[str, Any]) -> str:
    """Return a limit in words, such as `peak at most 0.95`."""
    bounds = {"at least": number(row, "atLeast"), "at most": number(row, "atMost")}
    words = (f"{side} {bound:.9g}" for side, bound in bounds.items() if bound is not None)
    return f"{text(row, 'key')} {' and '.join(words)}"


def describe_player(tally: Mapping[str, Any]) -> str:
    """Return a player's part of a row, such as `worst 0.984, broken in 8 of 100 episodes, for 9 steps`."""
    worst, unmeasured, episodes = number(tally, "worst"), count(tally, "unmeasured"), count(tally, "episodes") or 0
    parts = [f"worst {worst:g}, broken in {count(tally, 'broken') or 0:,}"] if worst is not None else []
    parts += [f"not measured in {unmeasured:,}"] if unmeasured else []
    words = f"{' and '.join(parts)} of {format_plural(episodes, 'episode')}"
    if steps := count(tally, "steps"):
        return f"{words}, for {format_plural(steps, 'step')}"
    is_kept = episodes and not unmeasured and not count(tally, "broken")
    return f"{words} (a rate of up to {100 * find_allowed_rate(episodes):.2g} % is possible)" if is_kept else words


def describe(row: Mapping[str, Any]) -> str:
    """Return a row in one line."""
    players = (f"{each} {describe_player(mapping(row, each))}" for each in (MODEL, CONTROLLER) if each in row)
    return f"{describe_bounds(row)}: {'; '.join(players)}"


def describe_unkept(holder: Mapping[str, Any]) -> str:
    """Return the limits under `KEY` that the model is not known to keep in every episode; empty if it keeps all."""
    return "; ".join(
        f"{describe_bounds(row)} ({describe_player(mapping(row, MODEL))})"
        for row in items(holder, KEY)
        if count(row, MODEL, "broken") != 0 or count(row, MODEL, "unmeasured") != 0
    )
