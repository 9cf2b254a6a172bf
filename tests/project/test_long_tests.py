"""The list of long tests names what exists, and a group runs until it has passed with its present subjects."""

import subprocess

import pytest

import long_tests
from long_tests import GROUPS, PROJECT, Group


@pytest.mark.parametrize("group", GROUPS, ids=lambda group: group.name)
def test_a_group_names_tests_and_subjects_that_exist(group):
    for test in group.tests:
        path, _, function = test.partition("[")[0].partition("::")
        assert (PROJECT / path).exists()
        assert not function or f"def {function}(" in (PROJECT / path).read_text()
        assert path.startswith("tests/cluster/") == group.needs_node
    assert [subject for subject in group.subjects if not any(PROJECT.glob(subject.removeprefix(":!")))] == []


def test_only_whole_names_match():
    group = Group("some", ["a", "b.py", "c.py::one", "d.py::one[x]"], [])
    assert all(map(group.has, ["a/b.py::one", "b.py::one", "c.py::one", "c.py::one[x]", "d.py::one[x]"]))
    assert not any(map(group.has, ["ab/b.py::one", "c.py::one_more", "d.py::one[y]"]))


@pytest.mark.slow
def test_a_group_runs_until_it_has_passed_with_its_present_files(tmp_path, monkeypatch):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (passed := tmp_path / "passed.json").write_text("{}")
    monkeypatch.setattr(long_tests, "PROJECT", tmp_path)
    monkeypatch.setattr(long_tests, "PASSED", passed)
    monkeypatch.setattr(long_tests, "GROUPS", [Group(name, [f"{name}.py::test"], [f"{name}.md"]) for name in "ab"])

    def run(*arguments, passes=True):
        ran = []
        monkeypatch.setattr(long_tests, "run_tests", lambda groups, jobs: ran.extend(groups) or passes)
        assert long_tests.main(list(arguments)) == (0 if passes else 1)
        return "".join(group.name for group in ran)

    assert [run("--changed"), run("--changed"), run(), run("b")] == ["ab", "", "ab", "b"]
    for file, text in (("a.md", "new"), ("a.md", "edited"), ("a.py", "new")):
        (tmp_path / file).write_text(text)
        assert [run("--changed", passes=False), run("--changed"), run("--changed")] == ["a", "a", ""]
