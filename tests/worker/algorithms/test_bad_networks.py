"""Whole runs in virtual time with a partition, a slow link or a low limit in bytes: their notices and final models."""

from pathlib import Path

import pytest

from firewall import block
from gala.formats import conventions
from gala_worker.checkpointing.model_file import export_model
from gala_worker.finalize import finalize
from gala_worker.system.notices import Channel
from gala_worker.training.checks.base import Training
from gala_worker.training.checks.traffic import TrafficCheck

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]

SPEC = {
    "algorithm": "GALA-PPO",
    "environment": {"id": "forked_road:Forks", "simulators": 16},
    "totalSteps": 12_000,
    "seed": 2,
    "policy": {"initialLogStd": -1},
    "hyperparameters": {"learningRate": 0.002, "rolloutLength": 16, "minibatches": 2},
}


@pytest.fixture
def make_run(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "benchmarks/shared")
    from virtual_run import VirtualRun

    return lambda slowness=None, **spec: VirtualRun(SPEC | spec, slowness=slowness)


def watch(run, seconds):
    """Train for that long, and return the first notice of each kind."""
    checks = [TrafficCheck(rank) for rank in run.plan.ranks]
    with Channel() as channel:
        for _ in range(seconds):
            run.network.advance(1)
            for check, (_, algorithm, counters) in zip(checks, run.learners, strict=True):
                check.on_tick(Training(run.plan, counters, algorithm), run.network.now)
    return dict(channel.pending)


def finish(run, folder):
    """Train to the end, and return the final model's card."""
    run.train()
    conventions.mark_new_run(folder)
    (folder / "plan.json").write_text(run.plan.to_json())
    for rank, (agent, _, counters) in enumerate(run.learners):
        export_model(folder / f"learner-{rank}", agent.flat, run.plan, rank, counters)
    return finalize(folder)


def test_the_halves_of_a_split_ring_are_not_averaged(make_run, monkeypatch, tmp_path):
    refused = block(monkeypatch, lambda sender, receiver: sender // 2 != receiver // 2)
    with make_run(learners=4) as run:
        card = finish(run, tmp_path)
    assert refused >= {(1, 2), (3, 0)}
    assert card["evaluation"]["greedy"]["meanReturn"] > 5
    assert card["averaged"] in ([0, 1], [2, 3])
    assert sorted(card["averaged"] + card["trainedApart"]) == [0, 1, 2, 3]
    assert "LearnersTrainedApart" in card["noticeKinds"]
    assert card["madeSteps"] == run.steps == pytest.approx(2 * card["discardedSteps"], rel=0.01)


def test_a_limit_that_starves_the_ring_is_reported_and_one_model_is_kept(make_run, tmp_path):
    with make_run(learners=3, totalSteps=5000, gossip={"maxBytesPerSecond": 100}) as run:
        notices, card = watch(run, 15), finish(run, tmp_path)
        size = 4 * len(run.average())
    assert (len(card["averaged"]), len(card.get("trainedApart", ()))) == (1, 2)
    assert list(notices) == ["ByteLimitStarvesRing"]
    assert f"{size:,} bytes, so 100 bytes a second" in notices["ByteLimitStarvesRing"]


def test_a_slow_link_is_reported_and_discards_nothing(make_run, tmp_path):
    """A message takes as long as one of the Atari network at 10 Mbit/s."""
    hyper = {"learningRate": 0.003, "rolloutLength": 8, "epochs": 2, "minibatches": 1}
    environment = SPEC["environment"] | {"simulators": 8}
    with make_run({0: 0.4, 1: 0.4}, learners=2, totalSteps=8000, hyperparameters=hyper, environment=environment) as run:
        faults = run.network.faults.delay(0, 1, seconds=5.4, times=None).delay(1, 0, seconds=5.4, times=None)
        notices, card = watch(run, 20), finish(run, tmp_path)
        assert not faults.unfired()
        assert [learner.algorithm.ring.events for learner in run.learners] == [[], []]
    assert run.steps < 10_000
    assert (card["averaged"], card["discardedSteps"]) == ([0, 1], 0)
    assert "takes 5.4 s" in notices["SlowLink"]


@pytest.mark.parametrize(("width", "kinds"), [(64, []), (256, ["ByteLimitCostsSteps"])])
def test_the_default_limit_is_reported_where_it_withholds_most_messages(make_run, width, kinds):
    with make_run(learners=2, policy={"hiddenSizes": [width, width]}) as run:
        assert list(watch(run, 10)) == kinds


@pytest.mark.parametrize("relay", [True, False])
def test_a_very_slow_learner_is_no_slow_link_and_has_not_trained_apart(make_run, tmp_path, relay):
    with make_run({1: 40}, learners=2, totalSteps=4000, gossip={"relay": relay}) as run:
        assert not watch(run, 35)
        assert "trainedApart" not in finish(run, tmp_path)
