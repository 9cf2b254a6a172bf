"""The fork server of `gala run`: a fork behaves like a new process, and a new interpreter stands in where it cannot."""

from __future__ import annotations

import contextlib
import json
import math
import os
import signal
import sys
import time
from pathlib import Path

import psutil
import pytest

from gala import names
from gala.local.forks import RUN_MODULE, start_fork_server
from gala.local.preparation import SHORT_RUN_STEPS
from gala.local.process import WorkerProcess, kill_orphans
from gala.processes.signals import Interrupts
from gala.support.cores import available_cores
from local_machine import alive
from waiting import eventually

pytestmark = pytest.mark.processes

PROBE = """
import json, os, sys
state = {"pid": os.getpid(), "parent": os.getppid(), "group": os.getpgrp(), "input": sys.stdin.read()}
state |= {"arguments": sys.argv[1:], "variables": dict(os.environ), "is_forked": "gala_worker.learner" in sys.modules}
if state["is_forked"]:
    import numpy, random, torch
    state |= {"draws": [numpy.random.rand(), torch.rand(1).item(), random.random()], "threads": torch.get_num_threads()}
print(json.dumps(state), file=sys.stderr)
sys.exit(7)
"""


@contextlib.contextmanager
def serving(folder: Path, **variables: str):
    """Yield a function that runs `PROBE`, with `folder` first on the import path, and returns what it has found."""
    (folder / "probe.py").write_text(PROBE)
    environment = {"PYTHONPATH": str(folder), names.ENV_FORK_SERVER: "1"}

    def probe(**more: str) -> dict:
        process = WorkerProcess([*RUN_MODULE, "probe", "a b"], environment | more, folder / "log", fork_server=server)
        assert process.wait() == 7, process.last_lines()
        state = json.loads(process.last_line())
        assert (state["pid"], state["group"], state["parent"]) == (process.pid, process.pid, os.getpid())
        assert (state["arguments"], state["input"]) == (["a b"], "")
        assert state["variables"].items() >= more.items()
        return state

    with Interrupts() as interrupts, contextlib.closing(start_fork_server(environment | variables, None)) as server:
        server.wait_until_ready(interrupts, math.inf)
        yield probe


def is_forked(pid: int) -> bool:
    return names.FORK_SERVER_OPTION.encode() in Path(f"/proc/{pid}/cmdline").read_bytes()


def test_a_fork_has_its_own_variables_and_random_numbers(tmp_path, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS")
    with serving(tmp_path, OMP_NUM_THREADS="1") as probe:
        first, second = (probe(OMP_NUM_THREADS="1", GALA_RANK=each, CUDA_VISIBLE_DEVICES=each) for each in "01")
        assert all(one != other for one, other in zip(first["draws"], second["draws"], strict=True))
        assert first["threads"] == 1
        assert not probe(OMP_NUM_THREADS="2")["is_forked"], "it is read at import"


def test_a_shadowed_library_is_that_of_the_run_and_its_warnings_are_logged(tmp_path):
    (tmp_path / "tqdm.py").write_text("print('the tqdm of the run')\nraise ImportError")  # torch tries to import it
    with serving(tmp_path) as probe:
        assert probe()["is_forked"]
    assert (tmp_path / "log").read_text().startswith("the tqdm of the run\n")


@pytest.mark.parametrize(
    ("module", "program"),
    [
        ("sitecustomize", ""),
        ("tqdm", "import threading\nthreading.Timer(600, print).start()\nraise ImportError"),
        ("torch", "raise RuntimeError"),
    ],
    ids=["the user's code has run", "a thread runs", "an import fails"],
)
def test_nothing_is_forked_where_that_is_unsafe(tmp_path, module, program):
    (tmp_path / f"{module}.py").write_text(f"open({str(tmp_path / 'imported')!r}, 'w').close()\n{program}")
    with serving(tmp_path) as probe:
        assert (tmp_path / "imported").exists()
        assert not probe()["is_forked"]


def test_there_is_no_server_if_it_is_switched_off_or_on_another_system(monkeypatch):
    assert start_fork_server({names.ENV_FORK_SERVER: "0"}, None) is None
    monkeypatch.setattr(sys, "platform", "darwin")
    assert start_fork_server({names.ENV_FORK_SERVER: "1"}, None) is None


DAEMON = """
import os, time
if __name__ == "__main__" and os.fork() == 0:
    os.setsid()
    print(os.getpid())
    time.sleep(600)
"""
COUNTED = """
import os
from slow_pole import *
with open(os.environ["IMPORTS"], "a") as file:
    print(os.getpid(), file=file)
"""


def test_what_the_fork_of_a_modules_server_leaves_behind_ends_with_that_server(tmp_path):
    (tmp_path / "daemon.py").write_text(DAEMON)
    environment = {"PYTHONPATH": str(tmp_path), names.ENV_FORK_SERVER: "1"}
    with Interrupts() as interrupts, contextlib.closing(start_fork_server(environment, None, "daemon")) as server:
        server.wait_until_ready(interrupts, math.inf)
        process = WorkerProcess([*RUN_MODULE, "daemon"], environment, tmp_path / "log", fork_server=server)
        eventually(process.last_line)
        assert process.wait() == 0
        daemon = int(process.last_line())
        assert is_forked(daemon)
        assert "RuntimeWarning" not in process.log_tail(), "runpy warns of a module that is imported already"
    eventually(lambda: not alive(daemon))


@pytest.mark.skipif(available_cores() == 1, reason="nothing is started ahead on one core")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_the_final_evaluations_interpreter_waits_without_the_users_code_and_ends_with_the_launcher(
    live_run, tmp_path, number
):
    (tmp_path / "counted.py").write_text(COUNTED)
    spec = {"environment": {"id": "counted:SlowPole-v0", "simulators": 1}, "learners": 1, "worker": {"gpus": 0}}
    spec |= {"totalSteps": SHORT_RUN_STEPS, "evaluation": {"everySteps": 0}}
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "ahead"}, "spec": spec}
    variables = {"PYTHONPATH": str(tmp_path), "IMPORTS": str(tmp_path / "imports"), "STEP_SECONDS": "0.02"}
    run = live_run(document, env={names.ENV_FORK_SERVER: "1", **variables})
    run.until(lambda: run.status(0).get("steps"), "it trains")
    children = psutil.Process(run.process.pid).children()
    (server,) = (child for child in children if "gala_worker.finalize" in child.cmdline())
    run.process.send_signal(number)
    run.process.wait()
    eventually(lambda: not any(alive(child.pid) for child in children))
    assert str(server.pid) not in (tmp_path / "imports").read_text().split()


def test_forked_learners_are_restarted_outlive_the_server_and_end_with_the_launcher(live_run):
    spec = {"environment": {"id": "slow_pole:SlowPole-v0"}, "learners": 2, "totalSteps": 10**9, "worker": {"gpus": 0}}
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "forks"}, "spec": spec}
    run = live_run(document, env={names.ENV_FORK_SERVER: "1"})

    def pids() -> list[int]:
        return json.loads((run.directory / names.RUN_FILE).read_text())["workerPids"]

    def replace_learner_1() -> None:
        os.kill(killed := pids()[1], signal.SIGKILL)
        run.until(lambda: len(now := pids()) == 2 and now[1] != killed, "it is restarted")
        run.until(lambda: run.status(1).get("state") == "training", "it trains again")

    run.until(lambda: all(run.status(rank).get("steps") for rank in (0, 1)), "both train")
    first = pids()[0]
    replace_learner_1()
    assert "learner 1 was killed by signal 9" in run.log.read_text()
    assert all(map(is_forked, pids()))

    children = map(int, Path(f"/proc/{run.process.pid}/task/{run.process.pid}/children").read_text().split())
    (server,) = (pid for pid in children if pid not in pids() and is_forked(pid))
    os.kill(server, signal.SIGKILL)
    replace_learner_1()
    assert (pids()[0], is_forked(first), is_forked(pids()[1])) == (first, True, False)

    workers = pids()
    os.kill(run.process.pid, signal.SIGKILL)
    began = time.monotonic()
    kill_orphans(workers, {names.ENV_OUTPUT_DIR: str(run.directory)}, 120)
    assert time.monotonic() - began < 120, "they end by themselves"
    assert not alive(first), "the next launcher recognises a fork and waits for it"
    eventually(lambda: not any(map(alive, workers)))
    assert list((run.directory / "learner-0" / names.CHECKPOINTS_DIRECTORY).glob("step-*"))
