"""The epsilon-ball bound on disagreement in a run's report, computed from the logged update norms.

It needs only metrics.jsonl and assumes synchronous gossip. `gala.studies.analysis.radius` computes tighter bounds
from diagnostic traces.

With X(k+1) = P (X(k) + U(k)), P doubly stochastic, beta = ||P - 11'/n|| < 1 and every row of U(k) at most u long:
||X(k) - mean|| <= sqrt(n) u (beta + beta^2 + ...) = sqrt(n) u beta / (1 - beta), in the Frobenius norm.

A time-varying graph of period p contracts by beta^p over a period but perhaps not in a single round, so that each
beta^(k p) counts p times: the sum is p / (1 - beta^p) - 1, which is beta / (1 - beta) again for p = 1.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from gala import topology
from gala.formats.diagnostics import TraceError
from gala.report.read import Run, get_integer
from gala.report.series import Curve, build_curve, compute_rolling_maximum
from gala.support.safe_json import text

WINDOW_SECONDS = 120.0
"""Window for the largest update norm. An update's effect decays in about 1 / (1 - beta) rounds, that is, seconds."""


@dataclass(frozen=True, slots=True)
class GossipGraph:
    """A `gala.topology.TopologyLike` and the number of updates between mixings."""

    type: str
    peers: int | None
    every_updates: int = 1


def read_graph(run: Run) -> GossipGraph:
    """Return a run's topology and mixing interval.

    Raises:
        TraceError: the topology is unknown to this version of GALA.
    """
    graph = GossipGraph(
        text(run.spec, "topology", "type") or "Ring",
        get_integer(run.spec, "topology", "peers"),
        max(get_integer(run.spec, "gossip", "everyUpdates") or 1, 1),
    )
    try:
        topology.offsets(graph, size=1, round=0)
    except ValueError as error:
        raise TraceError(f"{run.directory}: {error}") from error
    return graph


def compute_pairwise_bound(num_learners: int, update_norm: float, beta: float, period: int = 1) -> float:
    """Return the largest ||x - m|| between a learner and its neighbours' messages just before mixing.

    At that point each learner has added one more update, so the ball's radius is radius + sqrt(n) u. Two rows of a
    matrix with that norm are at most sqrt(2) times as far apart, as is the root mean square over several rows.
    """
    return math.sqrt(2 * num_learners) * update_norm * period / (1 - beta**period)


@dataclass(frozen=True, slots=True)
class DisagreementBound:
    """The bound over wall-clock seconds, with its inputs."""

    beta: float
    period: int
    num_learners: int
    every_updates: int
    bound: Curve


def compute_disagreement_bound(run: Run) -> DisagreementBound | None:
    """Return a run's bound; None if it has a single learner, no logged update norms or an unknown topology."""
    # If the run was scaled, use the largest number of learners: the bound grows with it.
    size = max(run.num_learners, sum(bool(learner.train) for learner in run.learners))
    points = [build_curve(learner, "wallSeconds", "updateNorm") for learner in run.learners]
    together = Curve(np.concatenate([c.x for c in points]), np.concatenate([c.y for c in points])) if points else None
    if size < 2 or not together:
        return None
    try:
        graph = read_graph(run)
        beta, period = topology.beta(graph, size), topology.period(graph, size)
    except TraceError:
        return None
    if not 0 <= beta < 1:
        return None
    beta = beta if beta > 1e-12 else 0.0  # cos(pi / 2) of a ring of two
    largest = compute_rolling_maximum(together, WINDOW_SECONDS)
    # A learner makes `every_updates` updates between mixings; their sum has a norm of at most every_updates * u.
    bound = Curve(largest.x, largest.y * compute_pairwise_bound(size, graph.every_updates, beta, period))
    return DisagreementBound(beta, period, size, graph.every_updates, bound)
