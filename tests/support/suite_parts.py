"""A pytest plugin that splits the tests into quick, slow and long ones, prints failures at once, and logs times."""

import os
from pathlib import Path

import pytest

from long_tests import GROUPS

SLOW_MARKERS = ("slow", "processes", "learning", "conda", "cluster")
SLOW_FOLDERS = [Path(__file__).parents[1] / name for name in ("api_server", "benchmarks", "cluster", "hosts")]
"""Folders whose tests all count as slow, so that `make test` need not import them."""


def pytest_addoption(parser):
    parser.addoption("--part", choices=("quick", "slow"), help="only the tests of `make test`, or the slow ones")
    parser.addoption("--long-group", action="append", help="only this group of tests/long-tests.toml; may be repeated")


def is_quick(item):
    """Whether the test belongs to `make test`."""
    if any(folder in item.path.parents for folder in SLOW_FOLDERS):
        return False
    markers = {marker.name for marker in item.iter_markers()}
    return "smoke" in markers or markers.isdisjoint(SLOW_MARKERS)


def find_groups(item):
    """Return the names of the groups of long tests that list the test."""
    test_id = f"{item.parent.nodeid}::{item.name}"  # xdist appends its own group to the item's id
    return {group.name for group in GROUPS if group.has(test_id)}


def is_selected(item, config):
    if groups := config.getoption("long_group"):
        return not find_groups(item).isdisjoint(groups)
    if part := config.getoption("part"):
        return part == ("quick" if is_quick(item) else "long" if find_groups(item) else "slow")
    return True


def pytest_ignore_collect(collection_path, config):
    return True if config.getoption("part") == "quick" and collection_path in SLOW_FOLDERS else None


@pytest.hookimpl(trylast=True)  # after the hooks that add markers
def pytest_collection_modifyitems(config, items):
    selected, others = [], []
    for item in items:
        (selected if is_selected(item, config) else others).append(item)
    items[:] = selected
    config.hook.pytest_deselected(items=others)


class FailurePrinter:
    """Prints a failure's message at once. pytest shows it only at the end, which a cancelled run never reaches."""

    def __init__(self, terminal):
        self._terminal = terminal

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report):
        if report.failed:
            cause = str(getattr(report.longrepr, "reprcrash", None) or report.longrepr)
            self._terminal.write(f"\nfailure in {report.nodeid} ({report.when}): {cause[:2000]}\n", flush=True)


class TimeLog:
    """Appends a line for each test to a file: its wall seconds with set-up and teardown, a tab, and its id."""

    def __init__(self, path):
        self._path, self._seconds = path, {}

    def pytest_runtest_logreport(self, report):
        self._seconds[report.nodeid] = self._seconds.get(report.nodeid, 0) + report.duration
        if report.when == "teardown":
            with self._path.open("a") as file:
                file.write(f"{self._seconds.pop(report.nodeid):.3f}\t{report.nodeid[:300]}\n")


def pytest_sessionstart(session):
    plugins = session.config.pluginmanager
    if (path := os.environ.get("GALA_TEST_TIMES")) and not hasattr(session.config, "workerinput"):
        plugins.register(TimeLog(Path(path).absolute()))
    if plugins.has_plugin("dsession"):  # the controller of xdist's workers
        plugins.register(FailurePrinter(plugins.get_plugin("terminalreporter")))
