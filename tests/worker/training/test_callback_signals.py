"""A callback's own signal handlers."""

import os
import signal
import subprocess
import sys

import pytest

from gala import names
from worker_harness import WorkerHarness

HOOKS = """
import signal, sys

class SavesOnTerm:
    def on_start(self, learner):
        def handler(number, frame):
            checkpoints = len(list(learner.directory.glob("checkpoints/step-*")))
            with (learner.directory / "saved-on-term.txt").open("a") as file:
                print(number, checkpoints, file=file)
            previous(number, frame)
            sys.exit(0)

        previous = signal.signal(signal.SIGTERM, handler)

    def on_update(self, learner):
        signal.raise_signal(signal.SIGTERM)
"""


@pytest.mark.processes
def test_a_callbacks_handler_of_sigterm_runs_once_and_the_checkpoint_is_kept(tmp_path, monkeypatch):
    (tmp_path / "hooks.py").write_text(HOOKS)
    harness = WorkerHarness(tmp_path, monkeypatch)
    harness.write_plan(learners=1, callbacks=[{"id": "hooks:SavesOnTerm"}])
    variables = {
        names.ENV_RANK: "0",
        names.ENV_PLAN_FILE: str(tmp_path / "plan.json"),
        names.ENV_OUTPUT_DIR: str(harness.learner().parent),
    }

    command = [sys.executable, "-P", "-m", "gala_worker"]
    ended = subprocess.run(command, env=os.environ | variables, cwd=tmp_path, check=False)

    assert ended.returncode == 128 + signal.SIGTERM
    assert (harness.learner() / "saved-on-term.txt").read_text() == f"{signal.SIGTERM} 1\n"
