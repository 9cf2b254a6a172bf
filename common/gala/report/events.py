"""A run's events, as the dashboard lists them and the report marks them. Pure.

Every fault is a fact that its source has recorded: the launcher a crash, a neighbour a timeout, a learner a new process
after one that never ended. A closed connection is none, since peers also start, search, finish and leave.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from gala.formats.ring_split import name_learners
from gala.formats.run_events import RunEvent
from gala.report.read import LearnerRecords, Record, Run, get_integer, get_number, get_numbers
from gala.support.safe_json import text

Level = Literal["info", "good", "warning", "bad"]

MERGE_SECONDS: Final = 10.0
"""Equal events of several learners within this time become one line."""
_PASSING_REFUSALS: Final = ("STALE_EPOCH", "NOT_MY_PEER")
"""They occur whenever learners read a new plan, or end, at different times. If they last, a learner is `isolated`."""
_SENTENCES: Final[Mapping[str, tuple[Level, str]]] = {
    "seeded": ("info", "started from the seed"),
    "pretrained": ("info", "started from the pretrained model"),
    "resumed": ("info", "resumed from a checkpoint"),
    "joined": ("good", "joined with a neighbour's parameters"),
    "caught-up": ("good", "caught up with learner {peer}"),
    "isolated": ("bad", "received from nobody"),
    "isolation-ended": ("good", "began to receive again"),
    "refused": ("warning", "had a message or connection refused: {reason}"),
    "skipped": ("warning", "skipped an update: {cause}"),
    "assembled": ("info", "formed the all-reduce group"),
    "parted": ("info", "left the all-reduce group: {reason}"),
    "stopped": ("info", "stopped"),
    "finished": ("good", "finished"),
}


class Event(NamedTuple):
    """A line in the list of events."""

    time: float
    """Unix time."""
    level: Level
    text: str


class Loss(NamedTuple):
    """A learner that has crashed or stopped answering."""

    time: float
    rank: int


class _Line(NamedTuple):
    """An event of one learner."""

    time: float
    rank: int
    level: Level
    predicate: str
    can_merge: bool = True
    """False for new out-peers: learners that send to a peer in turn would seem to do so together."""


class _Process(NamedTuple):
    """The times of a process's first and last record."""

    first: float
    last: float
    is_cut_off: bool
    """Whether it trained, and recorded no end."""


@dataclass(slots=True)
class _Silence:
    """A timeout, and the learners that have reported it. None stands for the launcher."""

    rank: int
    time: float
    observers: set[int | None]
    until: float
    """The time of the silent learner's next record."""


class RunEvents:
    """The events and the losses of a run, oldest first."""

    def __init__(self, run: Run, reported: Sequence[RunEvent]) -> None:
        """`reported` are the launcher's events. A crash without a text is a loss, but gets no line."""
        self._run = run
        self._times = {each.rank: sorted(_list_times((*each.train, *each.events))) for each in run.learners}
        self._processes = {each.rank: _list_processes(each) for each in run.learners}
        crashes = [Loss(it.time, it.rank) for it in reported if it.kind == "crashed" and it.rank is not None]
        cut_off, silences = list(self._find_unreported_ends(crashes)), self._find_silences(reported)
        losses = sorted([*crashes, *cut_off, *(Loss(each.time, each.rank) for each in silences)])
        # A learner that hangs and is then killed is lost once.
        distinct = {(it.rank, bisect_right(self._times.get(it.rank, ()), it.time)): it for it in reversed(losses)}
        self.losses = sorted(distinct.values())

        lines = [_Line(*it, "bad", "ended unexpectedly") for it in cut_off]
        for each in silences:
            lines.append(_Line(each.time, each.rank, "bad", "stopped answering"))
            if any(it.first < each.time < it.last for it in self._processes.get(each.rank, ())):
                lines.append(_Line(each.until, each.rank, "good", "carried on"))
        lost = {loss.rank for loss in losses}
        lines += (line for learner in run.learners for line in _describe_events(learner, lost))
        told = [Event(it.time, "bad", it.text[0].upper() + it.text[1:]) for it in reported if it.text]
        self.events = sorted([*told, *_merge(lines)], key=lambda event: event.time)

    def locate(self, times: Sequence[float], x: str) -> list[float]:
        """Return the value of the key `x` in the train records at these Unix times; empty if no record has it."""
        records = (record for learner in self._run.learners for record in learner.train) if times else ()
        pairs = ((get_number(record, "time"), get_number(record, x)) for record in records)
        known = sorted(pair for pair in pairs if not math.isnan(sum(pair)))
        return [known[max(0, bisect_right(known, (time, math.inf)) - 1)][1] for time in times if known]

    def _find_unreported_ends(self, crashes: Sequence[Loss]) -> Iterator[Loss]:
        """Yield the processes that were cut off and have a successor, as those of a killed launcher or pod."""
        for rank, processes in self._processes.items():
            times = [crash.time for crash in crashes if crash.rank == rank]
            for process, successor in itertools.pairwise(processes):
                if process.is_cut_off and not any(process.first - 1 <= time <= successor.first for time in times):
                    yield Loss(process.last, rank)

    def _find_silences(self, reported: Sequence[RunEvent]) -> list[_Silence]:
        """Merge the reports of each timeout. A learner writes its own after a rollout, which may take minutes."""
        reports: list[tuple[float, float, int, int | None]] = [
            (it.time, it.time, it.rank, None) for it in reported if it.kind == "silent" and it.rank is not None
        ]
        for learner in self._run.learners:
            timeouts = [it for it in learner.events if (it.get("event"), it.get("reason")) == ("peer-gone", "silent")]
            written = _list_times(learner.train) if timeouts else []
            for record in timeouts:
                time, peer = get_number(record, "time"), get_integer(record, "peer")
                if peer is not None and not math.isnan(time):
                    index = bisect_left(written, time)
                    reports.append((time, written[index - 1] if index else -math.inf, peer, learner.rank))
        silences: list[_Silence] = []
        latest: dict[int, _Silence] = {}
        for time, earliest, rank, observer in sorted(reports, key=lambda report: report[0]):
            if rank not in latest or earliest > latest[rank].until:
                times = self._times.get(rank, [])
                until = min(times[bisect_right(times, time) :], default=math.inf)
                latest[rank] = _Silence(rank, time, set(), until)
                silences.append(latest[rank])
            latest[rank].observers.add(observer)
        return [each for each in silences if not _is_outvoted(each, silences)]


def _is_outvoted(silence: _Silence, silences: Iterable[_Silence]) -> bool:
    """Return whether only one learner reports it, and that one was cut off from more of the others."""
    return any(
        silence.observers == {other.rank}
        and len(other.observers) > 1
        and other.time - MERGE_SECONDS <= silence.time <= other.until + MERGE_SECONDS
        for other in silences
    )


def _list_times(records: Iterable[Record]) -> list[float]:
    return [time for record in records if not math.isnan(time := get_number(record, "time"))]


def _list_processes(learner: LearnerRecords) -> list[_Process]:
    by_incarnation: dict[int | None, list[Record]] = {}
    for record in (*learner.events, *learner.train):
        by_incarnation.setdefault(get_integer(record, "incarnation"), []).append(record)
    processes = []
    for records in by_incarnation.values():
        names = {text(record, "event") for record in records}  # "" for a train record
        if times := _list_times(records):
            is_cut_off = bool(names & {"started", ""}) and not names & {"finished", "stopped"}
            processes.append(_Process(min(times), max(times), is_cut_off))
    return sorted(processes)


def _describe_events(learner: LearnerRecords, lost: set[int]) -> Iterator[_Line]:
    """Yield a learner's events.

    New out-peers are shown only once one has been lost, or has left a run that goes on: every run begins and ends with
    a search for peers. Those that last only a moment are left out too.
    """
    changes = [record for record in learner.events if "outPeers" in record]
    passing = {
        id(record)
        for record, following in itertools.pairwise(changes)
        if get_number(following, "time") - get_number(record, "time") < 1.0
    }
    ends = {get_integer(record, "incarnation"): get_number(record, "time") for record in learner.train}
    has_gap = False
    out_peers: list[int] = []
    for record in learner.events:
        name, time, peer = text(record, "event"), get_number(record, "time"), get_integer(record, "peer")
        reason, predicate = text(record, "reason"), ""
        level: Level = "info"
        if name == "started":
            has_gap = False
        elif name == "peer-gone":
            has_gone_on = ends.get(get_integer(record, "incarnation"), time) > time + MERGE_SECONDS
            has_gap = reason != "finished" and (has_gap or has_gone_on or (peer in lost and reason != "stopped"))
        elif "outPeers" in record and id(record) not in passing:
            before, out_peers = out_peers, [int(rank) for rank in get_numbers(record, "outPeers")]
            if has_gap and out_peers and out_peers != before:
                predicate = f"now sends to {name_learners(out_peers)}"
        elif name == "ring" and (size := get_integer(record, "learners")):
            predicate = f"read a new plan for {size} learners"
        elif name in _SENTENCES and reason not in _PASSING_REFUSALS:
            level, sentence = _SENTENCES[name]
            predicate = sentence.format(peer=peer, reason=reason, cause=text(record, "cause"))
        if predicate and not math.isnan(time):
            yield _Line(time, learner.rank, level, predicate, can_merge="outPeers" not in record)


def _merge(lines: Iterable[_Line]) -> list[Event]:
    merged: list[tuple[float, Level, str, set[int]]] = []
    latest: dict[str, tuple[float, set[int]]] = {}
    for time, rank, level, predicate, can_merge in sorted(lines):
        first, ranks = latest.get(predicate, (-math.inf, set()))
        if time - first > MERGE_SECONDS or rank in ranks or not can_merge:
            _, ranks = latest[predicate] = time, set()
            merged.append((time, level, predicate, ranks))
        ranks.add(rank)
    return [Event(time, level, f"{name_learners(ranks).capitalize()} {words}") for time, level, words, ranks in merged]
