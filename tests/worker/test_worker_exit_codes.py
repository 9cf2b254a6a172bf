"""Exit codes and signal handling of `python -m gala_worker`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable

import pytest

from gala_worker import __main__
from gala_worker.learner import worker as module
from gala_worker.learner.worker import Worker
from gala_worker.system.config import WorkerConfig


def exit_code(monkeypatch: pytest.MonkeyPatch, worker: Callable[[WorkerConfig], Worker]) -> int:
    """Run the entry point with `worker` as its worker factory, and return the exit code."""
    monkeypatch.setattr(module, "Worker", worker)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    for name, value in {"GALA_RANK": "0", "GALA_PLAN_FILE": "plan.json", "GALA_OUTPUT_DIR": "out"}.items():
        monkeypatch.setenv(name, value)
    return __main__.main()


@pytest.mark.parametrize("code", [0, 2, None])
def test_sys_exit_inside_a_learner_is_a_crash_whatever_its_code(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, code: int | None
) -> None:
    def leave(config: WorkerConfig) -> Worker:
        sys.exit(code)

    assert exit_code(monkeypatch, leave) == 1
    assert "in leave" in caplog.text, "the traceback says where"


def test_a_crash_ends_stderr_with_the_whole_error_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def crash(config: WorkerConfig) -> Worker:
        raise ValueError("my simulator broke\n  see its manual")

    assert exit_code(monkeypatch, crash) == 1
    last = capsys.readouterr().err.splitlines()[-1]
    assert last.startswith(f"ValueError: my simulator broke see its manual ({__file__}:")


@pytest.mark.slow
def test_a_forked_child_dies_of_sigterm_although_the_learner_handles_it() -> None:
    program = """
import multiprocessing, signal, threading
from gala_worker import __main__
from gala_worker.learner import worker

class Forking:
    def __init__(self, config): ...
    def run(self):
        signal.raise_signal(signal.SIGTERM)
        child = multiprocessing.get_context("fork").Process(target=threading.Event().wait, daemon=True)
        child.start()
        child.terminate()
        child.join(20)
        print(child.exitcode, flush=True)
        child.kill()
    stop = print

worker.Worker = Forking
__main__.main()
"""
    environment = {**os.environ, "GALA_RANK": "0", "GALA_PLAN_FILE": "plan.json", "GALA_OUTPUT_DIR": "out"}
    command = [sys.executable, "-P", "-c", program]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert ended.stdout.split() == [str(-signal.SIGTERM)]
