"""Turns a run's records into the return curve and the list of events. No I/O.

`gala.report.series` does the same for the report, but needs numpy.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from gala.dashboard.model import Event, History, Level, Mark, Point
from gala.report.read import LearnerRecords, Record, Run, get_integer, get_number, get_numbers
from gala.support.safe_json import text

MAX_POINTS: Final = 600
MAX_EVENTS: Final = 200
RECORD_SECONDS: Final = 5.0
"""The interval between a learner's train records."""
MERGE_SECONDS: Final = 10.0
"""Equal events of several learners within this time become one line."""
_SENTENCES: Final[Mapping[str, tuple[Level, str]]] = {
    "seeded": ("info", "{who} started from the seed"),
    "pretrained": ("info", "{who} started from the pretrained model"),
    "resumed": ("good", "{who} resumed from a checkpoint"),
    "joined": ("good", "{who} joined with a neighbour's parameters"),
    "caught-up": ("good", "{who} caught up with learner {peer}"),
    "peer-gone": ("bad", "{who} lost contact with learner {peer}"),
    "peer-back": ("good", "{who} reconnected to learner {peer}"),
    "isolated": ("bad", "{who} received from nobody"),
    "isolation-ended": ("good", "{who} began to receive again"),
    "refused": ("warning", "{who} had a message or connection refused: {reason}"),
    "skipped": ("warning", "{who} skipped an update: {cause}"),
    "assembled": ("info", "{who} formed the all-reduce group"),
    "parted": ("warning", "{who} left the all-reduce group: {reason}"),
    "stopped": ("info", "{who} stopped"),
    "finished": ("good", "{who} finished"),
}


@dataclass(slots=True)
class _Occurrence:
    """An event, and the ranks that have recorded it."""

    first: Record
    level: Level
    sentence: str
    ranks: set[int] = field(default_factory=set)


def build_history(run: Run) -> History:
    """Return the curves and events of a run that `gala.report.clock.load_run` has read."""
    curve, occurrences = _build_curve(run), _merge_events(run)
    losses = [loss for each in occurrences if (loss := _find_loss(run, curve, each.first))]
    scores = [
        Mark(get_number(record, "wallSeconds"), get_integer(record, "globalSteps") or 0, score)
        for record in run.evaluations
        if text(record, "mode") == "greedy"
        and math.isfinite((score := get_number(record, "meanReturn")) + get_number(record, "wallSeconds"))
    ]
    events = [
        Event(get_number(each.first, "time"), each.level, each.sentence.replace("{who}", name_ranks(each.ranks), 1))
        for each in occurrences[-MAX_EVENTS:]
    ]
    scores = scores[:: 1 + len(scores) // MAX_POINTS]
    return History(curve=curve, evaluations=scores, losses=losses[-MAX_EVENTS:], events=events[::-1])


def read_return(record: Record) -> float:
    """Return the training return in a train record, as the report takes it; NaN if there is none."""
    recent = get_number(record, "recentReturn")
    return get_number(record, "meanReturn") if math.isnan(recent) else recent


def name_ranks(ranks: Iterable[int]) -> str:
    """Return a subject such as `Learner 3` or `Learners 0–5, 7`."""
    ordered = sorted(ranks)
    runs = [[rank for _, rank in run] for _, run in itertools.groupby(enumerate(ordered), lambda it: it[1] - it[0])]
    parts = [f"{run[0]}–{run[-1]}" if len(run) > 2 else ", ".join(map(str, run)) for run in runs]
    if len(parts) > 6:
        return f"{len(ordered)} learners"
    return f"Learner{'s' if len(ordered) > 1 else ''} {', '.join(parts)}"


def _build_curve(run: Run) -> list[Point]:
    """Combine the learners' latest returns at even intervals. A learner that has stopped reporting drops out."""
    records = sorted(
        (seconds, learner.rank, get_integer(record, "globalSteps") or 0, value)
        for learner in run.learners
        for record in learner.train
        if math.isfinite((seconds := get_number(record, "wallSeconds")) + (value := read_return(record)))
    )
    if not records:
        return []
    spacing = RECORD_SECONDS * max(learner.stride for learner in run.learners)
    width = max(spacing / 2, records[-1][0] / MAX_POINTS)
    latest: dict[int, tuple[float, float]] = {}
    curve = []
    for _, group in itertools.groupby(records, key=lambda record: record[0] // width):
        found = list(group)
        latest |= {rank: (seconds, value) for seconds, rank, _, value in found}
        now = found[-1][0]
        hold = max(2 * spacing, 2 * width, now / 20)  # a long update delays a learner's record
        values = [value for seconds, value in latest.values() if seconds >= now - hold]
        steps = max(steps for _, _, steps, _ in found)
        curve.append(Point(now, steps, math.fsum(values) / len(values), min(values), max(values)))
    return curve


def _find_loss(run: Run, curve: Sequence[Point], event: Record) -> Mark | None:
    """Return the place on the curve at which an event reports a lost learner; None for any other event."""
    peer, seconds = get_integer(event, "peer"), get_number(event, "wallSeconds")
    is_fault = text(event, "event") == "peer-gone" and text(event, "reason") != "stopped"
    if not is_fault or peer is None or math.isnan(seconds) or not curve:
        return None
    # A learner that wakes from a freeze reports its peers as gone, though they have kept training.
    for learner in (each for each in run.learners if each.rank == peer):
        index = bisect.bisect(learner.train, seconds, key=lambda record: get_number(record, "wallSeconds"))
        if 0 < index < len(learner.train):
            last, following = learner.train[index - 1 : index + 1]
            pause = get_number(following, "wallSeconds") - get_number(last, "wallSeconds")
            if last.get("incarnation") == following.get("incarnation") and pause < 2 * RECORD_SECONDS * learner.stride:
                return None
    index = bisect.bisect(curve, seconds, key=lambda point: point.seconds)
    before, after = curve[max(0, index - 1)], curve[min(index, len(curve) - 1)]
    share = 0.0 if before is after else (seconds - before.seconds) / (after.seconds - before.seconds)
    return Mark(seconds, round(before.steps + share * (after.steps - before.steps)), peer)


def _merge_events(run: Run) -> Sequence[_Occurrence]:
    """Return the events that the page shows, oldest first."""
    records = [(learner.rank, record) for learner in run.learners for record in _select_events(learner)]
    merged: list[_Occurrence] = []
    latest: dict[str, _Occurrence] = {}
    for rank, record in sorted(records, key=lambda pair: get_number(pair[1], "time")):
        level, sentence = _describe(record)
        if not sentence:
            continue
        known = latest.get(sentence)
        if known is None or get_number(record, "time") - get_number(known.first, "time") > MERGE_SECONDS:
            latest[sentence] = known = _Occurrence(record, level, sentence)
            merged.append(known)
        known.ranks.add(rank)
    return merged


def _select_events(learner: LearnerRecords) -> Iterator[Record]:
    """Leave out the reconnecting with which every run begins and ends, and out-peers that last only a moment."""
    changes = [record for record in learner.events if "outPeers" in record]
    passing = {
        id(record)
        for record, following in itertools.pairwise(changes)
        if get_number(following, "time") - get_number(record, "time") < 1.0
    }
    ends = {get_integer(record, "incarnation"): get_number(record, "time") for record in learner.train}
    has_lost_peer = False
    for record in learner.events:
        name, reason, moment = text(record, "event"), text(record, "reason"), get_number(record, "time")
        if name == "peer-gone":
            has_gone_on = ends.get(get_integer(record, "incarnation"), moment) > moment + MERGE_SECONDS
            has_lost_peer = reason != "finished" and (reason != "stopped" or has_gone_on)
        elif name == "started":
            has_lost_peer = False
        if id(record) in passing or math.isnan(moment):
            continue
        if has_lost_peer or not (name == "peer-gone" or "outPeers" in record):
            yield record


def _describe(record: Record) -> tuple[Level, str]:
    """Return an event's sentence, with `{who}` for its subject; empty if the page does not show the event."""
    name, reason = text(record, "event"), text(record, "reason")
    if name == "ring" and (peers := [int(peer) for peer in get_numbers(record, "outPeers")]):
        return "info", f"{{who}} now sends to {name_ranks(peers).lower()}"
    if name == "ring" and (size := get_integer(record, "learners")):
        return "info", f"{{who}} read a new plan for {size} learners"
    if name == "peer-gone" and reason == "stopped":
        return "warning", f"{{who}} saw learner {get_integer(record, 'peer')} stop"
    if name not in _SENTENCES:
        return "info", ""
    level, sentence = _SENTENCES[name]
    return level, sentence.format(
        who="{who}", peer=get_integer(record, "peer"), reason=reason, cause=text(record, "cause")
    )
