"""Two real learners of GALA-SAC run as pods without volumes do, with a real S3 server."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from gala import names, storage
from gala.formats import conventions, replay_files
from pod_access import POD_VARIABLES
from replay_parts import DIAL, count_steps, read_loaded_steps
from waiting import eventually
from worker_harness import WorkerHarness

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]


def test_a_replaced_pod_takes_its_neighbours_state_and_its_own_stored_buffer(s3, tmp_path, monkeypatch):
    WorkerHarness(tmp_path, monkeypatch).write_plan(**DIAL, checkpoint={"everySteps": 100}, storage={"uri": s3.uri})
    conventions.mark_new_run(tmp_path)
    store = storage.open_store(f"{s3.uri}/led")

    def start(rank, incarnation):
        folder = tmp_path / f"pod-{rank}-{incarnation}"
        variables = {
            names.ENV_RANK: str(rank),
            names.ENV_INCARNATION: str(incarnation),
            names.ENV_PLAN_FILE: str(tmp_path / "plan.json"),
            names.ENV_OUTPUT_DIR: str(folder),
            names.ENV_HOLD: "600",
            **POD_VARIABLES,
            "PYTHONPATH": str(Path(__file__).parents[2] / "support/environments"),
        }
        process = subprocess.Popen([sys.executable, "-P", "-m", "gala_worker"], env=os.environ | variables)
        pods.callback(process.wait)
        pods.callback(process.kill)
        return process, folder / f"learner-{rank}/log.txt"

    def count_stored(rank):
        return count_steps(filter(replay_files.is_part, storage.RunFiles(store, f"learner-{rank}").files))

    with contextlib.ExitStack() as pods:
        start(0, 1)
        killed, _ = start(1, 1)
        eventually(lambda: count_stored(1), 600, pause=0.5)
        killed.kill()
        killed.wait()
        stored, steps = count_stored(1), count_stored(0)
        eventually(lambda: count_stored(0) > steps + 100, 600, pause=0.5)  # its neighbour is ahead of all that it saved
        _, log = start(1, 2)
        eventually(lambda: log.exists() and read_loaded_steps(log.read_text()), 600, pause=0.5)
        assert "joined at" in log.read_text()
        assert read_loaded_steps(log.read_text())[0] >= stored
