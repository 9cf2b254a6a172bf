"""`gala run` end to end with real workers: results and usage errors."""

from __future__ import annotations

import os
import re
import resource
import signal
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import yaml
from safetensors.torch import load_file

from waiting import eventually

if TYPE_CHECKING:
    from conftest import LiveRun

EXAMPLES = Path(__file__).parents[3] / "examples"
DOCS = EXAMPLES.parent / "docs/reference"

pytestmark = pytest.mark.processes


def document(name: str, environment: dict[str, Any] | None, **spec: Any) -> dict[str, Any]:
    return {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": name},
        "spec": {"algorithm": "GALA-A2C", "environment": environment, "learners": 2, "worker": {"gpus": 0}, **spec},
    }


@pytest.mark.learning
@pytest.mark.fresh_interpreters
@pytest.mark.smoke
def test_three_learners_reach_475_on_the_pole(live_run: Callable[..., LiveRun]) -> None:
    example = yaml.safe_load((EXAMPLES / "cartpole-a2c.yaml").read_text())
    example["spec"] |= {"algorithm": "GALA-A2C", "learners": 3, "totalSteps": 200_000}
    example["spec"]["evaluation"] |= {"everySteps": 50_000, "stopAtReturn": 475}
    run = live_run(example)
    assert run.process.wait() == 0, run.log.read_text()
    card = run.card()
    assert sorted(card["averaged"]) == [0, 1, 2]
    for rank in range(3):
        last = run.records(rank, "train")[-1]
        # out of hundreds of updates, which take milliseconds each and compete for cores
        assert last["gossip"]["mixes"] > 50
        assert last["gossip"]["relativeDisagreement"] < 0.5
    periodic = [record for rank in range(3) for record in run.records(rank, "evaluation")]
    assert "greedy" in {record["mode"] for record in periodic}  # at the latest with the second one it may have ended
    assert (run.directory / "best" / "model.safetensors").exists()
    run.assert_learned(475, kept=150)
    assert (run.directory / "report.html").read_text().startswith("<!doctype html>")
    assert "gala evaluate" in run.log.read_text()


@pytest.mark.smoke
def test_an_environment_that_cannot_be_made_is_one_line_and_exit_code_2(live_run: Callable[..., LiveRun]) -> None:
    run = live_run(document("mistake", {"id": "ALE/Pnog-v5"}))
    assert run.process.wait() == 2
    text = run.log.read_text()
    assert "Traceback" not in text
    assert all(word in text for word in ("ALE/Pnog-v5", "Pong")), text
    assert len(text.splitlines()) == 1
    assert not run.directory.exists()


def test_a_custom_environment_and_network_train_from_the_current_directory(
    live_run: Callable[..., LiveRun], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "mygame.py").write_text(
        """
import gymnasium
import numpy as np
from torch import nn


def network(space, width):
    return nn.Sequential(nn.Linear(*space.shape, width), nn.LayerNorm(width), nn.ReLU())


class Corridor(gymnasium.Env):
    observation_space = gymnasium.spaces.Box(4990, 5010, (1,), np.float32)
    action_space = gymnasium.spaces.Box(-1, 1, (2,), np.float32)

    def reset(self, seed=None, options=None):
        super().reset(seed=seed)
        self.x = 0.0
        return np.array([5000 + self.x], np.float32), {}

    def step(self, action):
        self.x += 0.3 * float(action[0])
        return np.array([5000 + self.x], np.float32), 1.0 - abs(self.x), abs(self.x) > 1, False, {}


gymnasium.register("Corridor-v0", Corridor, max_episode_steps=20)
"""
    )
    monkeypatch.chdir(tmp_path)
    run = live_run(
        document(
            "mine",
            {"id": "mygame:Corridor-v0", "simulators": 4, "kwargs": {"vectorization_mode": "async"}},
            evaluation={"everySteps": 500, "episodes": 2, "stopAtReturn": 0.1},
            policy={"network": "mygame:network", "kwargs": {"width": 24}, "recurrent": True},
            gossip={"maxStaleness": 0, "precision": "bfloat16", "peerTimeoutSeconds": 5},
            topology={"type": "Complete"},
        )
    )
    assert run.process.wait() == 0, run.log.read_text()
    last = run.records(0, "train")[-1]
    assert last["gossip"]["mixes"] > 10
    assert last["gossip"]["stalenessUpdates"] <= 1
    assert run.card()["globalSteps"] < 10_000_000  # of 40 million: the score was good enough
    # The evaluation's simulators are subprocesses too, and start while the learners gossip.
    assert any(run.records(rank, "evaluation") for rank in range(2))
    for rank in range(2):
        assert "the evaluation at" not in (run.directory / f"learner-{rank}" / "log.txt").read_text()
    # Around 5,000, bfloat16 has a spacing of 32, so this run sends float32 whatever its spec says.
    model = load_file(run.directory / "final" / "model.safetensors")
    assert abs(float(model["normalisation.mean"]) - 5000) < 1
    assert 0 < float(model["normalisation.variance"]) < 2
    assert model["trunk.body.0.weight"].shape == (24, 1)


@pytest.mark.smoke
def test_the_documented_trainer_trains_by_gossip(
    live_run: Callable[..., LiveRun], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, _, code = (DOCS / "trainers.md").read_text().partition("# line.py\n")
    (tmp_path / "line.py").write_text(code.partition("```")[0])
    monkeypatch.chdir(tmp_path)
    own = {"algorithm": "GALA", "trainer": {"id": "line:Line", "kwargs": {"slope": -3}}, "totalSteps": 40_000}
    run = live_run(document("line", None, gossip={"maxStaleness": 0}, **own))
    assert run.process.wait() == 0, run.log.read_text()
    assert -0.01 < run.card()["evaluation"]["greedy"]["meanReturn"] <= 0
    assert abs(load_file(run.directory / "final" / "model.safetensors")["weight"].item() + 3) < 0.01
    last = run.records(0, "train")[-1]
    assert last["measures"]["loss"] < 1e-3
    assert last["gossip"]["mixes"] > 10
    assert "<h3>loss</h3>" in (run.directory / "report.html").read_text()


def test_a_synchronous_learner_waits_for_a_frozen_peer_until_the_peer_timeout(
    live_run: Callable[..., LiveRun],
) -> None:
    gossip = {"maxStaleness": 0, "peerTimeoutSeconds": 4}
    run = live_run(
        document("lockstep", {"id": "slow_pole:SlowPole-v0", "simulators": 4}, totalSteps=10**9, gossip=gossip)
    )
    run.until(lambda: all(run.status(rank).get("updates", 0) > 50 for rank in range(2)), "both train")
    frozen = run.pid(1)
    os.kill(frozen, signal.SIGSTOP)
    try:
        run.until(lambda: run.status(0).get("state") == "waiting", "it waits")
        updates = run.status(0)["updates"]
        run.until(lambda: run.status(0).get("updates", 0) > updates + 50, "it continues alone")
    finally:
        os.kill(frozen, signal.SIGCONT)
    run.until(lambda: run.status(0).get("inPeers") == [1] and run.status(1).get("inPeers") == [0], "both are back")
    assert run.stop() == 130


def test_a_stop_on_a_full_disk_says_what_is_lost(live_run: Callable[..., LiveRun]) -> None:
    """A file size limit of 0 makes the learner's writes fail as a full disk does, those of its log included."""
    run = live_run(
        document("full", {"id": "CartPole-v1"}, learners=1, totalSteps=10**9, evaluation={"everySteps": None}),
        *("--set", "spec.checkpoint.everySeconds=1"),
    )
    eventually(lambda: run.events(0, "checkpoint"), 200)
    resource.prlimit(run.pid(0), resource.RLIMIT_FSIZE, (0, 0))
    # Each failure names its steps, so the second shows that the launcher has seen steps beyond the first.
    eventually(lambda: run.log.read_text().count("learner 0: cannot write the checkpoint") >= 2, 200)
    run.process.send_signal(signal.SIGINT)
    assert run.process.wait() == 130
    text = run.log.read_text()
    saved = max(int(path.name.removeprefix("step-")) for path in run.directory.glob("learner-0/checkpoints/step-*"))
    lost = re.search(rf"goes back from ([\d,]+) to {saved:,} steps .*File too large", text)
    assert lost, text
    assert f"stopped at {lost[1]} of 1,000,000,000 steps, but only {saved:,} are saved" in text
