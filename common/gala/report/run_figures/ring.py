"""Draws the topology: learners on a circle, and an arc with traffic counters for each directed edge.

The SVG is written directly, because the drawing has no axes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from gala.report.read import Run, get_integer, get_number
from gala.report.render.formats import format_compact, format_count, format_size
from gala.support.safe_json import items, text

_DRAWN_STATES = {"live": "live", "open": "live", "closed": "done", "": "unknown", "connecting": "unknown"}
"""Reported edge state -> drawn state. Any other state is drawn as "gone"."""

MAX_LABELLED_EDGES = 10
MAX_LABELLED_NODES = 24

_ARROW_HEADS = "".join(
    f'<marker id="{state}" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="5" markerHeight="5" orient="auto" '
    f'class="head {state}"><path d="M0 0L8 4L0 8z"/></marker>'
    for state in ("live", "healed", "done", "gone", "unknown")
)


@dataclass(slots=True)
class ReportedEdge:
    """A directed edge as reported by both ends. Counters are the sender's if available, otherwise the receiver's."""

    source: int
    target: int
    planned: bool = False
    """Whether the edge is in the plan. Other edges were opened to bypass a lost neighbour."""
    sender_state: str = ""
    receiver_state: str = ""
    sent: float = math.nan
    received: float = math.nan
    bytes: float = math.nan
    replaced: float = math.nan
    refused: float = math.nan

    ended: bool = False
    """Whether either end finished or stopped cleanly, in which case a lost connection is not a failure."""

    @property
    def state(self) -> str:
        """The worse of the two ends' states: live, done (closed cleanly), gone or unknown."""
        seen = {_DRAWN_STATES.get(state, "gone") for state in (self.sender_state, self.receiver_state)}
        state = next((state for state in ("gone", "done", "live") if state in seen), "unknown")
        return "done" if self.ended and state in ("gone", "live") else state

    @property
    def css_class(self) -> str:
        """The CSS class: the state, or "healed" for a live edge that is not in the plan."""
        return "healed" if self.state == "live" and not self.planned else self.state


def collect_edges(run: Run) -> list[ReportedEdge]:
    """Return the planned edges and the live edges in the learners' last records, sorted by source and target."""
    ended = {
        one.rank for one in run.learners if one.events and text(one.events[-1], "event") in ("finished", "stopped")
    }
    found: dict[tuple[int, int], ReportedEdge] = {}
    for planned in items(run.plan, "learners"):
        source = get_integer(planned, "rank")
        peers = planned.get("outPeers")
        for peer in peers if isinstance(peers, list) else []:
            target = get_integer(peer)
            if source is not None and target is not None:
                found[source, target] = ReportedEdge(source, target, planned=True)
    for learner in run.learners:
        for record in items(learner.last, "gossip", "edges"):
            peer = get_integer(record, "peer")
            if peer is None:
                continue
            outgoing = text(record, "direction") == "out"
            key = (learner.rank, peer) if outgoing else (peer, learner.rank)
            edge = found.setdefault(key, ReportedEdge(*key))
            if outgoing:
                edge.sender_state, edge.sent = text(record, "state"), get_number(record, "messages")
            else:
                edge.receiver_state, edge.received = text(record, "state"), get_number(record, "messages")
            for name in ("bytes", "replaced", "refused"):
                value = get_number(record, name)
                if outgoing or math.isnan(getattr(edge, name)):
                    setattr(edge, name, value)
    for edge in found.values():
        edge.ended = edge.source in ended or edge.target in ended
    # Omit edges of an earlier plan and bypasses that have been closed.
    shown = [edge for edge in found.values() if edge.planned or edge.state == "live"]
    return sorted(shown, key=lambda edge: (edge.source, edge.target))


def find_silent_ranks(run: Run) -> set[int]:
    """Return the ranks that have no train record, or none for a minute and three of their intervals without an end."""
    walls = {one.rank: [get_number(it, "wallSeconds") for it in one.train[-2:]] or [math.nan] for one in run.learners}
    newest = max((each[-1] for each in walls.values() if not math.isnan(each[-1])), default=0.0)
    finished = {
        one.rank for one in run.learners if one.train and one.events and one.events[-1].get("event") == "finished"
    }
    return {rank for rank, it in walls.items() if not it[-1] >= newest - max(60, 3 * (it[-1] - it[0]))} - finished


def draw_topology(run: Run) -> str | None:
    """Return the topology as an SVG element that uses the page's CSS classes; None if the run has no learners."""
    drawn = collect_edges(run)
    ranks = sorted({rank for edge in drawn for rank in (edge.source, edge.target)} | run.ranks)
    if not ranks:
        return None
    silent = find_silent_ranks(run) | (set(ranks) - {learner.rank for learner in run.learners})
    many = len(ranks) > MAX_LABELLED_NODES
    labelled = len(drawn) <= MAX_LABELLED_EDGES
    radius, node = 104.0 if labelled else 138.0, 3.5 if many else 17.0 if len(ranks) <= 12 else 11.5
    place = {rank: _place_on_circle(i, len(ranks), radius) for i, rank in enumerate(ranks)}
    parts = [f"<defs>{_ARROW_HEADS}</defs>"]
    parts += [_draw_edge(edge, place, node, labelled) for edge in drawn]
    for i, rank in enumerate(ranks):
        x, y = place[rank]
        status = "silent" if rank in silent else f"series-{i % 8}" if len(ranks) <= 8 else "thin"
        label = "" if many else f'<text x="{x:.1f}" y="{y:.1f}" dy=".35em" text-anchor="middle">{rank}</text>'
        title = f"learner {rank}" + (", silent" if rank in silent else "")
        parts.append(
            f'<g class="node {status}"><title>{title}</title><circle cx="{x:.1f}" cy="{y:.1f}" r="{node}"/>{label}</g>'
        )
    label = f"{len(ranks)} learners and {len(drawn)} directed edges"
    return f'<svg class="ring" viewBox="-190 -162 380 324" role="img" aria-label="{label}">{"".join(parts)}</svg>'


def _place_on_circle(index: int, size: int, radius: float) -> tuple[float, float]:
    # Place two learners side by side, so that their edge labels fit above and below.
    angle = 2 * math.pi * index / size - (math.pi if size == 2 else math.pi / 2)
    distance = 0.0 if size == 1 else radius
    return distance * math.cos(angle), distance * math.sin(angle)


def _draw_edge(edge: ReportedEdge, place: dict[int, tuple[float, float]], node: float, labelled: bool) -> str:
    (x1, y1), (x2, y2) = place[edge.source], place[edge.target]
    length = math.hypot(x2 - x1, y2 - y1)
    if length == 0:
        return ""
    # Bend to the left, so that a clockwise ring forms a circle and opposite edges do not overlap.
    bend = 0.22 * length if len(place) > 2 else 0.35 * length
    middle_x, middle_y = (x1 + x2) / 2, (y1 + y2) / 2
    control_x, control_y = middle_x + bend * (y2 - y1) / length, middle_y - bend * (x2 - x1) / length
    start = _move_towards((x1, y1), (control_x, control_y), node + 3)
    stop = _move_towards((x2, y2), (control_x, control_y), node + 4)
    state = edge.css_class
    title = f"{edge.source} → {edge.target}: {state}, {_describe_counters(edge)}"
    path = (
        f'<path class="edge {state}" marker-end="url(#{state})" '
        f'd="M{start[0]:.1f} {start[1]:.1f}Q{control_x:.1f} {control_y:.1f} {stop[0]:.1f} {stop[1]:.1f}"/>'
    )
    label = ""
    if labelled:
        # Place the label outwards from the curve's midpoint.
        on_x, on_y = (x1 + 2 * control_x + x2) / 4, (y1 + 2 * control_y + y2) / 4
        distance = math.hypot(on_x, on_y) or 1.0
        if distance < 0.5 * math.hypot(x1, y1) and len(place) > 2:
            return f"<g><title>{title}</title>{path}</g>"  # no label near the centre, where edges cross
        out_x, out_y = on_x / distance, on_y / distance
        anchor = "middle" if abs(out_x) < 0.3 else "start" if out_x > 0 else "end"
        at_x, at_y = on_x + 20 * out_x, on_y + 20 * out_y
        messages = edge.sent if not math.isnan(edge.sent) else edge.received
        lines = (f"{format_compact(messages)} msgs", format_size(edge.bytes))
        label = "".join(
            f'<text class="count" x="{at_x:.1f}" y="{at_y + 13 * (i - 0.5):.1f}" dy=".35em" '
            f'text-anchor="{anchor}">{line}</text>'
            for i, line in enumerate(lines)
        )
    return f"<g><title>{title}</title>{path}{label}</g>"


def _move_towards(start: tuple[float, float], goal: tuple[float, float], distance: float) -> tuple[float, float]:
    length = math.hypot(goal[0] - start[0], goal[1] - start[1]) or 1.0
    share = distance / length
    return start[0] + share * (goal[0] - start[0]), start[1] + share * (goal[1] - start[1])


def _describe_counters(edge: ReportedEdge) -> str:
    return (
        f"{format_count(edge.sent)} messages sent, {format_count(edge.received)} received, "
        f"{format_size(edge.bytes)}, {format_count(edge.replaced)} replaced, {format_count(edge.refused)} refused"
    )
