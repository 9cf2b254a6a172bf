"""Runs the groups of tests/long-tests.toml. Records the subjects with which each has passed, and its CPU seconds."""

import argparse
import functools
import hashlib
import json
import math
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

PROJECT = Path(__file__).parents[2]
PASSED = PROJECT / "tests/long-tests-passed.json"


@functools.cache
def _compile(*names: str) -> re.Pattern[str]:
    """Return a pattern for the ids of the tests that have one of these names, or are inside one."""
    either = "|".join(re.escape(name).replace(r"\*", ".*") for name in names)
    return re.compile(rf"(?:{either})(?:/|::|\[|$)")


@dataclass(frozen=True)
class Group:
    name: str
    tests: list[str]
    subjects: list[str]
    in_ci: list[str] = field(default_factory=list)
    variations: list[str] = field(default_factory=list)
    for_release: bool = False

    @property
    def paths(self) -> list[str]:
        """The files and folders of the tests."""
        return [test.partition("::")[0] for test in self.tests + self.variations]

    @property
    def needs_node(self) -> bool:
        return any(path.startswith("tests/cluster/") for path in self.paths)

    def has(self, test_id: str, is_first_case: bool = False) -> bool:
        """Whether the test is one of the group's. A test without parameters is the first case of its function."""
        if test_id in self.in_ci or (is_first_case and test_id.partition("[")[0] in self.in_ci):
            return False
        return bool(_compile(*self.tests, *(() if is_first_case else self.variations)).match(test_id))

    def compute_digest(self) -> str:
        """Return a hash of the list of tests, and of the subjects and test files in the working tree."""
        digest = hashlib.sha256(repr(self.tests + self.in_ci + self.variations).encode())
        for name in list_files(*self.subjects, *self.paths):
            digest.update(name.encode() + hashlib.sha256((PROJECT / name).read_bytes()).digest())
        return digest.hexdigest()[:16]


GROUPS = [Group(name, **keys) for name, keys in tomllib.loads((PROJECT / "tests/long-tests.toml").read_text()).items()]


def list_files(*pathspecs: str) -> list[str]:
    """Return the matching files that git does not ignore."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *pathspecs]
    names = subprocess.check_output(command, cwd=PROJECT, text=True).split("\0")
    return sorted({name for name in names if (PROJECT / name).is_file()})


def choose_within(groups: list[Group], passed: dict[str, dict], cpu_seconds: float) -> list[Group]:
    """Return the cheapest groups that took at most `cpu_seconds` together, and none never measured or `for_release`."""
    costs = {group.name: passed.get(group.name, {}).get("cpuSeconds", math.inf) for group in groups}
    chosen = []
    for group in sorted((group for group in groups if not group.for_release), key=lambda group: costs[group.name]):
        cpu_seconds -= costs[group.name]
        if cpu_seconds >= 0:
            chosen.append(group)
    return chosen


def sum_cpu_seconds(group: Group, times: str) -> int:
    """Return the CPU seconds of the group's tests in the lines of `suite_parts.TimeLog`."""
    rows = [line.split("\t", 2) for line in times.splitlines()]
    # xdist appends "@" and its own group to an id.
    return math.ceil(sum(float(cpu) for cpu, _, test_id in rows if group.has(test_id.partition("@")[0])))


def select_passed(groups: list[Group], code: int, failed: list[str]) -> list[Group]:
    """Return the groups that have passed, given pytest's exit code and the ids of the tests that failed."""
    failed = [test_id.partition("@")[0] for test_id in failed]
    # Any other failure, such as that of a collection, may have kept tests from running.
    is_explained = code == 1 and failed and all(any(group.has(each) for group in groups) for each in failed)
    is_complete = code == 0 or (is_explained and all("::" in each for each in failed))
    return [group for group in groups if is_complete and not any(map(group.has, failed))]


def run_tests(groups: list[Group], jobs: int, times: Path) -> list[Group]:
    """Run the groups' tests, and return the groups that passed. No option of the caller's can leave a test out."""
    variables = {
        "GALA_TEST_TIMES": str(times),
        "PYTEST_ADDOPTS": "",
        "GALA_REQUIRE_KUBERNETES": "1",
        "GALA_REQUIRE_BROWSER": "1",
        "GALA_REQUIRE_HOSTS": "1",
    }
    options = ["--verbose", "--timeout=900", "--no-loadscope-reorder", f"--numprocesses={jobs}"]
    if groups[0].needs_node:
        variables["GALA_CLUSTER_TESTS"] = "1"
    options.append("--dist=loadgroup" if groups[0].needs_node else "--dist=loadfile")
    # The plugin selects the tests, so that pytest collects folders and their conftest.py as in any other run.
    options += [f"--long-group={group.name}" for group in groups]
    options.append("tests/cluster" if groups[0].needs_node else "--ignore=tests/cluster")
    with tempfile.TemporaryDirectory() as cache:
        command = [sys.executable, "-m", "pytest", *options, f"--override-ini=cache_dir={cache}"]
        code, failed = (
            subprocess.call(command, cwd=PROJECT, env=os.environ | variables),
            Path(cache, "v/cache/lastfailed"),
        )
        return select_passed(groups, code, [*json.loads(failed.read_text())] if failed.exists() else [])


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="the groups; by default all")
    parser.add_argument("--changed", action="store_true", help="only those that have not passed with these subjects")
    parser.add_argument("--max-cpu-seconds", type=float, help="only the cheapest that took at most this long together")
    parser.add_argument("--list", action="store_true", help="print their names and run nothing")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--cluster-jobs", type=int, default=2)
    options = parser.parse_args(arguments)
    digests = {group.name: group.compute_digest() for group in GROUPS}
    if unknown := set(options.names) - digests.keys():
        parser.error(f"there is no group {min(unknown)}; choose from {', '.join(digests)}")
    passed = {name: record for name, record in json.loads(PASSED.read_text()).items() if name in digests}
    chosen = [group for group in GROUPS if group.name in (options.names or digests)]
    if options.changed:
        chosen = [group for group in chosen if passed.get(group.name, {}).get("digest") != digests[group.name]]
    if options.max_cpu_seconds is not None:
        due, chosen = chosen, choose_within(chosen, passed, options.max_cpu_seconds)
        if left := [group.name for group in due if group not in chosen]:
            print("long tests: left for the release:", *left)  # noqa: T201
    print("long tests:", " ".join(group.name for group in chosen) or "none", flush=True)  # noqa: T201
    if options.list:
        return 0
    code = 0
    for needs_node, jobs in ((False, options.jobs), (True, options.cluster_jobs)):
        if not (groups := [group for group in chosen if group.needs_node == needs_node]):
            continue
        with tempfile.NamedTemporaryFile("r") as file:
            succeeded, times = run_tests(groups, jobs, Path(file.name)), file.read()
        for group in succeeded:
            passed[group.name] = {"digest": digests[group.name], "cpuSeconds": sum_cpu_seconds(group, times)}
        PASSED.write_text(json.dumps(passed, indent=2, sort_keys=True) + "\n")
        code = code or int(succeeded != groups)
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
