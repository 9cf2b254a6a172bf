"""The comparison of a model with the user's controller, as a card, a status and `gala evaluate --json` hold it.

`gala_worker.evaluation.final.verdict` computes it once. Whatever shows it or acts on it reads it with these functions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from gala.scores import decimal_places, format_score
from gala.support.plural import format_plural
from gala.support.safe_json import array, count, mapping, number, text

KEY: Final = "controller"
"""Holds the controller's `id`, the keys of its evaluation, and those of the verdict."""
ERROR: Final = "error"
"""The reason why the comparison is incomplete; absent if it is complete."""
DIFFERENT_STARTS: Final = "differentStarts"
"""The number of pairs whose first observations differ, as in a simulator that ignores its seed; absent if 0."""
BROKEN_LIMITS: Final = "brokenLimits"
"""The keys of the `gala.formats.limits` that the model breaks more than the controller; absent if none."""
DELIVERED: Final = "delivered"
"""Whether the model of a run with a correction is the controller itself. Up to card 11, false is absent."""
DISASTERS: Final = "unmetDisasters"
"""The training's episodes that keep the verdict from being `BETTER`; absent if there are none."""
GAIN: Final = "gain"
"""The difference as a share of the size of the controller's mean return."""
TRAVEL: Final = "travel"
"""By action, the model's and the controller's mean sum of an episode's changes."""
INFO_DIFFERENCES: Final = "infoDifferences"
"""By `info` value, the `difference` with the ends of its interval."""
TRAINING: Final = "training"
"""In a card and in train records, holds the `episodes` of the training, and those with each of the `MISHAPS`."""
LEAST_MEAN: Final = "leastMeanReturn"
"""In an evaluation whose episodes have missed the training's rare losses, the lowest mean that those could give."""
MISHAPS: Final = {
    "brokenLimits": "broke a limit",
    "controllerFailures": "made the controller fail",
    "earlyEnds": "ended early",
}
PAIRS: Final = "pairs"
BETTER: Final = "better"
WORSE: Final = "worse"
UNDECIDED: Final = "not distinguishable"
BREAKS_LIMITS: Final = "breaks limits"
INCOMPLETE: Final = "incomplete"
MIN_EPISODES: Final = 6
"""The fewest that have an interval: of two equal players, one wins all of five episodes in 6 % of the comparisons."""


def get_verdict(found: Mapping[str, Any]) -> str:
    """Return one of the five verdicts. Up to card 10, an incomplete comparison has another one beside its error."""
    verdict = text(found, "verdict")
    return verdict if verdict in (BETTER, WORSE, UNDECIDED, BREAKS_LIMITS) and not text(found, ERROR) else INCOMPLETE


def passes(found: Mapping[str, Any]) -> bool:
    """Return whether it meets `evaluation.failIfWorse`. Too few episodes for an interval must not have a lower mean."""
    high = number(found, "differenceHigh" if "differenceHigh" in found else "difference")
    return get_verdict(found) in (BETTER, UNDECIDED) and (high or 0) >= 0


def describe_model(found: Mapping[str, Any]) -> str:
    """Return a sentence on which model a run with a correction has; empty for another run."""
    if found.get(DELIVERED) is True:
        return "the run's model is the controller itself; the scores are those of the trained correction"
    return "the run's model is the controller with the trained correction" * (found.get(DELIVERED) is False)


def describe_training(card: Mapping[str, Any]) -> str:
    """Return the counts of a card's `TRAINING` in words; empty if it has none."""
    if not (episodes := count(card, TRAINING, "episodes")):
        return ""
    found = [f"{each:,} {words}" for key, words in MISHAPS.items() if (each := count(card, TRAINING, key))]
    return f"of {format_plural(episodes, 'episode')}, {', '.join(found) or 'none broke a limit or ended early'}"


def describe_least_mean(result: Mapping[str, Any]) -> str:
    """Return an evaluation's `LEAST_MEAN` in words; empty if it has none."""
    if (least := number(result, LEAST_MEAN)) is None:
        return ""
    return (
        f"may be as low as {format_score(least)}, since these episodes are too few to meet the training's rare losses"
    )


def list_price(found: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the labelled lines on what else differs between the players."""
    pairs = {name: [*map(number, array(found, TRAVEL, name))] for name in mapping(found, TRAVEL)}
    moved = [f"{name}: {it[0]:.3g} / {it[1]:.3g}" for name, it in pairs.items() if len(it) == 2 and None not in it]
    lines = [("travel", f"model / controller in an episode; action {'; '.join(moved)}")] if moved else []
    info = {name: mapping(found, INFO_DIFFERENCES, name) for name in mapping(found, INFO_DIFFERENCES)}
    return lines + [("difference", f"{name} {', '.join(format_difference(each))}") for name, each in info.items()]


def format_difference(found: Mapping[str, Any]) -> tuple[str, str]:
    """Return the difference and its interval in words, such as `+2.00 (+4.0 %)` and `95 % interval -0.48 to +4.48`."""
    difference, ends = _format_figures(found)
    difference += "" if (gain := number(found, GAIN)) is None else f" ({100 * gain:+,.1f} %)"
    return difference, f"95 % interval {ends}" if ends else "no interval"


def _format_figures(found: Mapping[str, Any]) -> tuple[str, str]:
    figures = (number(found, key) for key in ("difference", "differenceLow", "differenceHigh"))
    mean, low, high = ("" if each is None else f"{each:+,.{decimal_places(each)}f}" for each in figures)
    return mean, f"{low} to {high}" if low and high else ""


def summarise(found: Mapping[str, Any]) -> str:
    """Return the verdict for a table's cell, such as `better +4.03 (+1.20 to +6.00)`."""
    (difference, ends), words = _format_figures(found), get_verdict(found)
    if words != INCOMPLETE and "difference" in found:
        words += f" {difference}" + (f" ({ends})" if ends else "")
    return words + ", controller delivered" * (found.get(DELIVERED) is True)


def describe(found: Mapping[str, Any]) -> str:
    """Return the verdict with its reason and its figures in one line."""
    verdict, broken = get_verdict(found), ", ".join(map(str, array(found, BROKEN_LIMITS)))
    parts = [f"{verdict} {'from' if verdict == UNDECIDED else 'than'} the controller"]
    if verdict == INCOMPLETE:
        reason = " ".join(text(found, ERROR).split()).rstrip(".")
        parts = [f"{INCOMPLETE}: {reason or 'the model was scored without the controller'}"]
    if broken:
        parts[verdict != BREAKS_LIMITS :] = [f"{BREAKS_LIMITS} more than the controller ({broken})"]
    if not (paired := count(found, "pairedEpisodes")):
        return "; ".join(parts)
    difference, interval = format_difference(found)
    episodes = f"the same {paired:,} episode{'s' * (paired != 1)}"
    if different := count(found, DIFFERENT_STARTS):
        episodes = f"{paired:,} episode{'s' * (paired != 1)} each, of which {different:,} began differently"
    if "differenceHigh" not in found and verdict != INCOMPLETE:
        episodes += f" (spec.evaluation.episodes: {MIN_EPISODES} gives one)"
    if disasters := count(found, DISASTERS):
        episodes += f", which are too few to meet a disaster such as the training's {disasters:,}"
    separator = "; " if verdict == INCOMPLETE else ": "
    return f"{'; '.join(parts)}{separator}difference {difference}, {interval}, over {episodes}"


def describe_in_sentence(found: Mapping[str, Any]) -> str:
    """Return `describe` with a subject, for a message."""
    model = "the trained correction" if found.get(DELIVERED) is True else "the final model"
    subjects = {INCOMPLETE: "the comparison with the controller is", BREAKS_LIMITS: model}
    delivery = "; the run's model is therefore the controller itself" * (found.get(DELIVERED) is True)
    return f"{subjects.get(get_verdict(found), f'{model} is')} {describe(found)}{delivery}"
