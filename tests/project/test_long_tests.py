"""The list of long tests names what exists, and a group runs until it has passed with its present subjects."""

import re
import subprocess

import pytest

import long_tests
from long_tests import GROUPS, PROJECT, Group


@pytest.mark.parametrize("group", GROUPS, ids=lambda group: group.name)
def test_a_group_names_tests_and_subjects_that_exist(group):
    for test in group.tests + group.in_ci:
        path, _, function = test.partition("[")[0].partition("::")
        assert (PROJECT / path).exists()
        assert not function or re.search(
            rf"(def|class) {function.rpartition('::')[2]}[(:]", (PROJECT / path).read_text()
        )
        assert path.startswith("tests/cluster/") == group.needs_node
    assert [subject for subject in group.subjects if not any(PROJECT.glob(subject.removeprefix(":!")))] == []


def test_only_whole_names_match():
    group = Group("some", ["a", "b.py", "c.py::one", "d.py::one[x]"], [], in_ci=["c.py::one[y]"])
    assert all(map(group.has, ["a/b.py::one", "b.py::one", "c.py::one", "c.py::one[x]", "d.py::one[x]"]))
    assert not any(map(group.has, ["ab/b.py::one", "c.py::one_more", "c.py::one[y]", "d.py::one[y]"]))


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A function that runs the groups a, b and c, which take 30, 10 and 20 CPU seconds, and returns those that ran."""
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (passed := tmp_path / "passed.json").write_text("{}")
    monkeypatch.setattr(long_tests, "PROJECT", tmp_path)
    monkeypatch.setattr(long_tests, "PASSED", passed)
    monkeypatch.setattr(long_tests, "GROUPS", [Group(name, [f"{name}.py::test"], [f"{name}.md"]) for name in "abc"])

    def run(*arguments, passes=True):
        ran = []

        def run_tests(groups, jobs, times):
            ran.extend(groups)
            tests = ("30\t1\ta.py::test", "4\t1\tb.py::test[x]", "6\t1\tb.py::test[y]", "20\t1\tc.py::test@node")
            times.write_text("\n".join(("40\t1\tcollection", *tests)))
            return groups if passes else []

        monkeypatch.setattr(long_tests, "run_tests", run_tests)
        assert long_tests.main(list(arguments)) == (0 if passes else 1)
        return "".join(group.name for group in ran)

    return run


@pytest.mark.slow
def test_a_group_runs_until_it_has_passed_with_its_present_files(run, tmp_path):
    assert [run("--changed"), run("--changed"), run(), run("b")] == ["abc", "", "abc", "b"]
    for file, text in (("a.md", "new"), ("a.md", "edited"), ("a.py", "new")):
        (tmp_path / file).write_text(text)
        assert [run("--changed", passes=False), run("--changed"), run("--changed")] == ["a", "a", ""]


@pytest.mark.slow
def test_a_cap_takes_the_cheapest_measured_groups_and_the_others_stay_due(run, tmp_path, capsys):
    assert run("--changed", "--max-cpu-seconds=1000") == ""
    assert run() == "abc"
    for name in "abc":
        (tmp_path / f"{name}.md").write_text("new")
    assert run("--changed", "--max-cpu-seconds=59") == "bc"
    assert "left for the release: a\n" in capsys.readouterr().out
    assert run("--changed") == "a"


@pytest.mark.parametrize(
    ("code", "failed", "passed"),
    [
        (0, [], "ab"),
        (1, ["a.py::test[x]@node"], "b"),
        (1, ["a.py"], ""),
        (1, ["other.py::test"], ""),
        (1, [], ""),
        (2, ["a.py::test"], ""),
    ],
)
def test_a_failed_test_costs_only_its_own_group_unless_others_may_not_have_run(code, failed, passed):
    groups = [Group(name, [f"{name}.py"], []) for name in "ab"]
    assert "".join(group.name for group in long_tests.select_passed(groups, code, failed)) == passed


def test_ci_never_chooses_a_group_for_the_release():
    groups = [Group("soak", [], [], for_release=True), Group("other", [], [])]
    assert long_tests.choose_within(groups, {group.name: {"cpuSeconds": 1} for group in groups}, 200) == groups[1:]
