"""The measured radius of the epsilon-ball (the learners' distance from their mean) and two upper bounds on it.

The radius at version k is ||X(k) - 1 xbar(k)||, the Frobenius norm over the stacked learners [n, P], each taken at its
own version k, right after that version's mixing; xbar is their mean.

**Synchronous.** Version v is X(v) = P(v) (X(v - 1) + U(v)): all learners add update v, then mix with P(v), the
identity where v is no multiple of `everyUpdates`. From a common start, with J = 11'/n and P(v) doubly stochastic,

    X(k) - J X(k) = sum over s = 1 ... k of (P(k) ... P(s) - J) U(s)
    radius(k)    <= sum over s = 1 ... k of c(s, k) ||U(s)||,    c(s, k) = ||P(k) ... P(s) - J||, the 2-norm

For a static graph c(s, k) = beta^m with m the mixings at versions s ... k, because a circulant P is normal; with a
mixing after every update m = k - s + 1: an update is mixed once in the version that it makes. (Counting updates from 0,
so that U(s) = alpha G(s - 1), it is the bound of worker/gala_worker/gossip/README.md,
alpha * sum over s < k of beta^(k - s) ||G(s)||.) It holds while the trace is that of synchronous gossip, which is
checked mixing by mixing.

**Measured delays.** `propagation` gives the weight W_i(j, s) of every update in every learner's parameters, however
late, skipped or uneven the mixing was. With D the weights minus their mean over the learners, X - 1 xbar = D U, and
two estimates hold whatever directions the updates had:

    by learner   sqrt(sum_i (sum_js |D_i(j, s)| ||u_j(s)||)^2)
    by version   sum_s min(||D(., s)|| ||U(s)||,  sqrt(sum_i (sum_j |D_i(j, s)| ||u_j(s)||)^2))

The bound is the smaller one. Where gossip is synchronous, D(., s) = P(k) ... P(s) - J: the estimate by version, and
with it the bound, is at most the synchronous one. (The estimate by learner alone need not be: the matrix of absolute
values |D| can have a larger norm than D. In a ring of 4, one round with equal updates gives 1 where beta is 0.71.)

Both bounds use every learner's measured update norms. There is no bound for bfloat16 messages, whose rounding is not
covered, or for push-sum, whose learners also take back undelivered shares that a trace does not record.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from gala import topology
from gala.report.disagreement_bound import GossipGraph as GossipGraph
from gala.report.disagreement_bound import read_graph as read_graph
from gala.report.read import Run, get_integer
from gala.studies.analysis.propagation import UpdateWeights, propagate
from gala.studies.analysis.traces import Array, ProcessTrace, index_snapshots, read_traces

ROUNDING = 2.0**-20
"""Allowance for float32 rounding in a radius, relative to ||X||: sixteen times the unit roundoff.

A radius is this small only if learners average exactly (Complete, or a ring of two).
"""
_NEGLIGIBLE = 1e-14
"""Contractions are computed down to this value; the last one then stands in for all smaller ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EpsilonBall:
    """The radius and its bounds at the K versions for which every learner has a snapshot. A missing bound is NaN."""

    ranks: tuple[int, ...]
    versions: Array
    """[K], ascending."""
    radius: Array
    """[K]"""
    bound: Array
    """[K], from the measured delays."""
    synchronous_bound: Array
    """[K]; all NaN for asynchronous gossip."""
    rounding: Array
    """[K]: `ROUNDING` times ||X||, the amount by which a float32 radius may exceed a bound."""
    beta: float
    notes: tuple[str, ...]
    """Reasons for missing bounds, as sentences without a full stop."""

    @property
    def above(self) -> npt.NDArray[np.bool_]:
        """[K]: whether the radius exceeds either bound by more than rounding."""
        return self.radius > np.fmin(self.bound, self.synchronous_bound) + self.rounding


def compute_epsilon_ball(run: Run) -> EpsilonBall | None:
    """Return a run's radius and bounds; None if its learners recorded no traces.

    Raises:
        TraceError: a record is damaged or inconsistent, or the topology is unknown.
    """
    traces = read_traces(run)
    if not traces:
        return None
    graph = read_graph(run)
    staleness = get_integer(run.spec, "gossip", "maxStaleness")
    synchronous = staleness is not None and staleness < graph.every_updates
    return compute_ball_from_traces(traces, graph, synchronous=synchronous)


def compute_ball_from_traces(
    traces: Mapping[int, tuple[ProcessTrace, ...]], graph: GossipGraph, *, synchronous: bool = True
) -> EpsilonBall:
    """Return the radius and bounds from the traces of all learners.

    Args:
        synchronous: whether the run was configured for synchronous gossip; if not, there is no synchronous bound.
    """
    ranks = tuple(sorted(traces))
    found = {rank: index_snapshots(traces[rank]) for rank in ranks}
    versions = sorted(set.intersection(*(set(snapshots) for snapshots in found.values())))
    radii, sizes = [], []
    for version in versions:
        stacked = np.stack([found[rank][version][1].parameters() for rank in ranks])
        radii.append(compute_radius(stacked))
        sizes.append(float(np.linalg.norm(stacked)))
    notes: list[str] = []
    bound = together = np.full(len(versions), math.nan)
    if any(process.wire != "float32" for processes in traces.values() for process in processes):
        notes.append("there is no bound: messages were rounded to bfloat16, which it does not cover")
    elif any(process.mixing == "push-sum" for processes in traces.values() for process in processes):
        notes.append("there is no bound: it does not cover push-sum")
    else:
        bound, gaps = _compute_delay_bounds(traces, versions)
        notes += gaps
        if synchronous:
            together, gaps = _compute_synchronous_bounds(traces, graph, versions)
            notes += gaps
    return EpsilonBall(
        ranks=ranks,
        versions=np.array(versions, dtype=np.float64),
        radius=np.array(radii),
        bound=bound,
        synchronous_bound=together,
        rounding=ROUNDING * np.array(sizes),
        beta=topology.beta(graph, len(ranks)),
        notes=tuple(notes),
    )


def _compute_delay_bounds(
    traces: Mapping[int, tuple[ProcessTrace, ...]], versions: Sequence[int]
) -> tuple[Array, list[str]]:
    """Return the measured-delay bound at each version (NaN if unknown) and a note on any missing values."""
    bound = np.full(len(versions), math.nan)
    places = {version: i for i, version in enumerate(versions)}
    unknown: dict[int, str] = {}
    for version, weights in propagate(traces, versions):
        if isinstance(weights, str):
            unknown[version] = weights
        else:
            bound[places[version]] = compute_delay_bound(weights)
    unknown |= dict.fromkeys((v for v in versions if v not in unknown and math.isnan(bound[places[v]])), "")
    if not unknown:
        return bound, []
    reason = next((unknown[v] for v in sorted(unknown) if unknown[v]), "the traces end earlier")
    return bound, [f"there is no bound at {len(unknown)} of {len(versions)} points: {reason}"]


def _compute_synchronous_bounds(
    traces: Mapping[int, tuple[ProcessTrace, ...]], graph: GossipGraph, versions: Sequence[int]
) -> tuple[Array, list[str]]:
    """Return the synchronous bound at each version and a note if gossip stopped being synchronous."""
    bound = np.full(len(versions), math.nan)
    limit, why = find_synchronous_limit(traces, graph)
    covered = [version for version in versions if version < limit]
    if covered:
        norms = np.array([traces[rank][0].norms[: limit - 1] for rank in sorted(traces)]).T
        bound[: len(covered)] = compute_synchronous_bound(norms, graph, covered)
    if not why or len(covered) == len(versions):
        return bound, []
    return bound, [f"gossip was not synchronous from version {limit} on: {why}"]


def compute_radius(stacked: Array) -> float:
    """Return ||X - 1 xbar|| for X [n, P]."""
    return float(np.linalg.norm(stacked - stacked.mean(axis=0)))


def compute_delay_bound(weights: UpdateWeights) -> float:
    """Return the largest radius possible with these weights and update norms; see the module docstring."""
    n = len(weights.matrix)
    apart = weights.matrix - weights.matrix.mean(axis=0)
    by_learner = np.abs(apart) @ weights.norms + weights.remainder * (n - 1) / n
    # A dropped column's n weights are within a spread d, so their distance from their mean is at most d sqrt(n) / 2.
    by_version = weights.remainder * math.sqrt(n) / 2
    if len(weights.norms):
        num_groups = int(weights.groups.max()) + 1
        blocks, lengths = np.zeros((num_groups, n, n)), np.zeros((num_groups, n))
        blocks[weights.groups, :, weights.learners] = apart.T
        lengths[weights.groups, weights.learners] = weights.norms
        whole = np.linalg.norm(blocks, 2, axis=(1, 2)) * np.linalg.norm(lengths, axis=1)
        single = np.linalg.norm(np.einsum("gij,gj->gi", np.abs(blocks), lengths), axis=1)
        by_version += float(np.minimum(whole, single).sum())
    return min(float(np.linalg.norm(by_learner)), by_version)


def compute_synchronous_bound(norms: Array, graph: GossipGraph, versions: Sequence[int]) -> Array:
    """Return the bound [K] at `versions` from the update norms [V, n], whose first row produced version 1.

    Raises:
        ValueError: an unknown topology.
    """
    n, every = norms.shape[1], graph.every_updates
    together = np.linalg.norm(norms, axis=1)
    tables = [
        _compute_contractions(graph, n, phase, len(norms) // every + 1) for phase in range(topology.period(graph, n))
    ]
    bounds = []
    for k in versions:
        s = np.arange(1, k + 1)
        # The first and last round in which each update is mixed.
        first, last = (s - 1) // every + 1, k // every
        rounds = np.maximum(last - first + 1, 0)
        bound = 0.0
        for phase, table in enumerate(tables):
            here = first % len(tables) == phase
            bound += float(table[np.minimum(rounds[here], len(table) - 1)] @ together[:k][here])
        bounds.append(bound)
    return np.array(bounds)


def _compute_contractions(graph: GossipGraph, n: int, phase: int, longest: int) -> Array:
    """Return c[m] = ||P(r + m - 1) ... P(r) - J|| for a first round r = phase (mod period), until negligible.

    The last entry bounds all later ones, because a contraction never grows.
    """
    period = topology.period(graph, n)
    values = [0.0 if n == 1 else 1.0]
    if period == 1:
        beta = topology.beta(graph, n)
        while len(values) <= longest and values[-1] > _NEGLIGIBLE:
            values.append(values[-1] * beta)
        return np.array(values)
    matrices = [np.array(topology.mixing_matrix(graph, n, round)) for round in range(period)]
    product = np.eye(n)
    while len(values) <= longest and values[-1] > _NEGLIGIBLE:
        product = matrices[(phase + len(values) - 1) % period] @ product
        values.append(min(values[-1], float(np.linalg.norm(product - 1 / n, 2))))
    return np.array(values)


def find_synchronous_limit(traces: Mapping[int, tuple[ProcessTrace, ...]], graph: GossipGraph) -> tuple[int, str]:
    """Return the first version at which gossip was not synchronous, and the reason ("" if the traces end there).

    Synchronous means: one process per rank, all starting from the same parameters at version 0, and mixing as the
    topology prescribes in every round.
    """
    ranks = sorted(traces)
    for rank in ranks:
        if len(traces[rank]) > 1:
            return 0, f"learner {rank} was started more than once"
        if traces[rank][0].version != 0:
            return 0, f"learner {rank} began with version {traces[rank][0].version}"
    seed = traces[ranks[0]][0].start.parameters()
    if not all(np.array_equal(traces[rank][0].start.parameters(), seed) for rank in ranks):
        return 0, "the learners did not begin with the same parameters"
    if ranks != list(range(len(ranks))):
        return 0, f"there are traces of the ranks {ranks} only"
    end = 1 + min(len(traces[rank][0].norms) for rank in ranks)
    every, period = graph.every_updates, topology.period(graph, len(ranks))
    peers = [[topology.in_peers(graph, rank, len(ranks), phase) for phase in range(period)] for rank in ranks]
    for version in range(1, end):
        for rank in ranks:
            mixed = traces[rank][0].mixed[version - 1]
            expected = peers[rank][version // every % period] if version % every == 0 else ()
            if sorted(message.rank for message in mixed) != sorted(expected):
                return version, f"learner {rank} did not mix according to the topology"
            share = 1 / (1 + len(expected))
            if any(message.version != version or abs(message.weight - share) > 1e-6 for message in mixed):
                return version, f"learner {rank} mixed a message of another version or with another weight"
    return end, ""
