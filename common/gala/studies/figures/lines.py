"""Groups an experiment's runs into the lines of a figure, and writes the caption notes about them. Pure.

Runs that differ only in the seed form one line. A factor that the x axis already shows, such as the number of
simulators, does not split lines either.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

from gala.report.experiment import Experiment, ReportedRun
from gala.report.read import Run
from gala.report.render.canvas import get_swatch_class
from gala.report.render.formats import DASH
from gala.studies.analysis.traces import TraceError
from gala.support.plural import format_plural

Attribute = Callable[[ReportedRun], Hashable]
_SEED, _ENVIRONMENT = attrgetter("seed"), attrgetter("environment")


@dataclass(frozen=True, slots=True)
class Line:
    """The runs of one line or row. They differ only in the seed and in the quantity on the x axis."""

    label: str
    algorithm: str
    index: int
    """The index of the colour and line style, which is the same in all figures that group runs in the same way."""
    entries: tuple[ReportedRun, ...]

    @property
    def seeds(self) -> int:
        """The number of distinct seeds."""
        return len({entry.seed for entry in self.entries})

    def restrict_to(self, entries: Sequence[ReportedRun]) -> Line:
        """Return the line restricted to `entries`, so that captions count only the runs that a figure shows."""
        return replace(self, entries=tuple(entries))


def group_lines(experiment: Experiment, entries: Sequence[ReportedRun], x: Attribute | None = None) -> list[Line]:
    """Group `entries` into lines, in the order of the experiment's runs.

    Args:
        entries: a subset of the experiment's runs, usually of one environment.
        x: the run attribute on the x axis, if there is one.
    """
    everything = experiment.entries
    shown: tuple[Attribute, ...] = (_SEED, _ENVIRONMENT) if x is None else (_SEED, _ENVIRONMENT, x)
    factors = _find_splitting_factors(everything, shown)
    by_algorithm = [factor for factor in factors if _names_algorithms(everything, factor)]
    others = [factor for factor in factors if factor not in by_algorithm]

    def key(entry: ReportedRun) -> tuple[str | None, ...]:
        return (entry.algorithm, *(entry.factors.get(factor) for factor in factors))

    order = list(dict.fromkeys(key(entry) for entry in everything))
    groups: defaultdict[tuple[str | None, ...], list[ReportedRun]] = defaultdict(list)
    for entry in entries:
        groups[key(entry)].append(entry)
    result = []
    for i, wanted in enumerate(order):
        if members := groups.get(wanted):
            levels = [f"{factor} {members[0].factors[factor]}" for factor in others if factor in members[0].factors]
            names = [members[0].factors[factor] for factor in by_algorithm if factor in members[0].factors]
            label = ", ".join([*(names[:1] or [members[0].algorithm]), *levels])
            result.append(Line(label, members[0].algorithm, i, tuple(members)))
    return result


def _find_splitting_factors(entries: Sequence[ReportedRun], shown: Sequence[Attribute]) -> list[str]:
    """Return the factors that split lines: those with several levels that the figure does not show otherwise."""
    factors = list(dict.fromkeys(factor for entry in entries for factor in entry.factors))
    num_levels = {factor: len({entry.factors.get(factor) for entry in entries}) for factor in factors}
    for attribute in shown:
        # Drop at most one factor per attribute, the one with the most levels. If 2 x 8 and 4 x 4 simulators share a
        # position on the axis, the number of learners still splits the lines.
        for factor in sorted(factors, key=num_levels.__getitem__, reverse=True):
            others = [other for other in factors if other != factor]
            if not _names_algorithms(entries, factor) and _determines(entries, factor, attribute, others):
                factors = others
                break
    return [factor for factor in factors if num_levels[factor] > 1]


def build_legend(drawn: Sequence[Line]) -> tuple[tuple[str, str], ...]:
    """Return (CSS class of the swatch, label) for each line."""
    return tuple((get_swatch_class(line.index), line.label) for line in drawn)


def list_points[Point](
    drawn: Sequence[tuple[Line, Sequence[Point]]], numbers: Callable[[Point], Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Return the `lines` in summary.json of a figure whose lines have points."""
    return [
        {"label": line.label, "algorithm": line.algorithm, "points": list(map(numbers, points))}
        for line, points in drawn
    ]


def tabulate(line: Line, cells: Mapping[int, str], places: Iterable[int]) -> tuple[str, ...]:
    """Return a line's row in a table with a column for each place on the x axis."""
    return line.label, *(cells.get(place, DASH) for place in places)


def measure_runs[Point](
    line: Line, measure: Callable[[Run], Point | None]
) -> tuple[list[tuple[ReportedRun, Point]], list[str]]:
    """Return the runs for which `measure` has a result, and the errors of those whose traces are damaged."""
    found, problems = [], []
    for entry in line.entries:
        try:
            if entry.run is not None and (result := measure(entry.run)) is not None:
                found.append((entry, result))
        except TraceError as error:
            problems.append(f"{entry.name}: {error}")
    return found, problems


def describe_seeds_per(what: str, counts: Collection[int]) -> str:
    """Return a sentence such as "10 seeds per point." for the given seed counts."""
    fewest, most = min(counts), max(counts)
    if most == 1:
        return f"One seed per {what}."
    return f"{most if fewest == most else f'{fewest} to {most}'} seeds per {what}."


def describe_seeds(drawn: Sequence[Line]) -> str:
    """Return a sentence with the number of seeds, listed per line if the lines differ."""
    counts = [line.seeds for line in drawn]
    if len(set(counts)) == 1:
        return describe_seeds_per("line", counts)
    return "Seeds: " + ", ".join(f"{line.label} {count}" for line, count in zip(drawn, counts, strict=True)) + "."


def describe_omitted(everything: Sequence[Line], shown: Sequence[Line], lacking: str) -> str:
    """Return a note on the runs that a figure omits: "Without 3 of 5 runs: 2 failed, 1 has not ended."

    Args:
        everything: the lines with all of their runs.
        shown: the lines with only the runs drawn; a line without any may be missing.
        lacking: the description of runs that finished but are omitted.
    """
    names = {entry.name for line in shown for entry in line.entries}
    notes: list[tuple[str, str, str]] = []
    for line in everything:
        if missing := [entry for entry in line.entries if entry.name not in names]:
            count = f"{len(missing)} of {format_plural(len(line.entries), 'run')}"
            notes.append((line.label, count, _count_states(missing, lacking)))
    if not notes:
        return ""
    if len(notes) == len(everything) and len({(count, states) for _, count, states in notes}) == 1:
        _, count, states = notes[0]
        return f"Without {count}{' per line' if len(notes) > 1 else ''}: {states}."
    return f"Without {'; '.join(f'{count} of {label}: {states}' for label, count, states in notes)}."


def describe_unfinished(shown: Sequence[Line]) -> str:
    """Return a note on the drawn runs that failed or have not ended, and how they count; "" if there are none."""
    notes = [
        (line.label, _count_states(unfinished))
        for line in shown
        if (unfinished := [entry for entry in line.entries if entry.state != "finished"])
    ]
    if not notes:
        return ""
    entries = [entry for line in shown for entry in line.entries]
    parts = [f"Not finished: {'; '.join(f'{label} ({states})' for label, states in notes)}."]
    if any(entry.state == "failed" for entry in entries):
        parts.append("A failed run keeps its last return.")
    if not all(entry.has_ended for entry in entries):
        parts.append("A run in progress counts up to its last record.")
    return " ".join(parts)


def _count_states(entries: Sequence[ReportedRun], otherwise: str = "") -> str:
    """Count the runs by state: "2 failed, 1 has not ended". Finished runs are described by `otherwise`."""
    failed = sum(entry.state == "failed" for entry in entries)
    waiting = sum(not entry.has_ended for entry in entries)
    rest = len(entries) - failed - waiting
    parts = (
        f"{failed} failed" if failed else "",
        f"{waiting} {'has' if waiting == 1 else 'have'} not ended" if waiting else "",
        f"{rest} {otherwise}" if rest else "",
    )
    return ", ".join(part for part in parts if part)


def describe_shared_machine(entries: Sequence[ReportedRun]) -> str:
    """Return a warning if runs shared a machine, or may have, which distorts times and energy; otherwise ""."""
    most = max((entry.side_by_side for entry in entries), default=0)
    if most > 1:
        return f"Up to {most} runs shared the machine, which affects time and energy."
    if any(entry.side_by_side == 0 and entry.run is not None for entry in entries):
        return "Other load on the machines is unknown."
    return ""


def _names_algorithms(entries: Sequence[ReportedRun], factor: str) -> bool:
    return factor == "algorithm" or is_one_to_one((entry.factors.get(factor), entry.algorithm) for entry in entries)


def _determines(entries: Sequence[ReportedRun], factor: str, attribute: Attribute, others: Sequence[str]) -> bool:
    """Return whether `factor` and `attribute` determine each other among runs that agree in all `others`.

    The runs must also agree in algorithm and environment, because both can change the number of simulators.
    """
    groups: defaultdict[tuple[Hashable, ...], set[tuple[Hashable, Hashable]]] = defaultdict(set)
    for entry in entries:
        environment = None if attribute is _ENVIRONMENT else entry.environment
        alike = (entry.algorithm, environment, *(entry.factors.get(other) for other in others))
        groups[alike].add((entry.factors.get(factor), attribute(entry)))
    return all(map(is_one_to_one, groups.values())) and any(len(pairs) > 1 for pairs in groups.values())


def is_one_to_one(pairs: Iterable[tuple[Hashable, Hashable]]) -> bool:
    """Return whether the pairs form a one-to-one mapping."""
    different = set(pairs)
    return len({a for a, _ in different}) == len(different) == len({b for _, b in different})
