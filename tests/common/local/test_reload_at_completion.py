"""A change that arrives as the last learner exits is either applied or refused, never lost."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from fake_gala import FAKE_WORKER
from gala import local
from gala.errors import UsageError
from gala.local.admission import amend
from gala.plan import plan
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory, RunRecord
from gala.spec import RunSpec
from local_machine import Machine
from local_run import a_run

CARD = '{"evaluation": {"greedy": {"meanReturn": 1}}}'
FINALIZE = f"import os, sys; os.chdir(sys.argv[1]); os.mkdir('final'); open('final/card.json', 'w').write({CARD!r})"


@pytest.mark.processes
def test_a_change_at_the_last_moment_is_applied(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    write_record, changed = RunDirectory.write_record, a_run(learners=1, totalSteps=2_000_000)

    def amended_just_before(directory: RunDirectory, record: RunRecord) -> None:
        if record.is_ending and directory.read_planned_spec().total_steps < 2_000_000:
            directory.write_run(changed)
        write_record(directory, record)

    monkeypatch.setattr(RunDirectory, "write_record", amended_just_before)
    monkeypatch.setattr(summaries, "write_report", lambda directory: (None, "not in this test"))
    machine.script("all", "finish")
    commands = local.Commands(worker=FAKE_WORKER, finalize=(sys.executable, "-c", FINALIZE), check=())
    assert local.start(a_run(learners=1, totalSteps=1_000_000), output=machine.run.parent, commands=commands) == 0
    assert RunDirectory(machine.run).read_planned_spec().total_steps == 2_000_000
    assert len(machine.events(0, "finished")) == 2


def test_a_change_is_refused_if_the_run_ends_while_it_is_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, run = RunDirectory(tmp_path), a_run()
    directory.write_run(run)
    directory.write_plan(plan(run))
    directory.write_record(RunRecord(uid="uid", state="running", start_time=1.0))
    planned = RunDirectory.read_planned_spec

    def as_the_end_begins(directory: RunDirectory) -> RunSpec:
        directory.write_record(RunRecord(uid="uid", state="running", start_time=1.0, is_ending=True))
        return planned(directory)

    monkeypatch.setattr(RunDirectory, "read_planned_spec", as_the_end_begins)
    with pytest.raises(UsageError, match="run pole has finished training and is being evaluated"):
        amend(directory, a_run(learners=4), force=False, asked=())
    assert directory.read_run() == run
