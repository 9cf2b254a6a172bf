"""Derives the edges in use, and what they say about each learner, from a run's plan and snapshot. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Final

from gala.algorithms import ALGORITHMS
from gala.dashboard.model import Edge, RingNode, RingPicture
from gala.display.table import ACTIVE_STATES, LOST_STATES, LearnerRow, RunSnapshot
from gala.plan import RunPlan

SLOW_SHARE: Final = 0.5
"""A learner is slow below this share of the median speed of the others."""
MAX_EDGES: Final = 2048
"""The edge count above which only each learner's nearest are drawn. A complete graph of 256 has 65,280."""
_CONDITIONS: Final = {"pending": "starting", "stopping": "stopped", "leaving": "stopped"} | dict.fromkeys(
    LOST_STATES, "lost"
)


def build_ring(plan: RunPlan, snapshot: RunSnapshot) -> RingPicture:
    """Return the ring of the plan's learners."""
    traits, known = ALGORITHMS[plan.spec.algorithm], {row.rank: row for row in snapshot.learners}
    rows = [known.get(rank) or LearnerRow(rank=rank, state="starting") for rank in plan.ranks]
    states = [_CONDITIONS.get(row.state, row.state) for row in rows]
    edges = _find_edges(plan, rows, states)
    receivers = {edge.receiver for edge in edges}
    # Learners that start or end at different times pass each other by, which is no fault.
    bypassed = _find_bypassed(edges, receivers, len(rows)) if snapshot.state != "Finishing" else set()
    is_blocked = bool(snapshot.blockers)
    # The centre of a star has no simulators, so its speed is not comparable.
    speeds = {
        row.rank: row.steps_per_second
        for row in rows
        if row.state in ACTIVE_STATES and row.steps_per_second and traits.role(row.rank) != traits.server_role
    }
    learners = []
    for row, condition in zip(rows, states, strict=True):
        rank, is_working = row.rank, condition in ACTIVE_STATES and not is_blocked
        if condition == "silent" and rank not in receivers and traits.gossips:
            condition = "lost"
        elif condition == "starting" and row.restarts and snapshot.num_active:
            condition = "catching up"
        elif condition in ACTIVE_STATES:
            condition = "waiting" if is_blocked else _judge_active(row, speeds, is_bypassed=rank in bypassed)
        learners.append(
            RingNode(
                rank=rank,
                role=traits.role(rank),
                node=row.node,
                condition=condition,
                is_bypassed=rank in bypassed and condition != "starting",
                detail=row.detail,
                steps=row.steps,
                steps_per_second=row.steps_per_second if is_working else None,
                sent_bytes_per_second=row.sent_bytes_per_second if is_working else None,
                mean_return=row.mean_return,
            )
        )
    shape = plan.spec.topology.type if traits.gossips else "Star" if traits.server_role else "All-reduce"
    shown = edges if len(edges) <= MAX_EDGES else _keep_nearest(edges, len(learners))
    return RingPicture(shape=shape, learners=learners, edges=shown, omitted_edges=len(edges) - len(shown))


def _judge_active(row: LearnerRow, speeds: Mapping[int, float], *, is_bypassed: bool) -> str:
    if row.is_isolated:
        return "isolated"
    if is_bypassed:  # its in-peers have not found it yet
        return "catching up"
    if row.state == "waiting":
        return "waiting"
    others = [speed for rank, speed in speeds.items() if rank != row.rank]
    is_slow = bool(others) and row.rank in speeds and speeds[row.rank] < SLOW_SHARE * statistics.median(others)
    return "slow" if is_slow else "training"


def _find_edges(plan: RunPlan, rows: Sequence[LearnerRow], states: Sequence[str]) -> list[Edge]:
    """Return the edges that senders report, and the planned ones of those that were not asked or have ended."""
    edges: list[Edge] = []
    present = {rank for rank, state in enumerate(states) if state not in ("lost", "starting")}
    for learner, row, state in zip(plan.learners, rows, states, strict=True):
        if state in (*ACTIVE_STATES, "stalled") and row.out_peers is not None:
            peers, planned = sorted(present.intersection(row.out_peers)), set(learner.out_peers)
            edges += (Edge(learner.rank, peer, "used" if peer in planned else "bypass") for peer in peers)
        elif learner.rank in present and state != "silent":
            peers = [peer for peer in learner.out_peers if peer in present and states[peer] != "silent"]
            edges += (Edge(learner.rank, peer, "planned") for peer in peers)
    return edges


def _find_bypassed(edges: Sequence[Edge], receivers: set[int], size: int) -> set[int]:
    """Return the ranks that nobody sends to and that a bypass skips. A bypass goes to the next rank that is alive."""
    bypassed = set()
    for edge in edges:
        rank = (edge.receiver - 1) % size
        while edge.kind == "bypass" and rank != edge.sender and rank not in receivers:
            bypassed.add(rank)
            rank = (rank - 1) % size
    return bypassed


def _keep_nearest(edges: Sequence[Edge], size: int) -> list[Edge]:
    ordered = sorted(edges, key=lambda edge: (edge.kind != "bypass", (edge.receiver - edge.sender) % size))
    return ordered[: MAX_EDGES // size * size]
