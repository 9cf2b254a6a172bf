"""Local `gala experiment` end to end: real launchers with fake workers that are stopped, killed and resumed."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

import waiting
from gala.experiment import machine
from gala.processes.signals import DUPLICATE_SECONDS
from gala.run_folder.rundir import RunDirectory
from local_machine import FAKE_GALA, alive, kill_all
from remote_cluster import Gala
from simulated_processes import Simulation

# Long timeouts: each run starts three processes in sequence, and the machine may be busy.
pytestmark = pytest.mark.timeout(600)

eventually = functools.partial(waiting.eventually, seconds=120.0)
DEFINITION = """
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata: {name: poles}
spec:
  figures: [curves]
  base:
    environment: {id: CartPole-v1, simulators: 4}
    learners: 1
    totalSteps: 1000
    runPolicy: {backoffLimit: 0}
  matrix:
    seed: [1..3]
"""


class Workspace:
    """A working directory with an experiment definition, and the processes started in it."""

    def __init__(self, folder: Path, call: Gala, simulation: Simulation | None) -> None:
        """`call` runs a command in this process, in the folder. Without a `simulation`, the processes are real."""
        self._simulation = simulation
        self.eventually = eventually if simulation is None else simulation.eventually
        self.folder = folder
        self._call = call
        self.experiment = folder / "runs" / "poles"
        self._processes: list[subprocess.Popen[str]] = []
        self.define()

    def define(self, old: str = "", new: str = "") -> None:
        """Write the definition, with a piece replaced."""
        (self.folder / "poles.yaml").write_text(DEFINITION.replace(old, new) if old else DEFINITION)

    def gala(self, *arguments: str, **options: Any) -> subprocess.Popen[str]:
        """Start `gala experiment poles.yaml ARGUMENTS`."""
        if self._simulation is not None:
            return self._simulation.gala(["experiment", "poles.yaml", *arguments], **options)
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
        command = [sys.executable, str(FAKE_GALA), "experiment", "poles.yaml", *arguments]
        process = subprocess.Popen(command, cwd=self.folder, text=True, **options)
        self._processes.append(process)
        return process

    def call(self, code: int, *arguments: str) -> str:
        """Call a `gala experiment` that starts no runs in this process, check its exit code and return its output."""
        found, out, err = self._call("experiment", "poles.yaml", *arguments)
        assert found == code, out + err
        return out + err

    def wait_for_exit(self, process: subprocess.Popen[str], code: int) -> str:
        """Wait for the process, check its exit code and return its output."""
        out, err = process.communicate(timeout=200)
        assert process.returncode == code, out + err
        return out + err

    def script(self, target: str, *lines: str) -> None:
        """Replace the script of one run's fake workers, or of "all"."""
        path = self.folder / "runs" / f"fake-{target}"
        path.parent.mkdir(exist_ok=True)
        path.with_suffix(".new").write_text("\n".join(lines))
        path.with_suffix(".new").rename(path)

    def events(self, run: str, event: str = "started") -> list[dict[str, Any]]:
        """Return the events that a run's worker recorded, oldest first."""
        try:
            lines = (self.experiment / run / "learner-0" / "notes.jsonl").read_text().splitlines()
        except FileNotFoundError:
            return []
        return [note for note in map(json.loads, lines) if note["event"] == event]

    def wait_for_start(self, *runs: str, times: int = 1) -> None:
        self.eventually(lambda: all(len(self.events(run)) >= times for run in runs))

    def states(self) -> dict[str, str]:
        """Return each run's state in the index."""
        return {run["name"]: run["state"] for run in self.index()["runs"]}

    def index(self) -> dict[str, Any]:
        return dict(json.loads((self.experiment / "experiment.json").read_text()))

    def clean_up(self) -> None:
        kill_all(self._processes, self.folder)


@pytest.fixture
def workspace(
    tmp_path: Path, gala: Gala, simulation: Simulation | None, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Workspace]:
    if simulation is None:
        monkeypatch.setattr(machine, "GALA", ("false",))  # from this process nothing is ever started
    made = Workspace(tmp_path, gala, simulation)
    yield made
    made.clean_up()


@pytest.mark.slow
def test_runs_execute_sequentially_and_only_once(workspace: Workspace) -> None:
    workspace.script("all", "finish")
    text = workspace.wait_for_exit(workspace.gala(), 0)
    assert workspace.states() == dict.fromkeys(["poles-s1", "poles-s2", "poles-s3"], "finished")
    assert text.index("poles-s1 is done") < text.index("poles-s2 starts"), "one after another"
    assert "all 3 runs are done" in text
    assert "  report          not in this test\n  figures         curves" in text
    assert [run["sideBySide"] for run in workspace.index()["runs"]] == [1, 1, 1]
    assert (workspace.experiment / "experiment.yaml").read_text() == DEFINITION

    text = workspace.wait_for_exit(workspace.gala(), 0)
    assert "3 of them done already" in text
    assert [len(workspace.events(f"poles-s{seed}")) for seed in (1, 2, 3)] == [1, 1, 1]
    assert [run["sideBySide"] for run in workspace.index()["runs"]] == [1, 1, 1], "what was noted then is not forgotten"


def test_a_definition_in_utf_16_is_run_and_kept_too(workspace: Workspace) -> None:
    text = DEFINITION.replace("1..3", "1")
    (workspace.folder / "poles.yaml").write_text(text, encoding="utf-16")
    workspace.script("all", "finish")
    workspace.wait_for_exit(workspace.gala(), 0)
    assert (workspace.experiment / "experiment.yaml").read_text() == text


@pytest.mark.processes
def test_ctrl_c_stops_cleanly_and_the_same_command_resumes(workspace: Workspace) -> None:
    workspace.script("poles-s1", "finish")
    process = workspace.gala()
    workspace.wait_for_start("poles-s2")
    assert "1 done, 1 running, 1 left, 0 failed" in workspace.call(0, "--list")
    process.send_signal(signal.SIGINT)
    text = workspace.wait_for_exit(process, 130)
    assert "1 of 3 runs are done; the same command resumes" in text
    assert len(workspace.events("poles-s2", "stopped")) == 1, "it has written its checkpoint"
    assert workspace.states() == {"poles-s1": "finished", "poles-s2": "interrupted", "poles-s3": "waiting"}

    workspace.script("all", "finish")
    text = workspace.wait_for_exit(workspace.gala(), 0)
    assert "poles-s2 resumes" in text
    assert [len(workspace.events(f"poles-s{seed}")) for seed in (1, 2, 3)] == [1, 2, 1]
    assert set(workspace.states().values()) == {"finished"}


@pytest.mark.processes
def test_a_killed_experiment_leaves_no_processes_and_resumes(workspace: Workspace) -> None:
    workspace.define("1..3", "1, 2")
    process = workspace.gala("--jobs", "2")
    workspace.wait_for_start("poles-s1", "poles-s2")
    pids = [workspace.events(run)[0]["pid"] for run in ("poles-s1", "poles-s2")]
    process.kill()
    process.wait()
    # Resume immediately, while their launchers may still be stopping and holding the locks.
    workspace.script("all", "finish")
    workspace.wait_for_exit(workspace.gala(), 0)
    assert set(workspace.states().values()) == {"finished"}
    workspace.eventually(lambda: not any(map(alive, pids)))


@pytest.mark.processes
def test_a_second_ctrl_c_does_not_wait_for_checkpoints(workspace: Workspace) -> None:
    workspace.script("all", "deaf")
    process = workspace.gala()
    workspace.wait_for_start("poles-s1")
    process.send_signal(signal.SIGINT)
    assert process.stdout is not None
    next(line for line in process.stdout if "a second Ctrl-C kills them" in line)
    time.sleep(DUPLICATE_SECONDS)  # an earlier signal would count as a duplicate
    process.send_signal(signal.SIGINT)
    workspace.wait_for_exit(process, 130)
    pid = workspace.events("poles-s1")[0]["pid"]
    workspace.eventually(lambda: not alive(pid))


@pytest.mark.slow
def test_a_run_that_fails_does_not_stop_the_others_and_is_tried_again(workspace: Workspace) -> None:
    workspace.script("all", "finish")
    workspace.script("poles-s2", "mistake error: there is no such environment")
    text = workspace.wait_for_exit(workspace.gala(), 1)
    assert "error: 1 of 3 runs have failed, 2 are done; the same command tries again" in text
    assert "error: poles-s2: there is no such environment" in text
    assert workspace.states() == {"poles-s1": "finished", "poles-s2": "failed", "poles-s3": "finished"}
    assert workspace.index()["runs"][1]["reason"] == "there is no such environment"

    workspace.script("poles-s2", "finish")
    workspace.wait_for_exit(workspace.gala(), 0)
    assert workspace.states()["poles-s2"] == "finished"


@pytest.mark.slow
def test_a_run_with_a_former_default_is_not_a_changed_one(workspace: Workspace) -> None:
    workspace.define("learners: 1", "learners: 2\n    algorithm: A3C")
    workspace.script("all", "finish")
    one_seed, epsilon = ("--set", "spec.matrix.seed=[1]"), "spec.base.hyperparameters.rmsPropEpsilon"
    workspace.wait_for_exit(workspace.gala(*one_seed, "--set", f"{epsilon}=0.1"), 0)
    assert "another definition" not in workspace.call(0, *one_seed, "--list")
    assert "rmsPropEpsilon 0.1 -> 0.0008" in workspace.call(0, *one_seed, "--set", f"{epsilon}=8.0e-4", "--list")


@pytest.mark.slow
def test_a_changed_definition_is_noticed(workspace: Workspace) -> None:
    workspace.script("all", "finish")
    workspace.wait_for_exit(workspace.gala("--set", "spec.matrix.seed=[1]"), 0)
    workspace.define("totalSteps: 1000", "totalSteps: 2000")
    text = workspace.call(2)
    assert "error: 1 of 3 runs exist with another definition; --force starts those over" in text
    assert "error: poles-s1: spec.totalSteps 1000 -> 2000" in text
    text = workspace.call(0, "--list")
    assert "0 done, 0 running, 3 left, 0 failed" in text
    assert "1 of them exist with another definition" in text
    assert "poles-s1 has spec.totalSteps 1000 -> 2000" in text
    assert len(workspace.events("poles-s1")) == 1, "nothing has been started"
    assert workspace.states() == {"poles-s1": "finished"}, "nothing has been written"

    workspace.wait_for_exit(workspace.gala("--force"), 0)
    assert "totalSteps: 2000" in (workspace.experiment / "poles-s1" / "galarun.yaml").read_text()
    text = workspace.wait_for_exit(workspace.gala("--force"), 0)
    assert "3 of them done already" in text, "--force restarts only the runs that changed"

    workspace.define("totalSteps: 1000", "totalSteps: 3000")
    workspace.script("all", "mistake error: there is no such environment")
    assert "3 of 3 runs have failed" in workspace.wait_for_exit(workspace.gala("--force"), 1)
    assert set(workspace.states().values()) == {"failed"}
    # A run keeps its new document if its learner was seen training before it failed.
    kept = [file.read_text() for file in workspace.experiment.glob("poles-s*/galarun.yaml")]
    assert not any("totalSteps: 2000" in text for text in kept), "those were of another definition"


@pytest.mark.slow
def test_a_run_past_its_deadline_resumes_with_a_longer_one(workspace: Workspace) -> None:
    workspace.define("backoffLimit: 0", "backoffLimit: 0, activeDeadlineSeconds: 1")
    assert "activeDeadlineSeconds: the run has used up its 1 s; raise it to resume" in workspace.wait_for_exit(
        workspace.gala("--set", "spec.matrix.seed=[1]"), 1
    )
    workspace.define("backoffLimit: 0", "backoffLimit: 0, activeDeadlineSeconds: 300")
    workspace.script("all", "finish")
    workspace.wait_for_exit(workspace.gala("--set", "spec.matrix.seed=[1]"), 0)
    assert workspace.states() == {"poles-s1": "finished"}


@pytest.mark.processes
def test_a_definition_from_a_pipe_is_kept_like_any_other(workspace: Workspace) -> None:
    workspace.script("all", "finish")
    text = DEFINITION.replace("1..3", "1")
    definition = workspace.folder / "poles.yaml"
    definition.unlink()
    os.mkfifo(definition)
    process = workspace.gala()
    definition.write_text(text)
    workspace.wait_for_exit(process, 0)
    assert yaml.safe_load((workspace.experiment / "experiment.yaml").read_text()) == yaml.safe_load(text)


@pytest.mark.slow
def test_more_seeds_add_runs_and_fewer_leave_them(workspace: Workspace) -> None:
    workspace.script("all", "finish")
    workspace.wait_for_exit(workspace.gala("--set", "spec.matrix.seed=[1, 2]"), 0)
    workspace.wait_for_exit(workspace.gala(), 0)
    assert [len(workspace.events(f"poles-s{seed}")) for seed in (1, 2, 3)] == [1, 1, 1]
    workspace.wait_for_exit(workspace.gala("--set", "spec.matrix.seed=[2]"), 0)
    assert all((workspace.experiment / f"poles-s{seed}/run.json").is_file() for seed in (1, 3))
    assert list(workspace.states()) == ["poles-s2"]


@pytest.mark.processes
def test_concurrent_runs_are_announced_and_get_separate_cores(workspace: Workspace) -> None:
    process = workspace.gala("--jobs", "2")
    workspace.wait_for_start("poles-s1", "poles-s2")
    cores = [os.sched_getaffinity(workspace.events(run)[0]["pid"]) for run in ("poles-s1", "poles-s2")]
    if len(os.sched_getaffinity(0)) > 1:
        assert not cores[0] & cores[1]
    assert not workspace.events("poles-s3")
    workspace.script("all", "finish")
    text = workspace.wait_for_exit(process, 0)
    assert "up to 2 runs share this machine" in text
    assert [run["sideBySide"] for run in workspace.index()["runs"]] == [2, 2, 2]


def test_a_listing_touches_nothing(workspace: Workspace) -> None:
    text = workspace.call(0, "--list")
    assert "poles-s3" in text
    assert "3 runs, 3,000 steps in total: 0 done, 0 running, 3 left, 0 failed; figures: curves" in text
    assert not workspace.experiment.exists()


@pytest.mark.processes
def test_only_one_command_works_in_a_folder(workspace: Workspace) -> None:
    process = workspace.gala()
    workspace.wait_for_start("poles-s1")
    assert "another gala experiment is running" in workspace.call(2)
    process.send_signal(signal.SIGINT)
    workspace.wait_for_exit(process, 130)


@pytest.mark.processes
def test_a_locked_run_is_waited_for_with_one_message(workspace: Workspace) -> None:
    workspace.script("all", "finish")
    (workspace.experiment / "poles-s1").mkdir(parents=True)
    other = RunDirectory(workspace.experiment / "poles-s1")
    assert other.acquire()
    log = workspace.folder / "log.txt"
    with log.open("w") as file:
        process = workspace.gala("--set", "spec.matrix.seed=[1]", stdout=file)
        workspace.eventually(lambda: "0 of 1 runs done" in log.read_text())
        other.release()
        assert process.wait(120) == 0
    text = log.read_text()
    assert text.count("poles-s1: another gala run is using its folder; waiting") == 1
    assert text.index("using its folder") < text.index("0 of 1 runs done") < text.index("poles-s1 starts")


@pytest.mark.processes
def test_a_terminal_gets_a_table(workspace: Workspace) -> None:
    controller, terminal = pty.openpty()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "100", "LINES": "30"}
    workspace.define("1..3", "1, 2")
    process = workspace.gala(stdout=terminal, stderr=terminal, env=environment)
    os.close(terminal)
    seen = b""
    while b"poles-s1: 0 of 1,000 steps" not in seen:
        seen += os.read(controller, 65536)
    workspace.script("all", "finish")
    with contextlib.suppress(OSError):
        while chunk := os.read(controller, 65536):
            seen += chunk
    os.close(controller)
    assert process.wait(120) == 0
    assert b"poles: 2 runs" in seen
    assert b"2 of 2 runs done" in seen


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--small"], "error: spec.small: is not defined"),
        (["--small", "--toy"], "error: --small and --toy: choose one"),
        (["--namespace", "x"], "require --cluster"),
        (["--set", "spec.base.totalSteps=0"], "error: spec.base.totalSteps: must be at least 1, got 0"),
    ],
)
def test_mistakes_are_one_line_each(workspace: Workspace, arguments: list[str], expected: str) -> None:
    text = workspace.call(2, *arguments)
    assert expected in text
    assert "Traceback" not in text
    assert not workspace.experiment.exists()


@pytest.mark.slow
def test_notices_are_shown_once_and_a_model_without_a_score_is_named(workspace: Workspace) -> None:
    workspace.define("1..3", "1..2")
    workspace.script("all", 'status {"notices": ["no episode ends"]}')
    card = {"evaluation": {}, "evaluationError": "every episode failed", "notices": ["no episode ends", "masks apply"]}
    (workspace.folder / "runs" / "fake-card").write_text(json.dumps(card))
    screen = workspace.folder / "screen"
    with screen.open("w") as stdout:
        process = workspace.gala(stdout=stdout)
    workspace.eventually(lambda: "poles-s1: notice: no episode ends" in screen.read_text())
    workspace.script("all", "finish")
    assert process.wait() == 1
    text = screen.read_text()
    assert [text.count(notice) for notice in card["notices"]] == [1, 1]
    assert "the final model is saved, but has no score: every episode failed" in text
