"""Tests of `make benchmark-gpu`: its arithmetic, its handling of rows that fail, and a small run on the CPU."""

import argparse
import importlib
import json
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

PROGRAM = Path(__file__).parents[2] / "benchmarks" / "gpu" / "gpu_table.py"


@pytest.fixture
def table(monkeypatch):
    monkeypatch.syspath_prepend(PROGRAM.parent)
    return importlib.import_module("gpu_table")


def test_the_table_leaves_out_the_start_and_shows_fallbacks_and_absences(table):
    def records(*rows):
        keys = ("time", "steps", "gradientSteps")
        return [dict(zip(keys, row, strict=True)) | {"timeShares": {"learning": 0.75, "gossip": 0.0}} for row in rows]

    early = records((0, 0, 0), (5, 1, 1), (10, 2, 2), (15, 100, 10), (20, 5100, 60))
    late = records((4, 0, 0), (9, 1, 1), (14, 50, 5), (24, 5050, 55))
    assert table.results.select_window([early, late[:-1]], 2) == []
    logs = [
        "mode: whole rollouts; GPU with CUDA graphs\nmode: whole rollouts; GPU, partly eager (act: differs; a wait)",
        "mode: whole rollouts, lockstep (the policy sees images; so)",
    ]
    result = table.results.summarise(table.results.select_window([early, late], 2))
    result |= {"row": "a", "mode": table.results.describe_modes(logs), "gpuUse": 0.5}
    lines = table.results.format_table([result, {"row": "b", "note": "needs a GPU"}]).splitlines()
    assert [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[:1] + lines[2:]] == [
        ["row", "steps/s", "gradient steps/s", "GPU", "time, %", "mode", "note"],
        ["a", "1,500", "15", "50%", "learning 75", "GPU, partly eager (act: differs; a wait) / CPU", ""],
        ["b", "", "", "", "", "", "needs a GPU"],
    ]


@pytest.mark.parametrize(("second", "seconds"), [(None, None), (16.0, None), (17.0, 31)])
def test_a_race_ends_when_the_mean_of_all_learners_reaches_the_goal(table, second, seconds):
    learners = [[{"time": 130, "steps": 5, "recentReturn": 19.0}], [{"time": 131, "steps": 6, "recentReturn": second}]]
    assert table.results.summarise_race(learners, 18, began=100).get("goalSeconds") == seconds


@pytest.mark.parametrize(
    ("end", "limit", "note"), [("exit 3", 60, "exited with code 3"), ("wait", 1, "stopped at the limit of 1 s")]
)
def test_a_row_that_crashes_or_hangs_shows_its_log_and_leaves_no_process(table, end, limit, note):
    plan = importlib.import_module("contenders").LaunchPlan
    row = table.Row("a", lambda folder: plan([["sh", "-c", f"sleep 600 & echo $!; {end}"]], [folder / "records"]))
    result = table.measure(row, argparse.Namespace(seconds=0.5, warm_up=0, race=None, limit=limit), None)
    assert result["note"] == note
    (child,) = map(int, result["log"])
    processes = [each for each in psutil.process_iter() if each.pid == child]
    assert all(each.status() == psutil.STATUS_ZOMBIE for each in psutil.wait_procs(processes, timeout=2)[1])


@pytest.mark.processes
def test_a_small_table_comes_from_real_runs(tmp_path):
    rows = ["pong-emulators", "pong-gala-1-eager", "pong-gala-1-graphs", "drones-gala", "sac-gala-one-core"]
    options = ["--device=cpu", "--seconds=2", "--warm-up=0", "--set=spec.seed=2", f"--json={tmp_path / 'rows'}"]
    done = subprocess.run([sys.executable, PROGRAM, *options, "--only", *rows], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert [line.split()[1] for line in done.stdout.splitlines()[-len(rows) :]] == rows
    emulators, pong, graphs, drones, sac = map(json.loads, (tmp_path / "rows").read_text().splitlines())
    assert graphs["note"] == "needs a GPU"
    assert emulators["stepsPerSecond"] > 0
    assert sac["gradientStepsPerSecond"] > 0
    for run in (pong, drones, sac):
        assert run["mode"] == "CPU"
        assert min(run["stepsPerSecond"], run["cores"], run["startSeconds"], run["timeShares"]["learning"]) > 0
