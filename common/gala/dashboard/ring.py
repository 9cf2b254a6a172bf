"""Derives each learner's condition, and the edges in use, from the plan and the learners' reports. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from gala.algorithms import ALGORITHMS
from gala.dashboard.model import Condition, Edge, Learner, Ring
from gala.formats import worker_status
from gala.plan import RunPlan
from gala.support.safe_json import count, number, text

SLOW_SHARE: Final = 0.5
"""A learner is slow below this share of the median speed of the others."""
MAX_EDGES: Final = 2048
"""The edge count above which only each learner's nearest are drawn. A complete graph of 256 has 65,280."""
ACTIVE: Final = ("training", "waiting")
_CONDITIONS: Final[Mapping[str, Condition]] = {
    "starting": "starting",
    "stopping": "stopped",
    "stopped": "stopped",
    "finished": "finished",
    "lost": "lost",
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Report:
    """One learner's state, as read from a run folder or a cluster."""

    state: str
    """The state in its /status; or `stopped`, `lost`, or `silent` if it does not answer and the cause is unknown."""
    status: Mapping[str, Any] = field(default_factory=dict)
    """Its figures, and its out-peers if it was asked, under the keys of /status."""
    node: str = ""
    detail: str = ""


def build_ring(plan: RunPlan, reports: Mapping[int, Report]) -> Ring:
    """Return the ring. `reports` has every rank of the plan."""
    traits = ALGORITHMS[plan.spec.algorithm]
    edges = _find_edges(plan, reports)
    receivers = {edge.receiver for edge in edges}
    bypassed = _find_bypassed(edges, receivers, len(plan.learners))
    active = [rank for rank in plan.ranks if reports[rank].state in ACTIVE]
    # The centre of a star has no simulators, so its speed is not comparable.
    speeds = {
        rank: speed
        for rank in active
        if traits.role(rank) != traits.server_role
        and (speed := number(reports[rank].status, worker_status.STEPS_PER_SECOND)) is not None
    }
    learners = []
    for rank in plan.ranks:
        report = reports[rank]
        condition = _CONDITIONS.get(report.state, "training")
        if report.state == "silent":
            condition = "silent" if rank in receivers else "lost"
        elif report.state == "starting" and active:
            condition = "catching up"
        elif report.state in ACTIVE:
            condition = _judge_active(rank, report, speeds, is_bypassed=rank in bypassed)
        learners.append(
            Learner(
                rank=rank,
                role=traits.role(rank),
                node=report.node,
                condition=condition,
                is_bypassed=rank in bypassed,
                detail=report.detail or text(report.status, worker_status.COMPLAINT),
                steps=count(report.status, worker_status.STEPS),
                steps_per_second=number(report.status, worker_status.STEPS_PER_SECOND) if rank in active else None,
                mean_return=number(report.status, worker_status.MEAN_RETURN),
            )
        )
    shape = plan.spec.topology.type if traits.gossips else "Star" if traits.server_role else "All-reduce"
    shown = edges if len(edges) <= MAX_EDGES else _keep_nearest(edges, len(learners))
    return Ring(shape=shape, learners=learners, edges=shown, omitted_edges=len(edges) - len(shown))


def _judge_active(rank: int, report: Report, speeds: Mapping[int, float], *, is_bypassed: bool) -> Condition:
    if number(report.status, "isolatedSeconds") or report.status.get("isolated") is True:
        return "isolated"
    if is_bypassed:  # it is back, and its in-peers have not found it yet
        return "catching up"
    if report.state == "waiting":
        return "waiting"
    if number(report.status, worker_status.STALLED_SECONDS) or report.status.get("stall"):
        return "stalled"
    others = [speed for other, speed in speeds.items() if other != rank]
    # A speed of 0 has not been measured yet.
    is_slow = bool(others) and 0 < speeds.get(rank, 0) < SLOW_SHARE * statistics.median(others)
    return "slow" if is_slow else "training"


def _find_edges(plan: RunPlan, reports: Mapping[int, Report]) -> list[Edge]:
    """Return the edges that senders report, and the planned ones of those that were not asked or have ended."""
    edges: list[Edge] = []
    present = {rank for rank in plan.ranks if reports[rank].state not in ("lost", "starting")}
    for learner in plan.learners:
        report, planned = reports[learner.rank], set(learner.out_peers)
        reported = report.status.get("outPeers")
        if report.state in ACTIVE and isinstance(reported, list):
            peers = sorted(present.intersection(map(count, reported)))
            edges += (Edge(learner.rank, peer, "used" if peer in planned else "bypass") for peer in peers)
        elif learner.rank in present and report.state != "silent":
            peers = [peer for peer in learner.out_peers if peer in present and reports[peer].state != "silent"]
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
