"""A pytest plugin that splits the tests into quick, slow and long ones, prints failures at once, and logs times."""

import contextlib
import os
import time
from pathlib import Path

import psutil
import pytest

from long_tests import GROUPS, PROJECT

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


def get_id(item):
    return f"{item.parent.nodeid}::{item.name}"  # xdist appends its own group to the item's id


def find_first_cases(items):
    """Return the first case of each function, among those that `make test` leaves out."""
    return set({get_id(item).partition("[")[0]: item for item in reversed(items) if not is_quick(item)}.values())


def is_selected(item, is_first_case, config):
    """Whether the options ask for the test. A group runs a quick test only if `tests` lists it."""
    if names := config.getoption("long_group"):
        return any(group.has(get_id(item), is_first_case or is_quick(item)) for group in GROUPS if group.name in names)
    if part := config.getoption("part"):
        if is_quick(item):
            return part == "quick"
        return part == "slow" and not any(group.has(get_id(item), is_first_case) for group in GROUPS)
    return True


def pytest_ignore_collect(collection_path, config):
    """Import no file whose tests would all be deselected."""
    if names := config.getoption("long_group"):
        paths = [PROJECT / path for group in GROUPS if group.name in names for path in group.paths]
        is_needed = any(path.is_relative_to(collection_path) or collection_path.is_relative_to(path) for path in paths)
        return None if is_needed else True
    return True if config.getoption("part") == "quick" and collection_path in SLOW_FOLDERS else None


def check_kept_cases(items):
    """Refuse a case of `in_ci` that has been renamed, since its function would leave CI unnoticed."""
    ids = set(map(get_id, items))
    functions = {test_id.partition("[")[0] for test_id in ids}
    for case in (case for group in GROUPS for case in group.in_ci if "[" in case):
        if case not in ids and case.partition("[")[0] in functions:
            raise pytest.UsageError(f"tests/long-tests.toml: in_ci names {case}, which does not exist")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    if config.getoption("part"):
        check_kept_cases(items)
    as_written = items.copy()
    yield  # to the hooks that add markers and change the order
    first_cases = find_first_cases(as_written)
    selected, others = [], []
    for item in items:
        (selected if is_selected(item, item in first_cases, config) else others).append(item)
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


def measure_cpu_seconds():
    """Return the CPU seconds of this process and its descendants, without orphans and a Kubernetes node."""
    seconds, this = 0.0, psutil.Process()
    for process in [this, *this.children(recursive=True)]:
        with contextlib.suppress(psutil.Error):
            seconds += sum(process.cpu_times()[:4])  # with the children that it has waited for
    return seconds


class TimeLog:
    """Appends a line for each test to a file: its CPU seconds, its wall seconds and its id, with tabs between them.

    Set-up and teardown count. Listing the processes takes milliseconds, so the CPU time of the quickest tests is added
    to that of a later test of their file.
    """

    def __init__(self, path):
        self._path, self._cpu_seconds = path, 0.0

    def _append(self, name, wall_seconds, measures):
        before = self._cpu_seconds
        if measures:
            self._cpu_seconds = measure_cpu_seconds()
        with self._path.open("a") as file:
            file.write(f"{max(self._cpu_seconds - before, 0):.2f}\t{wall_seconds:.2f}\t{name[:300]}\n")

    def pytest_collection_finish(self):
        self._append("collection", time.time() - psutil.Process().create_time(), measures=True)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item, nextitem):
        start = time.monotonic()
        try:
            return (yield)
        finally:
            seconds = time.monotonic() - start
            self._append(item.nodeid, seconds, seconds > 0.2 or nextitem is None or nextitem.path != item.path)


def pytest_sessionstart(session):
    plugins = session.config.pluginmanager
    if plugins.has_plugin("dsession"):  # the controller of xdist's workers
        plugins.register(FailurePrinter(plugins.get_plugin("terminalreporter")))
    elif path := os.environ.get("GALA_TEST_TIMES"):
        plugins.register(TimeLog(Path(path).absolute()))
