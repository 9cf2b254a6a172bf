"""The gossip simulation agrees with the theory, and the topology study runs end to end."""

from __future__ import annotations

import importlib
import json
import math
import sys
from pathlib import Path

import numpy as np
import pytest

from gala import topology
from gala_worker.gossip import rules

PAPER = Path(__file__).parents[2] / "benchmarks" / "paper"
SHAPES = ["Ring", "Exponential", "OnePeerExponential", "Complete"]


@pytest.fixture(scope="module")
def model():
    sys.path.insert(0, str(PAPER))
    try:
        yield importlib.import_module("topology_model")
    finally:
        sys.path.remove(str(PAPER))


def uneven(model, **changes):
    defaults = {"pace_spread": 0.25, "jitter": 0.1, "delay": 0.2}
    return model.Conditions("uneven", **{**defaults, **changes})


LOSS = {"loss": 0.1, "repair": 2.0}


@pytest.mark.parametrize("mixing", ["average", "push-sum"])
@pytest.mark.parametrize(
    ("kind", "size"), [("Ring", 5), ("Exponential", 8), ("OnePeerExponential", 6), ("Complete", 4)]
)
def test_synchronous_simulation_is_the_product_of_the_mixing_matrices(model, kind, size, mixing):
    shape = model.Topology(kind)
    gossip = model.Gossip(shape, size, mixing, model.SYNCHRONOUS, seed=0, seeds=1)
    expected = gossip.z.copy()
    for round in range(1, 13):
        gossip.step()
        expected = np.array(topology.mixing_matrix(shape, size, round)) @ expected
        np.testing.assert_allclose(gossip.z, expected, atol=1e-12)
        np.testing.assert_allclose(gossip.w, 1.0)


@pytest.mark.parametrize("peers", [1, 2, 3])
@pytest.mark.parametrize(("kind", "size"), [("Ring", 8), ("Exponential", 16), ("Exponential", 100)])
def test_synchronous_radius_decays_as_beta_to_the_k(model, kind, size, peers):
    shape = model.Topology(kind, peers)
    beta = topology.beta(shape, size)
    trajectory = model.simulate(shape, size, "average", model.SYNCHRONOUS, updates=200.0, seeds=3, enough=1e-9)
    steps = np.arange(len(trajectory.times))[:, None]
    assert (trajectory.radius <= beta**steps * (1 + 1e-9)).all()  # never slower
    late = len(trajectory.times) * 3 // 4
    decay = (trajectory.radius[-1] / trajectory.radius[late]) ** (1 / (len(trajectory.times) - 1 - late))
    np.testing.assert_allclose(decay, beta, rtol=0.03)  # and in the end no faster


@pytest.mark.parametrize("size", [2, 8, 64, 1024])
def test_the_one_peer_exponential_graph_of_a_power_of_two_agrees_after_log2_n_rounds(model, size):
    trajectory = model.simulate(model.Topology("OnePeerExponential"), size, "average", model.SYNCHRONOUS, updates=12.0)
    rounds = int(math.log2(size))
    assert trajectory.radius[rounds].max() < 1e-12
    assert trajectory.radius[rounds - 1].min() > 1e-3


@pytest.mark.parametrize("kind", SHAPES)
def test_push_sum_conserves_the_mean_at_every_moment_and_averaging_does_not(model, kind):
    drifts = {}
    for mixing in ("average", "push-sum"):
        trajectory = model.simulate(model.Topology(kind), 8, mixing, uneven(model, **LOSS), updates=150.0, seeds=4)
        assert trajectory.lost > 50
        assert trajectory.radius[-1].max() < 5e-2
        drifts[mixing] = trajectory.kept.max()
    assert drifts["push-sum"] < 1e-12
    assert trajectory.drift[-1].max() < 5e-2  # at consensus, the plain mean equals the weighted mean
    assert drifts["average"] > 0.03


@pytest.mark.parametrize("mixing", ["average", "push-sum"])
@pytest.mark.parametrize("kind", SHAPES)
def test_learners_reach_consensus_despite_deaths_and_restarts(model, kind, mixing):
    conditions = uneven(model, death=0.01, away=10.0, **LOSS)
    trajectory = model.simulate(model.Topology(kind), 8, mixing, conditions, updates=200.0, seeds=4)
    assert trajectory.deaths > 20
    assert trajectory.radius[-1].max() < 1e-2
    assert np.isfinite(trajectory.drift).all()
    assert trajectory.weights[0] > 0


def test_edges_bypass_a_dead_learner_until_it_restarts(model):
    gossip = model.Gossip(model.Topology("Ring"), 5, "push-sum", model.SYNCHRONOUS, seed=0, seeds=2)
    gossip._kill(7)
    assert gossip.target[6, 0] == 8
    assert gossip.target[1, 0] == 2  # the other seed is unaffected
    gossip._restart(7)
    assert gossip.target[6, 0] == 7
    assert gossip.w[7] == 1.0


def test_the_simulation_weighs_late_messages_as_learners_do(model):
    assert model.LATE_WEIGHT == rules.LATE_WEIGHT


def test_the_same_seed_gives_the_same_trajectory(model):
    trajectories = [
        model.simulate(model.Topology("Exponential"), 16, "push-sum", uneven(model, **LOSS), updates=20.0, seed=seed)
        for seed in (3, 3, 4)
    ]
    np.testing.assert_array_equal(trajectories[0].radius, trajectories[1].radius)
    assert (trajectories[0].radius[-1] != trajectories[2].radius[-1]).any()


def test_time_to_consensus_is_when_the_radius_stays_small(model):
    radius = np.array([[1.0, 1.0], [0.05, 0.5], [0.2, 0.3], [0.01, 0.2], [0.01, 0.2]])
    trajectory = model.Trajectory(np.arange(5.0), radius, radius, radius, (1.0, 1.0), 0, 0)
    np.testing.assert_array_equal(trajectory.time_to(0.1), [3.0, np.nan])


def test_the_study_runs_from_end_to_end_at_toy_size(model, tmp_path, monkeypatch, capsys):
    study = importlib.import_module("topology_study")
    options = ["--sizes", "4", "--updates", "12", "--seeds", "2", "--output", str(tmp_path)]
    monkeypatch.setattr(sys, "argv", ["topology_study.py", *options])
    study.main()
    assert "32 simulations" in capsys.readouterr().out
    rows = json.loads((tmp_path / "study.json").read_text())["rows"]
    assert {(r["topology"], r["mixing"]) for r in rows} == {(k, m) for k in SHAPES for m in ("average", "push-sum")}
    assert {r["conditions"] for r in rows} == {"synchronous", "asynchronous", "lossy", "churning"}
    for name in ("radius", "consensus", "drift"):
        assert (tmp_path / f"{name}.png").stat().st_size > 10_000
