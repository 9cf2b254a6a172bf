"""A function call in a child process."""

import multiprocessing
import os
import signal

import pytest

from gala_worker.system.processes.child_process import call_in_child

# Earlier tests may have left threads in this process. The children here take no lock that those could hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork.. may lead to deadlocks:DeprecationWarning")


@pytest.mark.parametrize("start_method", ["fork", "spawn"])
def test_the_result_comes_from_another_process_that_has_ended(start_method):
    pid = call_in_child(os.getpid, start_method=start_method, timeout_seconds=50)
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_a_child_that_dies_is_an_error():
    with pytest.raises(ChildProcessError, match="its process ended"):
        call_in_child(lambda: os._exit(3), start_method="fork", timeout_seconds=50)


def test_a_child_that_hangs_is_killed():
    before = set(multiprocessing.active_children())
    with pytest.raises(ChildProcessError, match="no response"):
        call_in_child(signal.pause, start_method="fork", timeout_seconds=0.05)
    assert set(multiprocessing.active_children()) <= before
