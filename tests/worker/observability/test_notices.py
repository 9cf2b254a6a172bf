"""The notices, the network and the latest episodes that a learner publishes."""

import logging

import pytest

from gala.formats import worker_status
from gala.formats.notices import Kind, read_events
from gala_worker.checkpointing import checkpoint
from gala_worker.environments import Episode
from gala_worker.environments.vector import VectorSimulators
from gala_worker.observability.metrics import read_records
from gala_worker.system.notices import notify
from worker_harness import STEPS_PER_UPDATE, WorkerHarness, over_after


@pytest.fixture
def harness(tmp_path, monkeypatch):
    harness = WorkerHarness(tmp_path, monkeypatch)
    harness.write_plan(learners=1)
    return harness


def test_the_network_is_logged_and_published_at_the_start(harness, caplog):
    caplog.set_level(logging.INFO)
    assert harness.run(over_after(1))
    line = worker_status.network(harness.worker.learner.monitor.status())
    assert line.startswith("mlp")
    assert f"{len(harness.worker.learner._agent.flat.trainable):,} parameters" in line
    assert line in caplog.text
    assert [event["event"] for event in harness.events()].count("network") == 1


@pytest.mark.parametrize(("source", "level", "lines"), [("", "INFO", 1), ("mine", "INFO", 3), ("mine", "ERROR", 0)])
def test_a_notice_is_published_once_whatever_is_logged(harness, caplog, source, level, lines):
    def warn(algorithm, counters):
        notify("mission is left out", source=source)
        algorithm.over = counters.updates == 3

    caplog.set_level(level, source)
    assert harness.run(warn)
    assert harness.worker.learner.monitor.status()["notices"] == ["mission is left out"]
    assert caplog.messages.count("mission is left out") == lines


@pytest.mark.processes
def test_the_notice_of_simulators_in_processes_is_published_once(harness):
    environment = {"id": "notifying:Quiet", "simulators": 2, "processes": 2, "kwargs": {"max_episode_steps": 9}}
    harness.write_plan(learners=1, environment=environment)
    assert harness.run(over_after(1))
    assert harness.worker.learner.monitor.status()["notices"] == ["from a simulator"]


def test_the_first_notice_of_a_kind_is_in_the_status_and_the_metrics(harness):
    def warn(algorithm, counters):
        notify(f"update {counters.updates}", Kind.SLOW_LINK)
        algorithm.over = counters.updates == 3

    assert harness.run(warn)
    status = harness.worker.learner.monitor.status()
    assert (status["notices"], status["noticeKinds"]) == (["update 1"], ["SlowLink"])
    assert read_events(read_records(harness.learner() / "metrics.jsonl", "event")) == [("SlowLink", "update 1")]
    assert ["noticeKind" in event for event in harness.events() if event["event"] == "notice"] == [True]


def test_a_fall_back_to_an_older_checkpoint_is_a_notice(harness):
    for updates in (1, 2):
        assert harness.run(over_after(updates))
        assert harness.worker.learner.monitor.status()["notices"] == []
    (checkpoint.list_checkpoints(harness.learner() / "checkpoints")[0] / "state.safetensors").write_bytes(b"")
    assert harness.run(over_after(2))
    (notice,) = harness.worker.learner.monitor.status()["notices"]
    assert f"older checkpoint, at {STEPS_PER_UPDATE} steps" in notice


def test_episodes_are_published_with_their_steps_successes_and_info(harness, monkeypatch):
    episodes = [Episode(1.0, 5, True, {"distance": 2.0}), Episode(3.0, 5, False, {"distance": 4.0}), Episode(5.0, 5)]
    monkeypatch.setattr(VectorSimulators, "pop_episodes", lambda simulators: [episodes.pop(0)])
    assert harness.run(over_after(3))
    status, record = harness.worker.learner.monitor.status(), harness.records("train")[-1]
    assert status["recentReturns"] == [[10, 1.0], [20, 3.0], [30, 5.0]]
    for each in (status, record):
        assert (each["successRate"], each["info"]) == (0.5, {"distance": 3.0})
    assert "latestReturn" in record
    assert (
        b'gala_info_mean{key="distance",rank="0",run="led"} 3.0'
        in harness.worker.learner.monitor.metrics.latest.exposition()
    )

    episodes.append(Episode(7.0, 5))
    assert harness.run(over_after(4))
    assert harness.worker.learner.monitor.status()["recentReturns"] == [[10, 1.0], [20, 3.0], [30, 5.0], [40, 7.0]]
