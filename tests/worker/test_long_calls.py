"""A checkpoint that another thread writes during a simulator's call never overlaps the learner's own work."""

import itertools
import threading
from unittest import mock

import pytest

from gala_worker.learner import long_calls
from gala_worker.system.lifecycle import stop_signals
from gala_worker.system.lifecycle.stop_flag import StopFlag
from waiting import PATIENCE_SECONDS, eventually


@pytest.fixture
def calls(monkeypatch):
    """They are watched, after a stop request."""
    monkeypatch.setattr(long_calls, "SAVE_SECONDS", 0)
    monkeypatch.setattr(long_calls, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(stop_signals, "is_owner", lambda: True)
    monkeypatch.setattr(stop_signals, "listen", lambda: None)
    (stop := StopFlag()).set(3600)
    made = long_calls.LongCalls(stop)
    with made.watching(pytest.fail):
        yield made


def test_a_step_that_returns_during_the_checkpoint_waits_for_it(calls):
    has_begun, has_gone_on, overlaps = threading.Event(), threading.Event(), []

    def save():
        has_begun.set()
        overlaps.append(has_gone_on.wait(0.1))

    calls.save = save
    assert calls.call(has_begun.wait, PATIENCE_SECONDS)
    has_gone_on.set()
    assert overlaps == [False]


def test_nothing_is_saved_between_calls(calls):
    calls.call(int)
    calls.save = (is_saved := threading.Event()).set
    assert not is_saved.wait(0.1)


def test_a_checkpoint_that_fails_leaves_the_step_alone(calls, caplog):
    has_begun = threading.Event()

    def save():
        has_begun.set()
        raise ValueError("another thread's database")

    calls.save = save
    assert calls.call(has_begun.wait, PATIENCE_SECONDS)
    assert "another thread's database" in caplog.text


def test_a_stop_lets_a_simulators_call_of_35_seconds_end(monkeypatch):
    monkeypatch.setattr(long_calls, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(long_calls, "stop_signals", mock.Mock())
    monkeypatch.setattr(long_calls, "signal", signals := mock.Mock())
    clock = mock.Mock(side_effect=itertools.chain([0], itertools.repeat(35)))
    monkeypatch.setattr(long_calls, "time", mock.Mock(monotonic=clock))
    calls = long_calls.LongCalls(mock.Mock(is_set=lambda: True, seconds_left=lambda: 54))
    calls.save = mock.Mock()

    with calls.watching(end_process := mock.Mock()):
        calls.call(eventually, lambda: clock.call_count > 3 or end_process.called)

    assert (calls.save.call_count, signals.pthread_kill.called, end_process.called) == (1, False, False)
