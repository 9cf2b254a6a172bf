"""Synchronous A2C under a launcher, with real processes: a failed rank is awaited, and all stay identical."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import torch
import yaml
from safetensors.torch import load_file

from gala import names
from run_documents import lasting

if TYPE_CHECKING:
    from conftest import LiveRun

EXAMPLES = Path(__file__).parents[3] / "examples"

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]


def document(**changes: Any) -> dict[str, Any]:
    environment = {"id": "slow_pole:SlowPole-v0", "simulators": 4}
    return lasting("together", **({"algorithm": "A2C", "environment": environment, "learners": 2} | changes))


def final_model(run: LiveRun, rank: int) -> dict[str, torch.Tensor]:
    return load_file(run.directory / names.learner_directory(rank) / names.FINAL_DIRECTORY / names.MODEL_FILE)


def assert_equal_final_models(run: LiveRun, ranks: range) -> None:
    first, *others = (final_model(run, rank) for rank in ranks)
    for other in others:
        assert first.keys() == other.keys()
        assert all(torch.equal(first[name], other[name]) for name in first)


def wait_for_updates(run: LiveRun, rank: int, updates: int = 20) -> None:
    begin = run.status(rank)["updates"]
    run.until(lambda: run.status(rank).get("updates", 0) > begin + updates, f"rank {rank} makes updates")


@pytest.mark.smoke
def test_a_run_survives_a_killed_and_a_frozen_rank_and_ends_with_identical_models(
    live_run: Callable[..., LiveRun],
) -> None:
    run = live_run(document())
    run.until(lambda: all(run.status(rank).get("updates", 0) > 20 for rank in range(2)), "both train")
    for victim in (1, 0):
        survivor = 1 - victim
        pid, incarnation = run.pid(survivor), run.status(victim)["incarnation"]
        progress = run.status(survivor)["globalSteps"]
        os.kill(run.pid(victim), signal.SIGKILL)
        run.until(lambda: run.status(victim).get("incarnation", 0) > incarnation, f"rank {victim} is back")  # noqa: B023
        run.until(lambda: run.status(victim).get("updates", 0) > 0, f"rank {victim} trains")  # noqa: B023
        wait_for_updates(run, survivor)
        assert run.pid(survivor) == pid, "the survivor was restarted"
        run.until(lambda: run.status(victim).get("globalSteps", 0) > progress, f"rank {victim} has caught up")  # noqa: B023
        assert run.events(survivor, "parted")

    frozen = run.pid(1)
    os.kill(frozen, signal.SIGSTOP)
    try:
        run.until(lambda: run.status(0).get("state") == "waiting", "the other waits")
    finally:
        os.kill(frozen, signal.SIGCONT)
    wait_for_updates(run, 0)
    assert run.pid(1) == frozen

    reasons = [event["reason"] for rank in range(2) for event in run.events(rank, "parted")]
    assert not any("differ" in reason for reason in reasons), reasons

    updates, total = run.status(0)["updates"], run.status(0)["globalSteps"] + 2_000
    assert run.stop() == 130
    again = type(run)(run.file.parent, document(), "--set", f"spec.totalSteps={total}")
    try:
        assert again.process.wait() == 0, again.log.read_text()
        assert_equal_final_models(again, range(2))
        assert again.records(0, "train")[-1]["updates"] > updates
        assert again.records(0, "train")[-1]["globalSteps"] >= total
    finally:
        again.kill()


def test_a_rank_that_waits_for_a_frozen_one_stops_on_sigterm(live_run: Callable[..., LiveRun]) -> None:
    run = live_run(document(gossip={"peerTimeoutSeconds": 120}))
    run.until(lambda: all(run.status(rank).get("updates", 0) > 20 for rank in range(2)), "both train")
    frozen, waiting = run.pid(1), run.pid(0)
    os.kill(frozen, signal.SIGSTOP)
    try:
        run.until(lambda: run.status(0).get("state") == "waiting", "the other waits")
        began = time.monotonic()
        os.kill(waiting, signal.SIGTERM)
        run.until(lambda: not Path(f"/proc/{waiting}/environ").exists(), "it has exited")
        assert time.monotonic() - began < 60, "it has waited for the peer timeout"
    finally:
        os.kill(frozen, signal.SIGCONT)
    run.until(lambda: run.status(0).get("updates", 0) > 0, "it is restarted and trains")
    wait_for_updates(run, 1)
    assert run.stop() == 130


@pytest.mark.learning
@pytest.mark.slow
def test_two_synchronous_ranks_reach_475_on_cartpole(live_run: Callable[..., LiveRun]) -> None:
    run = live_run(
        yaml.safe_load((EXAMPLES / "cartpole-a2c.yaml").read_text()), "--set", "spec.evaluation.stopAtReturn=475"
    )
    assert run.process.wait(500) == 0, run.log.read_text()
    assert_equal_final_models(run, range(2))
    run.assert_learned(475, kept=150)


def test_a_finished_worker_exits_without_interpreter_shutdown() -> None:
    """A thread that waits for gloo to end must not be killed half way: the process would abort."""
    code = (
        "import atexit; from gala_worker.__main__ import exit_now;"
        "atexit.register(print, 'taken down'); print('said'); exit_now(7)"
    )
    ended = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout, ended.stderr) == (7, "said\n", "")
