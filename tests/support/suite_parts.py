"""A pytest plugin that splits the local tests between `make test` and `make test-slow`, and prints failures at once."""

from pathlib import Path

import pytest

SLOW_MARKERS = ("slow", "processes", "learning", "conda", "cluster")
SLOW_FOLDERS = [Path(__file__).parents[1] / name for name in ("api_server", "benchmarks", "cluster")]
"""Folders whose tests all count as slow, so that `make test` need not import them."""


def pytest_addoption(parser):
    parser.addoption("--part", choices=("quick", "slow"), help="only the tests of `make test`, or only the others")


def is_quick(item):
    """Whether the test belongs to `make test`."""
    if any(folder in item.path.parents for folder in SLOW_FOLDERS):
        return False
    markers = {marker.name for marker in item.iter_markers()}
    return "smoke" in markers or markers.isdisjoint(SLOW_MARKERS)


def pytest_ignore_collect(collection_path, config):
    return True if config.getoption("part") == "quick" and collection_path in SLOW_FOLDERS else None


@pytest.hookimpl(trylast=True)  # after the hooks that add markers
def pytest_collection_modifyitems(config, items):
    if part := config.getoption("part"):
        parts = {"quick": [], "slow": []}
        for item in items:
            parts["quick" if is_quick(item) else "slow"].append(item)
        items[:] = parts.pop(part)
        config.hook.pytest_deselected(items=parts.popitem()[1])


class FailurePrinter:
    """Prints a failure's message at once. pytest shows it only at the end, which a cancelled run never reaches."""

    def __init__(self, terminal):
        self._terminal = terminal

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report):
        if report.failed:
            cause = str(getattr(report.longrepr, "reprcrash", None) or report.longrepr)
            self._terminal.write(f"\nfailure in {report.nodeid} ({report.when}): {cause[:2000]}\n", flush=True)


def pytest_sessionstart(session):
    plugins = session.config.pluginmanager
    if plugins.has_plugin("dsession"):  # the controller of xdist's workers
        plugins.register(FailurePrinter(plugins.get_plugin("terminalreporter")))
