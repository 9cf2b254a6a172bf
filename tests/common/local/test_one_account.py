"""The terminal, `gala status`, the dashboard and the report agree on a run's state, duration and restarts."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from gala import TrainingRun
from gala.dashboard.folders import FolderSource
from gala.run_folder.rundir import CHECKSUMS_FILE
from gala.run_folder.snapshot import format_status
from local_machine import Machine
from report_page import write
from synthetic_run import SyntheticRun

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]


def count_restarts(folder: Path) -> list[int]:
    """Return the column of `gala status`."""
    return [int(it) for it in re.findall(r"^\d+ +- .*? (\d+)(?: +learner .*)? *$", format_status(folder), re.MULTILINE)]


def test_restarts_outlast_a_resume_and_the_end_and_every_view_has_one_duration(
    machine: Machine, tmp_path: Path
) -> None:
    for restarts, code in ((1, 143), (2, 0)):
        machine.script(1, "crash")
        launcher = machine.gala()
        machine.eventually(lambda crashes=restarts: len(machine.events(1, "crashed")) == crashes)
        machine.script(1)
        machine.wait_for_start(1, times=2 * restarts)
        machine.eventually(lambda expected=restarts: count_restarts(machine.run) == [0, expected])
        if code:
            launcher.terminate()
        else:
            machine.script(1, "finish")
            machine.script("all", "finish")
        terminal = machine.wait_for_exit(launcher, code)
        assert count_restarts(machine.run) == [0, restarts]
    (row,), page = FolderSource([machine.run]).list_runs(), write(tmp_path, machine.run).text
    assert f"steps in {row.duration}." in terminal
    assert f"Time {row.duration} Learners with records" in page
    assert "2 restarts" in page


def test_the_duration_is_the_launchers_and_not_that_of_the_train_records(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=1, seconds=13)
    run.update("run.json", wallSeconds=35.6)
    assert FolderSource([run.directory]).list_runs()[0].duration == "36 s"
    assert "Time 36 s" in write(tmp_path, run).text


@pytest.mark.parametrize(("state", "in_python"), [("Interrupted", "stopped"), ("Fetched", "running")])
def test_a_run_without_its_launcher_has_one_state(tmp_path: Path, state: str, in_python: str) -> None:
    run = SyntheticRun(tmp_path, learners=1, seconds=10, finished=False)
    run.write(CHECKSUMS_FILE, json.dumps({}))  # the killed launcher had resumed such a copy
    run.update("run.json", workerPids=[4_000_000] * (state == "Interrupted"))
    page = write(tmp_path, run).text
    assert f"{state} started" in page
    assert "0 stopped" in page
    assert "reporting" not in page
    assert format_status(run.directory).startswith(f"pong: {state}")
    assert FolderSource([run.directory]).list_runs()[0].state == state
    assert TrainingRun(run.directory).state == in_python


def test_a_run_of_an_earlier_release_has_its_restarts_in_status_and_report(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=2, seconds=100, crash=(1, 20, 40))
    assert count_restarts(run.directory) == [0, 1]
    assert "2 of 2 1 restart" in write(tmp_path, run).text
