"""A3C and IMPALA with real processes under the launcher: learning, and recovery from kills."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import yaml

if TYPE_CHECKING:
    from conftest import LiveRun

EXAMPLES = Path(__file__).parents[3] / "examples"

pytestmark = pytest.mark.processes


def example(algorithm: str) -> dict[str, Any]:
    document: dict[str, Any] = yaml.safe_load((EXAMPLES / f"cartpole-{algorithm}.yaml").read_text())
    return document


@pytest.mark.learning
@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["a3c", "impala"])
def test_a_server_and_two_actors_reach_475_on_cartpole(live_run: Callable[..., LiveRun], algorithm: str) -> None:
    run = live_run(example(algorithm), "--set", "spec.evaluation.stopAtReturn=475")
    assert run.process.wait(280) == 0, run.log.read_text()
    card = run.card()
    assert card["averaged"] == [0]  # only the server has the run's parameters
    run.assert_learned(475, kept=150)
    server = run.records(0, "train")
    assert server[-1]["gossip"]["mixes"] == server[-1]["updates"] > 50
    assert server[-1]["gossip"]["stalenessMaxUpdates"] >= server[-1]["gossip"]["stalenessUpdates"] > 0
    assert {edge["peer"] for edge in server[-1]["gossip"]["edges"]} == {1, 2}
    assert run.records(0, "evaluation")
    for rank in (1, 2):
        assert run.records(rank, "train")[-1]["globalSteps"] >= server[-1]["globalSteps"] / 2
        assert not run.records(rank, "evaluation")
        assert not (run.directory / f"learner-{rank}" / "checkpoints").exists()


def endless() -> dict[str, Any]:
    document = example("a3c")
    document["spec"] |= {
        "totalSteps": 1_000_000_000,
        "environment": {"id": "slow_pole:SlowPole-v0", "simulators": 4},
        "gossip": {"peerTimeoutSeconds": 5},
        "checkpoint": {"everySteps": 500},
        "evaluation": {"everySteps": None, "episodes": 1},
    }
    return document


@pytest.fixture(scope="module")
def server_run(live_run: Callable[..., LiveRun]) -> LiveRun:
    """An endless A3C run with a server and two actor-learners. `test_impala` covers IMPALA's recovery."""
    run = live_run(endless())
    run.until(lambda: connected(run) and run.status(0).get("globalSteps", 0) > 1000, "all three train")
    return run


def connected(run: LiveRun) -> bool:
    return sorted(run.status(0).get("inPeers", [])) == [1, 2]


@pytest.mark.smoke
def test_a_killed_actor_returns_and_the_others_do_not_wait_for_it(server_run: LiveRun) -> None:
    before, steps = server_run.status(1), server_run.status(0)["globalSteps"]
    os.kill(server_run.pid(1), signal.SIGKILL)
    server_run.until(lambda: server_run.status(0).get("inPeers") == [2], "the server notices")
    server_run.until(lambda: server_run.status(0).get("globalSteps", 0) > steps + 500, "the server continues")
    server_run.until(lambda: connected(server_run), "the actor is back")
    server_run.until(lambda: server_run.status(1).get("incarnation", 0) > before["incarnation"], "as another process")
    # It continues its step count, which the server kept.
    server_run.until(lambda: server_run.status(1).get("steps", 0) > before["steps"] // 2, "it continues counting")


def test_a_killed_server_resumes_from_its_checkpoint_and_the_actors_wait_for_it(server_run: LiveRun) -> None:
    server_run.until(lambda: connected(server_run), "all three are there")
    before = server_run.status(0)
    actors = {rank: server_run.status(rank)["incarnation"] for rank in (1, 2)}
    states: set[str] = set()
    os.kill(server_run.pid(0), signal.SIGKILL)

    def is_back() -> bool:
        states.update(server_run.status(rank).get("state", "") for rank in actors)
        return bool(server_run.status(0).get("incarnation", 0) > before["incarnation"] and connected(server_run))

    server_run.until(is_back, "the server is back and has its actors")
    assert "waiting" in states
    resumed = server_run.events(0, "resumed", "seeded", "joined")[-1]
    assert resumed["event"] == "resumed"
    assert resumed["globalSteps"] >= 500
    server_run.until(lambda: server_run.status(0).get("globalSteps", 0) > resumed["globalSteps"] + 500, "it learns on")
    assert {rank: server_run.status(rank)["incarnation"] for rank in actors} == actors  # the actors were not restarted


def test_a_stopped_run_resumes_at_the_servers_step_and_finishes_on_all_ranks(server_run: LiveRun) -> None:
    """Last in this file: it ends the run."""
    assert server_run.stop() == 130
    steps = server_run.events(0, "stopped")[-1]["globalSteps"]
    document = yaml.safe_load(server_run.file.read_text())
    again = type(server_run)(server_run.file.parent, document, "--set", f"spec.totalSteps={steps + 500}")
    try:
        assert again.process.wait() == 0, again.log.read_text()
        assert again.events(0, "resumed")[-1]["globalSteps"] == steps
        for rank in range(3):
            assert again.events(rank, "finished")[-1]["globalSteps"] >= steps + 500
    finally:
        again.kill()
