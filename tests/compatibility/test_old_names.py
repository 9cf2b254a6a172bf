"""Every public module, name, member and parameter of f04ae67 still resolves; those that have moved warn."""

import importlib
import inspect
import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

import gala.moves
import gala_operator.moves
import gala_worker.moves

TABLES = {package.__name__: package.moves.MOVES for package in (gala, gala_operator, gala_worker)}


def read_api():
    """Return module -> lines; a line is a top-level name and its members, each as (name, parameters)."""
    api = {}
    for line in Path(__file__).with_name("api-f04ae67.txt").read_text().splitlines():
        if not line.startswith(" "):
            names = api[line] = []
        else:
            entries = re.findall(r"(\w+)(?:\((.*?)\))?", line)
            names.append([(name, parameters.split(",") if parameters else []) for name, parameters in entries])
    del api["gala.__main__"]  # importing it runs the command line; it has no names
    return api


API = read_api()


def list_keywords(function):
    """Return the keywords that a function takes, with those that its deprecation wrappers translate."""
    keywords = set(inspect.signature(function).parameters)
    while hasattr(function, "__wrapped__"):
        if inspect.isfunction(function := getattr(function, "__func__", function)):
            keywords |= set(inspect.getclosurevars(function).nonlocals.get("parameters", ()))
        function = function.__wrapped__
    return keywords


def has_member(cls, name):
    """Return whether the class has the member, declares it as a field, or assigns it to its instances."""
    for base in cls.__mro__:
        if alias := vars(base).get(name):
            if type(alias).__name__ == "_MemberAlias":
                return has_member(cls, alias._new)
            return True
        if name in vars(base) or name in inspect.get_annotations(base):
            return True
        if base.__module__.startswith("gala") and re.search(rf"self\.{name}\b[^=\n]* = ", inspect.getsource(base)):
            return True
    return False


@pytest.mark.filterwarnings("ignore:.* is deprecated; use :DeprecationWarning")
@pytest.mark.parametrize("module_name", API)
def test_the_module_offers_what_it_offered(module_name):
    module = importlib.import_module(module_name)
    for (name, parameters), *members in API[module_name]:
        value = getattr(module, name)
        assert getattr(value, "__name__", "") != f"{module_name}.{name}", f"{name} is hidden by a submodule"
        if parameters:
            assert set(parameters) <= list_keywords(value), name
        for member, parameters in members:
            assert has_member(value, member), f"{name}.{member}"
            if parameters and member == "__init__" and issubclass(value, tuple):
                member = "__new__"
            if parameters and callable(method := getattr(value, member)):
                assert set(parameters) <= list_keywords(method), f"{name}.{member}"


@pytest.mark.parametrize("package", TABLES)
def test_every_old_module_path_and_name_warns(package):
    moves = TABLES[package]
    for old, new in moves.modules.items():
        sys.modules.pop(old, None)
        with warnings.catch_warnings(record=True, action="always") as caught:
            importlib.import_module(old)
        assert f"module {old} is deprecated; use {new}" in [str(warning.message) for warning in caught]
    for old, names in moves.names.items():
        for name in names:
            with pytest.warns(DeprecationWarning, match=rf"{old}\.{name} is deprecated"):
                getattr(importlib.import_module(old), name)


@pytest.mark.slow
def test_the_documented_names_have_not_moved():
    program = """
from gala.cli import main
from gala.errors import UsageError
from gala.experiment.machine import GALA
from gala.local.process import WorkerProcess
from gala.names import RUN_FILE
from gala.report.facts import evaluation_records
from gala.report.read import read_run
from gala_worker.players import Player, load_newest, open_plan
from gala_worker.trainer import Task
UsageError.exit_code, WorkerProcess.exit_code, WorkerProcess.terminate, WorkerProcess.wait, WorkerProcess.last_line
"""
    command = [sys.executable, "-P", "-W", "error::DeprecationWarning:__main__", "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
