"""The players' results for `spec.evaluation.limits`, in a card, a status and `gala evaluate --json`.

Each limit has a row: its `key`, `atMost` and `atLeast`, and for the `model` and the `controller`, if there is one:

    worst       the value that is furthest beyond a bound, or else nearest to one; absent if there is none
    broken      the episodes with a step beyond a bound
    unmeasured  the episodes in which no step had the value, or one had something else than a finite number
    episodes    all of the player's episodes
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from gala.support.safe_json import count, items, mapping, number, text

KEY: Final = "limits"
MODEL, CONTROLLER = "model", "controller"
REMEDY: Final = "training does not see the limits, so let the reward penalise values near them"


def name_extremes(key: str) -> tuple[str, str]:
    """Return the names of a key's lowest and highest value among the numbers of an evaluation's episode."""
    return f"min({key})", f"max({key})"


def is_extreme(name: str) -> bool:
    """Return whether it is one of those names."""
    return name in name_extremes(name[4:-1])


def describe_bounds(row: Mapping[str, Any]) -> str:
    """Return a limit in words, such as `peak at most 0.95`."""
    bounds = {"at least": number(row, "atLeast"), "at most": number(row, "atMost")}
    words = (f"{side} {bound:.9g}" for side, bound in bounds.items() if bound is not None)
    return f"{text(row, 'key')} {' and '.join(words)}"


def describe_player(tally: Mapping[str, Any]) -> str:
    """Return a player's part of a row in words, such as `worst 0.984, broken in 8 of 100 episodes`."""
    worst, unmeasured, episodes = number(tally, "worst"), count(tally, "unmeasured"), count(tally, "episodes") or 0
    parts = [f"worst {worst:g}, broken in {count(tally, 'broken') or 0:,}"] if worst is not None else []
    parts += [f"not measured in {unmeasured:,}"] if unmeasured else []
    return f"{' and '.join(parts)} of {episodes:,} episode{'s' * (episodes != 1)}"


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
