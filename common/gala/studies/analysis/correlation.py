"""Gradient correlation: the cosine similarity of each pair of learners' gradients, averaged over a run.

The gradients come from snapshots that all learners took at the same version, before clipping. A GALA learner's gradient
is taken at its own parameters; a synchronous A2C rank's is that of its shard, before the allreduce. Minibatch gradients
are noisy, so a small cosine is no fault: it means that the learners' updates carry different information.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from gala import topology
from gala.report.read import Run
from gala.studies.analysis.radius import read_graph
from gala.studies.analysis.traces import Array, index_snapshots, read_traces


@dataclass(frozen=True, slots=True, kw_only=True)
class Correlation:
    """The gradient cosines of one run, or their mean over several runs."""

    ranks: tuple[int, ...]
    cosines: Array
    """[n, n], symmetric, 1 on the diagonal: the mean over the snapshots."""
    snapshots: int
    """The number of snapshots averaged."""
    versions: tuple[int, int]
    """The first and last snapshot version."""
    neighbours: frozenset[tuple[int, int]]
    """Pairs of ranks (smaller first) connected by a gossip edge in either direction; empty without gossip."""

    def mean(self, *, neighbours: bool | None = None) -> float:
        """Return the mean cosine over all pairs, or only neighbours or non-neighbours; NaN if there is no pair."""
        found = [
            float(self.cosines[i, j])
            for i, first in enumerate(self.ranks)
            for j, second in enumerate(self.ranks)
            if i < j and neighbours in (None, (first, second) in self.neighbours)
        ]
        return sum(found) / len(found) if found else math.nan


def compute_correlation(run: Run) -> Correlation | None:
    """Return a run's gradient cosines; None unless at least two learners have gradients at a common version.

    Raises:
        TraceError: a record is damaged, or the topology is unknown.
    """
    traces = read_traces(run)
    ranks = tuple(sorted(traces))
    if len(ranks) < 2:
        return None
    neighbours = set()
    if run.gossips:
        graph = read_graph(run)
        for place in range(len(ranks)):  # the topology closes around ranks that never ran
            for peer in topology.all_out_peers(graph, place, len(ranks)):
                neighbours.add((ranks[min(place, peer)], ranks[max(place, peer)]))
    found = [index_snapshots(traces[rank]) for rank in ranks]
    used, total = [], np.zeros((len(ranks), len(ranks)))
    for version in sorted(set.intersection(*(set(snapshots) for snapshots in found))):
        matrix = compute_cosines(np.stack([snapshots[version][1].gradient() for snapshots in found]))
        if matrix is not None:
            used.append(version)
            total += matrix
    if not used:
        return None
    return Correlation(
        ranks=ranks,
        cosines=total / len(used),
        snapshots=len(used),
        versions=(used[0], used[-1]),
        neighbours=frozenset(neighbours),
    )


def average_correlations(runs: list[Correlation]) -> Correlation:
    """Average several runs of the same ranks, with equal weights."""
    first = runs[0]
    return Correlation(
        ranks=first.ranks,
        cosines=np.mean([run.cosines for run in runs], axis=0),
        snapshots=sum(run.snapshots for run in runs),
        versions=(min(run.versions[0] for run in runs), max(run.versions[1] for run in runs)),
        neighbours=first.neighbours,
    )


def compute_cosines(gradients: Array) -> Array | None:
    """Return the cosines [n, n] of `gradients` [n, P]; None if a gradient is zero or not finite."""
    lengths = np.linalg.norm(gradients, axis=1)
    if not (np.isfinite(lengths).all() and (lengths > 0).all()):
        return None
    directions = gradients / lengths[:, None]
    between: Array = np.clip(directions @ directions.T, -1.0, 1.0)
    return between
