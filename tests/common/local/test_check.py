"""The start of `gala run`: the environment check, the conventions of a new run, and the hooks for Python callers."""

from __future__ import annotations

import json
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from gala import local, names
from gala.display.table import RunSnapshot
from gala.errors import SimulatorError
from gala.formats import conventions
from local_machine import FAKE_GALA, Machine, alive
from local_run import a_run

WORKER = (sys.executable, str(FAKE_GALA.with_name("fake_worker.py")))
REFUSE = """
import json, sys
print("an environment's chatter", file=sys.stderr)
print(json.dumps({"error": json.load(sys.stdin)["environment"]["id"] + " is broken", "warnings": []}))
sys.exit(2)
"""
HANG = "import os, time\nopen('pid.new', 'w').write(str(os.getpid()))\nos.rename('pid.new', 'pid')\ntime.sleep(600)"


def set_check(machine: Machine, program: str) -> None:
    (machine.folder / "fake-check.py").write_text(program)


def contents(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


def finish_a_run(machine: Machine) -> None:
    machine.script("all", "finish")
    machine.wait_for_exit(machine.gala(), 0)


@pytest.mark.processes
def test_a_refused_environment_is_one_line_and_leaves_no_folder(machine: Machine) -> None:
    set_check(machine, REFUSE)
    assert machine.wait_for_exit(machine.gala("--output", "new/runs"), 2) == "error: CartPole-v1 is broken\n"
    assert not (machine.folder / "new").exists()


@pytest.mark.processes
def test_a_refused_environment_leaves_an_earlier_run_as_it_was(machine: Machine) -> None:
    finish_a_run(machine)
    before = contents(machine.run)
    set_check(machine, REFUSE)
    assert "is broken; the previous run has been restored" in machine.wait_for_exit(machine.gala("--force"), 2)
    assert contents(machine.run) == before
    commands = local.Commands(worker=WORKER, check=(sys.executable, "fake-check.py"))
    longer = a_run(environment={"id": "CartPole-v1", "simulators": 4}, totalSteps=2_000_000)
    with pytest.raises(SimulatorError, match="is broken"):
        local.start(longer, output=machine.run.parent, commands=commands, files={"code.pkl": b"new"})
    assert contents(machine.run) == before


@pytest.mark.processes
def test_ctrl_c_ends_the_check_and_leaves_no_folder(machine: Machine) -> None:
    set_check(machine, HANG)
    launcher = machine.gala()
    machine.eventually((machine.folder / "pid").exists)
    assert "is starting; try again" in machine.call("--learners", "3")[2]
    launcher.send_signal(signal.SIGINT)
    assert "stopped before training began" in machine.wait_for_exit(launcher, 130)
    assert not alive(int((machine.folder / "pid").read_text()))
    assert not machine.run.parent.exists()


@pytest.mark.parametrize(
    ("program", "words"),
    [(HANG, "did not finish within 0.5 s"), ("import os\nos.kill(os.getpid(), 9)", "was killed by signal 9")],
    ids=["hangs", "crashes"],
)
@pytest.mark.processes
def test_a_check_without_a_result_is_reported_and_the_learners_start(
    machine: Machine, program: str, words: str
) -> None:
    set_check(machine, program)
    if program is HANG:
        (machine.folder / "fake-hurry").touch()
    machine.script("all", "finish")
    assert f"the environment check {words}" in machine.wait_for_exit(machine.gala("--learners", "1"), 0)


@pytest.mark.processes
def test_a_warning_is_shown_once_and_a_change_to_an_active_run_is_not_checked(machine: Machine) -> None:
    set_check(machine, """print('{"error": null, "warnings": ["mission is left out"]}')""")
    (machine.folder / "fake-card").write_text(json.dumps({"notices": ["mission is left out"]}))
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    set_check(machine, REFUSE)
    assert "sent to its launcher" in machine.wait_for_exit(machine.gala("--learners", "1"), 0)
    machine.script("all", "finish")
    assert machine.wait_for_exit(launcher, 0).count("notice: mission is left out\n") == 1


def test_a_custom_trainer_is_not_checked(machine: Machine) -> None:
    set_check(machine, REFUSE)
    machine.script("all", "finish")
    machine.wait_for_exit(machine.gala("--set", "spec.algorithm=GALA", "--set", "spec.trainer.id=mine:Custom"), 0)


@pytest.mark.slow
def test_only_a_new_or_forced_run_gets_the_current_conventions(machine: Machine) -> None:
    finish_a_run(machine)
    assert conventions.read(machine.run) == conventions.CURRENT
    (machine.run / names.CONVENTIONS_FILE).unlink()
    assert "resumes" in machine.wait_for_exit(machine.gala("--set", "spec.totalSteps=2000000"), 0)
    assert conventions.read(machine.run) == conventions.ORIGINAL
    machine.wait_for_exit(machine.gala("--force"), 0)
    assert conventions.read(machine.run) == conventions.CURRENT


@pytest.mark.slow
def test_python_spellings_in_kwargs_are_refused_unless_the_run_has_trained_with_them(machine: Machine) -> None:
    option = ("--set", "spec.environment.kwargs.limit=None")
    code, _, error = machine.call(*option)
    assert code == 2
    assert all(word in error for word in ("spec.environment.kwargs.limit", "null"))
    assert not machine.run.exists()
    launcher = machine.gala("--set", "spec.environment.kwargs.limit='None'")
    machine.wait_for_start(0, 1)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
    machine.script("all", "finish")
    assert "pole resumes" in machine.wait_for_exit(machine.gala(*option), 0)


@pytest.mark.processes
def test_a_caller_on_another_thread_passes_files_and_variables_and_stops_the_run(machine: Machine) -> None:
    class Pruned(OSError):
        """Not to be taken for an I/O error of the launcher."""

    def on_progress(snapshot: RunSnapshot) -> None:
        if snapshot.num_active:
            raise Pruned

    check = "import os, shutil\nshutil.copy(os.environ['GALA_OUTPUT_DIR'] + '/code.pkl', os.environ['GALA_COPY'])"
    options: dict[str, Any] = {
        "output": machine.run.parent,
        "console": Console(quiet=True),
        "commands": local.Commands(worker=WORKER, check=(sys.executable, "-c", check)),
        "intervals": local.LauncherIntervals(tick=0.02, poll=0.05),
    }
    with ThreadPoolExecutor() as pool, pytest.raises(Pruned):
        pool.submit(
            local.start,
            a_run(learners=1),
            files={"code.pkl": b"classes"},
            environment={"GALA_COPY": "copy"},
            on_progress=on_progress,
            **options,
        ).result()
    assert (machine.folder / "copy").read_bytes() == b"classes"
    assert machine.events(0, "stopped")[0]["env"]["GALA_COPY"] == "copy"
    assert machine.record()["state"] == "stopped"
