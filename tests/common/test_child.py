"""A function call in a child process."""

import os
import pkgutil
import signal
import subprocess
import sys
from contextlib import closing

import psutil
import pytest

from gala.processes.child import Child, ChildDied, ChildTimedOut, receive_from_parent, send_to_parent
from waiting import eventually

# Earlier tests may have left threads in this process. The children here take no lock that those could hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork.. may lead to deadlocks:DeprecationWarning")


@pytest.mark.parametrize("fork", [True, False])
def test_the_result_comes_from_another_process_that_has_ended(fork):
    pid = Child.call(os.getpid, fork=fork, timeout_seconds=250)
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_a_new_interpreter_has_the_given_variables_folder_and_import_path(tmp_path, capfd):
    (tmp_path / "sitecustomize.py").write_text("print('a greeting', flush=True)")
    (tmp_path / "late").mkdir()
    (tmp_path / "late/found.py").write_text("import os\nPLACE = os.getcwd(), os.environ['COLOUR']")
    variables = os.environ | {"COLOUR": "red", "PYTHONPATH": str(tmp_path)}
    options = {"variables": variables, "directory": tmp_path, "import_path": [*sys.path, "late"], "is_quiet": True}
    assert Child.call(pkgutil.resolve_name, "found:PLACE", timeout_seconds=250, **options) == (str(tmp_path), "red")
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("call", "options", "reason"),
    [
        ((os._exit, 3), {"fork": True}, "exit code 3"),
        ((signal.raise_signal, signal.SIGKILL), {"fork": True}, "signal 9"),
        ((int, "many"), {"is_quiet": True}, "ValueError: invalid literal"),
    ],
)
def test_a_child_that_dies_is_an_error_with_its_reason(call, options, reason):
    with pytest.raises(ChildDied, match=reason) as raised:
        Child.call(*call, timeout_seconds=250, **options)
    assert raised.value.reason.startswith(reason)


def test_a_child_that_hangs_is_killed_with_its_descendants():
    def start_server_and_hang():
        send_to_parent((os.getpid(), subprocess.Popen(["sleep", "600"], start_new_session=True).pid))
        signal.pause()

    def has_ended(process):
        try:
            return process.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    with closing(Child(start_server_and_hang, fork=True)) as child:
        processes = list(map(psutil.Process, child.receive(250)))
        with pytest.raises(ChildTimedOut, match="no response"):
            child.receive(0.05)
        eventually(lambda: all(map(has_ended, processes)))


def test_closing_unwinds_a_child_that_waits_for_a_message(tmp_path):
    def double():
        try:
            while True:
                send_to_parent(2 * receive_from_parent())
        finally:
            (tmp_path / "closed").touch()

    with closing(Child(double, fork=True)) as child:
        child.send(21)
        assert child.receive(250) == 42
        child.close(250)
    assert (child.exit_code, (tmp_path / "closed").exists()) == (0, True)
