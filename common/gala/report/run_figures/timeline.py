"""The timeline of each learner's running periods and events."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from gala.formats.run_events import read_events
from gala.report.events import RunEvents
from gala.report.read import Record, Run, get_integer, get_number
from gala.report.render.canvas import BAD, GOOD, INK, MUTED, SERIES, Canvas, Plot, get_colour
from gala.support.safe_json import text


def plot_timeline(run: Run) -> Plot | None:
    """Plot each learner's running periods and events; None if nothing is recorded."""
    if not any(one.train or one.events for one in run.learners):
        return None
    rows = len(run.learners)
    row_height = max(3.0, min(30.0, 300 / rows))
    figure = Canvas("learner", panel_height=round(max(rows * row_height, 46)))
    axes = figure.panels[0]
    bars: list[tuple[float, float, int]] = []
    marks: dict[str, list[tuple[float, int]]] = {name: [] for name in EVENT_MARKS}
    history = RunEvents(run, read_events(run.directory))
    lost_at = history.locate([loss.time for loss in history.losses], "wallSeconds")
    for row, learner in enumerate(run.learners):
        bars += [(start, stop, row) for start, stop in find_running_intervals(learner.train)]
        losses = [at for at, loss in zip(lost_at, history.losses, strict=False) if loss.rank == learner.rank]
        events = [*learner.events, *({"event": "lost", "wallSeconds": at} for at in losses)]
        for name, places in marks.items():
            at = [get_number(event, "wallSeconds") for event in events if text(event, "event") == name]
            at = [moment for moment in at if not math.isnan(moment)]
            # Thin the marks to about 200 per row; more would merge into a bar anyway.
            places += [(moment, row) for moment in at[:: max(1, len(at) // 200)]]
    longest = max([1.0, *(stop for _, stop, _ in bars), *(moment for at in marks.values() for moment, _ in at)])
    axes.hlines(
        [row for _, _, row in bars], [start for start, _, _ in bars], [stop for _, stop, _ in bars],
        colors=[get_colour(row if rows <= len(SERIES) else 0) for _, _, row in bars],
        linewidth=min(7.0, row_height * 0.6), alpha=0.45,
    )  # fmt: skip
    size = max(2.5, min(6.5, row_height * 0.35))
    for name, places in marks.items():
        x, y = [moment for moment, _ in places], [row for _, row in places]
        style = EVENT_MARKS[name]
        axes.plot(x, y, marker=style.marker, color=style.colour, markersize=size, linestyle="none", zorder=3)
    step = max(1, math.ceil(rows / 16))
    axes.set_yticks(range(0, rows, step), [str(one.rank) for one in run.learners[::step]])
    axes.set_ylim(rows - 0.5, -0.5)
    axes.set_xlim(-0.02 * longest, 1.02 * longest)
    axes.grid(visible=False)
    figure.set_wall_clock_axis(longest)
    legend = tuple((f"mark-{name}", EVENT_MARKS[name].label) for name, places in marks.items() if places)
    caption = "Bars show when each learner was training; marks show its events."
    return figure.to_plot("Events", caption, legend)


class EventMark(NamedTuple):
    """The style of an event's marker. The CSS class of its swatch is `mark-<event>`."""

    marker: str
    colour: str
    label: str


EVENT_MARKS = {
    "checkpoint": EventMark("|", MUTED, "checkpoint"),
    "seeded": EventMark(">", INK, "started from the seed"),
    "resumed": EventMark(">", GOOD, "resumed from a checkpoint"),
    "joined": EventMark("D", GOOD, "joined from a neighbour"),
    "refused": EventMark("x", BAD, "refused"),
    "lost": EventMark("v", BAD, "crashed or stopped answering"),
    "stopped": EventMark("s", MUTED, "stopped"),
    "finished": EventMark("o", GOOD, "finished"),
}
"""Later ones are drawn over earlier ones. "started" always comes with one of seeded, resumed and joined."""


def find_running_intervals(train: Sequence[Record]) -> list[tuple[float, float]]:
    """Return the wall-clock intervals in which a learner wrote records, split at long silences and at restarts."""
    result: list[tuple[float, float]] = []
    moments = [(get_number(record, "wallSeconds"), get_integer(record, "incarnation")) for record in train]
    moments = [(wall, incarnation) for wall, incarnation in moments if not math.isnan(wall)]
    steps = [b[0] - a[0] for a, b in itertools.pairwise(moments)]
    usual = float(np.median(steps)) if steps else 5.0
    previous: tuple[float, int | None] | None = None
    for wall, incarnation in moments:
        same = previous is not None and incarnation == previous[1] and 0 <= wall - previous[0] <= max(4 * usual, 15.0)
        if same:
            result[-1] = (result[-1][0], wall)
        else:
            # Start one logging interval early, but not within the previous process: the clock omits stops.
            earliest = min(previous[0], wall) if previous is not None else 0.0
            result.append((max(wall - usual, earliest), wall))
        previous = (wall, incarnation)
    return result
