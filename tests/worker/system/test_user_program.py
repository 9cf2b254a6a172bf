"""The arguments, the logging and the exit of a process that runs a user's code."""

import bdb
import os
import subprocess
import sys

import pytest

from gala.errors import SimulatorError, describe_exception
from gala_worker.system.user_code.user_modules import import_user_module

HOST = """
import atexit, logging
from gala_worker.system.lifecycle import slow_imports
from gala_worker.system.user_code import user_modules
from gala_worker.system.user_code import user_program
atexit.register(print, "a library's handler")
user_program.configure_logging(logging.INFO, "%(name)s: %(message)s")
user_program.host()
user_modules.import_user_module("spec.environment.id", "mine:Env")
slow_imports.EXIT_HANDLER_SECONDS = 0.5
slow_imports.exit_now(7, last_line="the error")
"""
MINE = """
import atexit, logging, tempfile, threading
logging.getLogger("mine").info("imported")
FILE, FOLDER = open("rows.csv", "w"), tempfile.TemporaryDirectory(prefix="scratch", dir=".")
FILE.write("row")
"""


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [False, True])
def test_the_exit_keeps_its_code_its_last_line_and_the_files_whatever_the_handlers_do(tmp_path, hangs):
    handler = "threading.Event().wait" if hangs else "lambda: 1 / 0"
    (tmp_path / "mine.py").write_text(f"{MINE}atexit.register({handler})")
    program = HOST if hangs else HOST.replace("0.5", "600")
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    first, *others, last = done.stderr.splitlines()
    assert (done.returncode, done.stdout, first, last) == (7, "", "mine: imported", "the error")
    assert ("abandoned" if hangs else "ZeroDivisionError") in "".join(others)
    assert (tmp_path / "rows.csv").read_text() == "row"
    assert any(tmp_path.glob("scratch*")) == hangs


@pytest.mark.slow
def test_a_lock_of_the_users_code_is_not_reported_as_leaked(tmp_path):
    (tmp_path / "mine.py").write_text("import multiprocessing\nLOCK = multiprocessing.RLock()")
    done = subprocess.run([sys.executable, "-c", HOST], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (7, "the error\n")


@pytest.mark.slow
def test_a_simulators_process_flushes_the_modules_files_and_repeats_nothing_of_its_parent(tmp_path):
    (tmp_path / "mine.py").write_text(f"{MINE}atexit.register(FILE.write, ', exit')")
    fork = """import mine, os
if os.fork() == 0:
    user_program.host()
    user_modules.import_user_module("spec.environment.id", "mine:Env")
    mine.FILE.write(", fork")
    slow_imports.exit_now(0)
os.wait()
"""
    program = HOST.replace("slow_imports.EXIT_HANDLER_SECONDS = 0.5\n", fork)
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=False).returncode == 7
    assert (tmp_path / "rows.csv").read_text() == "row, fork, exit"


def test_the_message_of_argparse_is_part_of_the_error(tmp_path, monkeypatch):
    (tmp_path / "needs_level.py").write_text(
        "import argparse\nparser = argparse.ArgumentParser()\nparser.add_argument('--level', required=True)\n"
        "parser.parse_args([])"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(SimulatorError, match=r"spec\.environment\.id.*required: --level.*parse_args.*level\.py:4"):
        import_user_module("spec.environment.id", "needs_level:Env")


@pytest.mark.slow
@pytest.mark.parametrize("call", ["breakpoint()", "import pdb; pdb.set_trace()"])
def test_a_breakpoint_in_a_fork_is_skipped_and_reported_once_by_the_parent(call):
    program = f"""import os, sys
from gala_worker.system.user_code import debugging
debugging.skip_breakpoints()
if os.fork() == 0:
    sys.stderr = sys.stdout
    {call}
    os._exit(5)
status = os.waitstatus_to_exitcode(os.wait()[1])
debugging.report_breakpoint(), debugging.report_breakpoint()
sys.exit(status)"""
    variables = os.environ | {"PYTHONBREAKPOINT": ""}
    done = subprocess.run([sys.executable, "-c", program], env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.count("<string>:6"), done.stderr.count("--debug")) == (5, 1, 1)


def test_another_debugger_that_finds_no_terminal_names_the_option():
    assert "--debug" in describe_exception(bdb.BdbQuit())
