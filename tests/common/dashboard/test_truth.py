"""Real runs with known faults, sampled throughout: every view shows each fault once, and nothing else."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from gala import TrainingRun
from gala.dashboard.folders import FolderSource
from gala.dashboard.model import RunDetail, RunHistory
from gala.errors import NotFoundError
from gala.report.clock import load_run
from gala.report.run_figures.timeline import plot_timeline
from gala.run_folder.snapshot import read_snapshot
from local_run import a_run
from waiting import PATIENCE_SECONDS, eventually

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

ENVIRONMENTS = Path(__file__).parents[2] / "support/environments"
SMALL_PPO = {"rolloutLength": 32, "minibatches": 2, "epochs": 1}


class WatchedRun:
    """A `gala run`, and all that the dashboard has said about it while the test waited."""

    def __init__(self, folder: Path, launcher: subprocess.Popen[bytes]) -> None:
        self.path, self.launcher, self.samples = folder / "runs/pole", launcher, list[RunDetail]()
        self._source, self._terminal = FolderSource([folder / "runs"]), folder / "terminal"

    def wait(self, condition: Callable[[RunDetail], object]) -> RunDetail:
        def sample() -> object:
            time.sleep(0.2)  # reading without a pause would cost more CPU than the run
            with contextlib.suppress(NotFoundError):
                self.samples.append(self._source.read_run(str(self.path)))
                return condition(self.samples[-1])
            return False

        eventually(sample, 3 * PATIENCE_SECONDS)
        return self.samples[-1]

    def wait_for(self, *expected: str) -> RunDetail:
        return self.wait(lambda run: [it.replace("slow", "training") for it in conditions(run)] == list(expected))

    def end(self, code: int) -> RunDetail:
        self.wait(lambda _: self.launcher.poll() is not None)
        assert self.launcher.returncode == code, self.terminal
        return self.wait(lambda _: True)

    def find_pid(self, rank: int) -> int:
        return json.loads((self.path / "run.json").read_text())["workerPids"][rank]

    @contextlib.contextmanager
    def frozen(self, rank: int) -> Iterator[None]:
        os.kill(pid := self.find_pid(rank), signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    @property
    def history(self) -> RunHistory:
        return self._source.read_history(str(self.path))

    @property
    def faults(self) -> list[str]:
        return [event.text for event in reversed(self.history.events) if event.level in ("bad", "warning")]

    @property
    def terminal(self) -> str:
        return self._terminal.read_text()


def conditions(run: RunDetail) -> list[str]:
    return [learner.condition for learner in run.ring.learners] if run.ring else []


@contextlib.contextmanager
def start(folder: Path, *, sleep: float = 0.02, fail_at: int = 0, **spec: Any) -> Iterator[WatchedRun]:
    environment = {"id": "slow_licence:Slow", "simulators": 2, "kwargs": {"sleep": sleep, "fail_at": fail_at}}
    shared = {"totalSteps": 10**9, "evaluation": {"everySteps": 0, "episodes": 1}, "worker": {"gpus": 0}}
    (folder / "galarun.yaml").write_text(yaml.safe_dump(a_run(environment=environment, **shared | spec).document()))
    paths = os.pathsep.join([str(ENVIRONMENTS), *filter(None, [os.environ.get("PYTHONPATH")])])
    options = {"cwd": folder, "env": os.environ | {"PYTHONPATH": paths}, "stderr": subprocess.STDOUT}
    with (
        (folder / "terminal").open("w") as terminal,
        subprocess.Popen([sys.executable, "-P", "-m", "gala", "run"], stdout=terminal, **options) as launcher,
    ):
        try:
            yield WatchedRun(folder, launcher)
        finally:
            launcher.terminate()


def test_an_undisturbed_ring_of_eight_on_busy_cores_shows_no_fault(tmp_path: Path) -> None:
    with start(
        tmp_path, sleep=0, algorithm="GALA-PPO", learners=8, totalSteps=12_000, hyperparameters=SMALL_PPO
    ) as run:
        last = run.end(0)
    # A learner that gets no core for five seconds is rightly called silent.
    samples = [each for each in run.samples if "silent" not in conditions(each)]
    states = list(dict.fromkeys(each.row.state for each in samples))
    assert [state for state in states if state != "Running"] == ["Starting", "Finishing", "Succeeded"]
    assert not {"lost", "stalled", "isolated"} & {it for each in samples for it in conditions(each)}
    assert {(each.row.algorithm, each.row.total_steps, *each.warnings) for each in samples} == {("GALA-PPO", 12_000)}
    assert (run.faults, run.history.losses, conditions(last)) == ([], [], ["finished"] * 8)
    assert " 0 of 8 learners," not in run.terminal.partition("network:")[2]

    records, opened = load_run(run.path), TrainingRun(run.path)
    report = read_snapshot(records)
    assert last.row.mean_return == run.history.curve[-1].mean == report.mean_return
    assert (last.row.steps, last.row.score) == (opened.steps, opened.score)
    assert f"{report.global_steps:,} steps" in run.terminal
    assert "mark-lost" not in dict(plot_timeline(records).legend)


def test_a_slow_ring_shows_a_kill_and_a_freeze_once_each_and_scaling_down_as_no_fault(tmp_path: Path) -> None:
    spec = {"algorithm": "GALA-PPO", "learners": 4, "hyperparameters": SMALL_PPO, "gossip": {"peerTimeoutSeconds": 15}}
    with start(tmp_path, **spec) as run:
        run.wait(lambda now: now.ring and all(each.sent_bytes_per_second for each in now.ring.learners))
        os.kill(run.find_pid(1), signal.SIGKILL)
        run.wait(lambda now: now.row.state == "Degraded" and "learner 1" in now.message)
        run.wait_for(*["training"] * 4)
        with run.frozen(3):
            assert run.wait_for("training", "training", "training", "lost").row.state == "Degraded"
            run.wait(lambda _: len(run.faults) >= 2)
        run.wait_for(*["training"] * 4)
        document = yaml.safe_load((run.path / "galarun.yaml").read_text())
        document["spec"]["learners"] = 3
        (tmp_path / "new.yaml").write_text(yaml.safe_dump(document))
        (tmp_path / "new.yaml").replace(run.path / "galarun.yaml")
        run.wait(lambda now: now.row.learners == 3)
        run.launcher.terminate()
        assert conditions(run.end(128 + signal.SIGTERM)) == ["stopped"] * 3
    killed, frozen = run.faults
    assert re.match(r"Learner 1 .* signal 9", killed)
    assert frozen.startswith("Learner 3 ")
    assert [mark.value for mark in run.history.losses] == [1, 3]
    assert run.terminal.count("signal 9") == 1


def test_a_run_that_keeps_crashing_shows_every_crash_and_why_it_failed(tmp_path: Path) -> None:
    with start(tmp_path, sleep=0.01, fail_at=150, learners=2, runPolicy={"backoffLimit": 1}) as run:
        last = run.end(1)
    crashes = [text for text in run.faults if re.match(r"Learner \d crashed .*the licence server said no", text)]
    assert len(crashes) == len(run.history.losses) == 4
    assert (last.row.state, conditions(last)) == ("Failed", ["lost", "lost"])
    assert "licence server" in last.message
    assert f"error: {last.message}" in run.terminal


def test_nobody_trains_while_one_rank_of_an_all_reduce_is_frozen(tmp_path: Path) -> None:
    with start(tmp_path, algorithm="PPO", learners=2, hyperparameters=SMALL_PPO) as run:
        run.wait(lambda now: now.row.steps and now.row.steps_per_second)
        with run.frozen(1):
            row = run.wait_for("waiting", "silent").row
    assert (row.state, row.steps_per_second) == ("Degraded", 0)


def test_a_hub_that_is_killed_before_its_first_checkpoint_shows_the_return_to_no_steps(tmp_path: Path) -> None:
    with start(tmp_path, algorithm="IMPALA", learners=2) as run:
        before = run.wait(lambda now: now.row.steps >= 200).row.steps
        os.kill(run.find_pid(0), signal.SIGKILL)
        run.wait(lambda now: now.row.steps < before)
    killed, rollback = run.faults
    assert re.match(r"Learner 0 .* signal 9", killed)
    assert re.search(r"from [\d,]+ to 0 steps", rollback)[0] in run.terminal
