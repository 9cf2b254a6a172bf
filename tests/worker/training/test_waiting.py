"""The notice that independent simulators would be faster."""

import types

import pytest

from gala.spec import RunSpec
from gala_worker.system import time_shares
from gala_worker.training import waiting
from gala_worker.training.waiting import StepTimes, WaitingCheck, estimate_gain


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
def test_a_learner_on_one_core_is_told_once_if_its_simulators_sleep(monkeypatch, asleep, notices):
    spec = RunSpec.model_validate({"algorithm": "GALA-PPO", "environment": {"id": "CartPole-v1", "simulators": 2}})
    published = []
    check = WaitingCheck(spec, None, 1, types.SimpleNamespace(add=lambda text, kind: published.append((kind, text))))
    for updates in range(1, 10):
        shares = {time_shares.SIMULATORS: 8.0 * updates, time_shares.LEARNING: 2.0 * updates}
        monkeypatch.setattr(time_shares, "total_seconds", shares.copy)
        monkeypatch.setattr(waiting, "read_own_seconds", lambda updates=updates: 8.0 * updates * asleep)
        check.check(updates)
    assert len(published) == notices
    for kind, text in published:
        assert kind == waiting.NOTICE_KIND
        assert all(part in text for part in ("80%", "environment.independent", "processes to 2", "2.5 times"))
