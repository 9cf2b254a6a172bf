"""Collection of stop signals."""

from __future__ import annotations

import os
import resource
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from gala.local.completion import finalize
from gala.processes import signals
from gala.processes.signals import Interrupts
from gala.run_folder.rundir import RunDirectory


def send(*numbers: signal.Signals) -> None:
    for number in numbers:
        os.kill(os.getpid(), number)


class Clock:
    now = 100.0

    def monotonic(self) -> float:
        return self.now


def test_an_immediately_repeated_signal_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """timeout(1) sends SIGTERM to its child, and then to the group of both."""
    clock = Clock()
    monkeypatch.setattr(signals, "time", clock)
    with Interrupts() as interrupts:
        send(signal.SIGTERM, signal.SIGTERM)
        interrupts.wait(1.0)
        assert (interrupts.received, interrupts.is_repeated, interrupts.exit_code) == ([signal.SIGTERM], False, 143)
        clock.now += 0.4
        send(signal.SIGTERM)
        assert not interrupts.is_repeated
        clock.now += 0.2  # over half a second since the first signal; duplicates do not extend the window
        send(signal.SIGTERM)
        assert interrupts.is_repeated
        assert interrupts.exit_code == 143


def test_two_different_signals_are_two() -> None:
    with Interrupts() as interrupts:
        send(signal.SIGINT, signal.SIGTERM)
        assert interrupts.is_repeated
        assert interrupts.exit_code == 130


def test_ctrl_c_just_before_the_final_evaluation_interrupts_it(tmp_path: Path) -> None:
    evaluation = (sys.executable, "-c", "import signal; signal.alarm(20); signal.pause()")
    with Interrupts() as interrupts:
        send(signal.SIGINT)
        assert not finalize(
            RunDirectory(tmp_path), evaluation, {}, interrupts, on_progress=lambda progress: None, resume_command=""
        )


def test_waiting_works_in_a_process_with_over_1024_open_files() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for _ in range(1024):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        with Interrupts() as interrupts:
            send(signal.SIGTERM)
            interrupts.wait(1.0)
            assert interrupts.received == [signal.SIGTERM]
