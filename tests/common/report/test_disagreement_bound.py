"""The epsilon-ball bound that is computed from logged update norms."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest
import yaml

from gala.report.clock import load_run
from gala.report.disagreement_bound import (
    compute_disagreement_bound,
    compute_pairwise_bound,
)
from gala.topology import beta, mixing_matrix, period
from synthetic_run import SyntheticRun


class Graph:
    def __init__(self, kind: str, peers: int | None = 1) -> None:
        self.type = kind
        self.peers = peers


@pytest.mark.parametrize(
    ("kind", "size"),
    [("Ring", 2), ("Ring", 8), ("Exponential", 6), ("OnePeerExponential", 8), ("OnePeerExponential", 6)],
)
def test_no_sequence_of_bounded_updates_leaves_the_ball(kind: str, size: int) -> None:
    graph = Graph(kind, None if kind == "Exponential" else 1)
    b, p = beta(graph, size), period(graph, size)
    matrices = [np.array(mixing_matrix(graph, size, round)) for round in range(p)]
    generator = np.random.default_rng(0)
    circle = 2 * np.pi * np.arange(size) / size
    farthest = widest = 0.0
    for adversary in (True, False):
        x = np.zeros((size, 2))
        for k in range(200):
            # The adversary pushes every learner further away from the mean; the other pushes at random.
            away = x - x.mean(axis=0) if k else np.stack([np.cos(circle), np.sin(circle)], axis=1)
            push = away + 1e-12 if adversary else generator.normal(size=x.shape)
            x = x + push / np.linalg.norm(push, axis=1, keepdims=True)
            farthest = max(farthest, float(np.linalg.norm(x[:, None] - x[None], axis=2).max()))
            x = matrices[k % p] @ x
            widest = max(widest, float(np.linalg.norm(x - x.mean(axis=0))))
    radius = compute_pairwise_bound(size, 1.0, b, p) / math.sqrt(2) - math.sqrt(size)  # before the last update
    assert widest <= radius * (1 + 1e-9) + 1e-9
    assert farthest <= compute_pairwise_bound(size, 1.0, b, p)
    if kind == "Ring":  # the adversary is optimal on a ring, so the bound is tight
        assert widest == pytest.approx(radius, rel=1e-3, abs=1e-9)


def test_radius_is_the_papers_for_a_static_topology() -> None:
    radius = math.sqrt(4) * 0.5 * 0.75 / 0.25
    assert compute_pairwise_bound(4, 0.5, 0.75) == pytest.approx(math.sqrt(2) * (radius + math.sqrt(4) * 0.5))


def test_learners_that_mix_less_often_may_be_further_apart(tmp_path: Path) -> None:
    made = SyntheticRun(tmp_path, learners=4, seconds=50)
    bounds = []
    for every_updates in (1, 3):
        made.spec["gossip"]["everyUpdates"] = every_updates
        made.write("galarun.yaml", yaml.safe_dump({"spec": made.spec}))
        found = compute_disagreement_bound(load_run(made.directory))
        assert found is not None
        bounds.append(found.bound.last)
    assert bounds[1] == pytest.approx(3 * bounds[0])
