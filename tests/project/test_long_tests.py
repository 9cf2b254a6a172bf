"""The list of long tests names what exists, and a group runs until it has passed with its present subjects."""

import re
import subprocess
import sys

import pytest

import long_tests
from long_tests import GROUPS, PROJECT, Group


@pytest.mark.parametrize("group", GROUPS, ids=lambda group: group.name)
def test_a_group_names_tests_and_subjects_that_exist(group):
    for test in group.tests + group.variations + group.in_ci:
        path, _, function = test.partition("[")[0].partition("::")
        assert (PROJECT / path).exists()
        assert function in ("", "*") or re.search(
            rf"(def|class) {function.rpartition('::')[2]}[(:]", (PROJECT / path).read_text()
        )
        assert path.startswith("tests/cluster/") == group.needs_node
    assert [subject for subject in group.subjects if not any(PROJECT.glob(subject.removeprefix(":!")))] == []


def test_the_background_tests_exist():
    names = re.findall(r"^tests/.*", (PROJECT / ".ci/background-tests.txt").read_text(), re.MULTILINE)
    assert names
    assert [name for name in names if not (PROJECT / name).exists()] == []


def test_only_whole_names_match():
    group = Group("some", ["a", "b.py", "c.py::one", "d.py::one[x]"], [], in_ci=["c.py::one[y]"])
    assert all(map(group.has, ["a/b.py::one", "b.py::one", "c.py::one", "c.py::one[x]", "d.py::one[x]"]))
    assert not any(map(group.has, ["ab/b.py::one", "c.py::one_more", "c.py::one[y]", "d.py::one[y]"]))


def test_a_star_stands_for_any_text():
    group = Group("some", ["a.py::*[old*"], [])
    assert all(map(group.has, ["a.py::one[old]", "a.py::Class::two[old-x]"]))
    assert not any(map(group.has, ["a.py::one", "a.py::one[new-old]", "b.py::one[old]"]))


def test_no_group_takes_a_test_that_another_keeps_in_ci():
    kept = [test for group in GROUPS for test in group.in_ci]
    assert [(group.name, test) for group in GROUPS for test in kept if group.has(test, is_first_case=True)] == []


SAMPLE = """
import pytest

@pytest.mark.parametrize("case", ["quick", *(pytest.param(name, marks=pytest.mark.slow) for name in "xyz")])
def test_varied(case): ...

@pytest.mark.slow
def test_single(): ...
"""


@pytest.mark.slow
def test_ci_keeps_the_first_slow_case_and_named_ones_and_the_group_runs_the_others(tmp_path):
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text(SAMPLE)
    group = Group(
        "some",
        ["test_b.py"],
        [],
        in_ci=["test_a.py::test_varied[z]", "test_b.py::test_varied"],
        variations=["test_a.py"],
    )
    program = (
        f"import sys; sys.path.append({str(PROJECT / 'tests/support')!r}); import long_tests, pathlib, pytest;"
        f"long_tests.GROUPS = [long_tests.{group!r}]; long_tests.PROJECT = pathlib.Path.cwd(); pytest.main()"
    )

    def collect(option):
        options = ["--disable-plugin-autoload", "-p", "suite_parts", "--collect-only", "-q", option]
        output = subprocess.check_output([sys.executable, "-c", program, *options], cwd=tmp_path, text=True)
        return " ".join(map("".join, re.findall(r"^test_(.)\.py::test_(?:varied)?(\S+)$", output, re.MULTILINE)))

    assert collect("--part=quick") == "a[quick] b[quick] c[quick]"
    assert collect("--part=slow") == "a[x] a[z] asingle b[x] c[x] c[y] c[z] csingle"
    assert collect("--long-group=some") == "a[y] b[y] b[z] bsingle"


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
