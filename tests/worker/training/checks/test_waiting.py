"""The notices that independent simulators, or the relay, would be faster."""

from types import SimpleNamespace

import pytest

from gala.spec import RunSpec
from gala_worker.checkpointing.state import Counters
from gala_worker.system import time_shares
from gala_worker.system.notices import Channel
from gala_worker.training.checks import waiting
from gala_worker.training.checks.base import Training
from gala_worker.training.checks.slow_learners import SlowLearnerCheck
from gala_worker.training.checks.waiting import StepTimes, WaitingCheck, estimate_gain


@pytest.fixture
def published():
    with Channel() as channel:
        yield channel.pending


@pytest.mark.parametrize(
    ("times", "cores", "gain", "processes"),
    [
        pytest.param(StepTimes(0.01, 0.01, 0.01), 2, 2, 1, id="a spare core"),
        pytest.param(StepTimes(0.01, 0.01, 0.01), 1, 1, 1, id="no spare core"),
        pytest.param(StepTimes(0.01, 0.16, 0.0), 1, 13.5, 13, id="remote simulators"),
        pytest.param(StepTimes(0.01, 0.07, 0.07), 4, 3.9, 4, id="as many as cores"),
    ],
)
def test_the_gain_is_limited_by_the_learner_the_simulators_and_the_cores(times, cores, gain, processes):
    assert estimate_gain(times, simulators=16, cores=cores) == (pytest.approx(gain, rel=0.06), processes)


@pytest.mark.parametrize(("asleep", "notices"), [(True, 1), (False, 0)])
def test_a_learner_on_one_core_is_told_once_if_its_simulators_sleep(monkeypatch, published, asleep, notices):
    spec = RunSpec.model_validate({"algorithm": "GALA-PPO", "environment": {"id": "CartPole-v1", "simulators": 2}})
    for updates in range(4):  # the first 30 seconds
        shares = {time_shares.SIMULATORS: 8.0 * updates, time_shares.LEARNING: 2.0 * updates}
        monkeypatch.setattr(time_shares, "total_seconds", shares.copy)
        monkeypatch.setattr(waiting, "read_own_seconds", lambda updates=updates: 8.0 * updates * asleep)
        if not updates:
            check = WaitingCheck(spec, SimpleNamespace(num_simulators=2), 1, steps=0)
        else:
            check.on_tick(Training(None, Counters(steps=256 * updates), None, None), 0.0)
    assert len(published) == notices
    for kind, text in published:
        assert kind == "LearnerWaitsForSimulators"
        assert all(part in text for part in ("80%", "environment.independent", "processes to 2", "2.5 times"))


@pytest.mark.parametrize(("other_steps", "is_told"), [(100, True), (600, False), (0, False)])
def test_a_learner_is_told_of_a_far_slower_one_but_not_of_an_absent_one(published, other_steps, is_told):
    check, algorithm = SlowLearnerCheck(0), SimpleNamespace(mode=SimpleNamespace(could_relay=True))
    for now, own, other in ((1, 5000, 0), (20, 5900, 1), (31, 6000, other_steps)):
        check.on_tick(Training(None, Counters(progress={0: own, 1: other}), algorithm, None), now)
    assert len(published) == is_told
    assert all("spec.gossip.relay" in text and "learner 1 makes 10%" in text for _, text in published)
