"""Packing of git repositories, with the real git."""

import os

import pytest

from gala import spec
from gala.code import bundle
from gala.code.packing import pack_run
from user_project import commit_files, git, write_document, write_files


def pack(folder, path=".", **fields):
    """Pack, and check that the summary agrees with the bundle."""
    file = write_document(folder, **({"code": {"path": path}} if path else {}), **fields)
    packed = pack_run(spec.load(file).spec, file)
    target = folder.parent / f"unpacked-{len(os.listdir(folder.parent))}"  # noqa: PTH208
    bundle.unpack(packed.data, target)
    assert sorted(str(each.relative_to(target)) for each in target.rglob("*") if each.is_file()) == list(packed.files)
    assert not [name for name in packed.left_out if (target / name).exists()]
    return packed


def touch(*names):
    return dict.fromkeys(names, "")


def test_tracked_files_are_shipped_although_they_match_an_ignore_rule(project):
    tracked = touch("levels.csv", "data/deep/é b.npz", ".cache/map")
    commit_files(project, {".gitignore": "*.csv\ndata/\n", **tracked, **touch(".env", "docs/a.md")})
    write_files(project, touch("other.csv", "data/huge", "data/deep/x", "new.py") | {".galaignore": "docs/"})
    packed = pack(project)
    assert set(packed.files) == {*tracked, "new.py"}
    ignored = dict.fromkeys(("other.csv", "data/huge", "data/deep/x"), "in .gitignore")
    assert packed.left_out == ignored | {".env": "looks like a secret", "docs/": "in .galaignore"}


def test_a_folder_below_the_top_has_the_repositorys_tracked_files(project):
    commit_files(project, {".gitignore": "*.csv", "sub/a.csv": ""})
    assert pack(write_files(project, touch("sub/b.csv")), "sub").files == ("a.csv",)


@pytest.mark.slow
def test_nested_repositories_and_submodules_have_their_own_rules(project, tmp_path, monkeypatch):
    library = commit_files(tmp_path / "library", {".gitignore": "*.log", **touch("a.csv", "kept.log")})
    commit_files(project, {".gitignore": "*.csv\nvendor/\nprivate/\n", ".galaignore": "*.md"})
    for name in ("vendor/module", "absent"):
        git(project, "submodule", "add", "-q", "-f", str(library), name)
    git(project, "submodule", "deinit", "-q", "-f", "absent")
    for name in ("nested", "private"):
        git(project, "clone", "-q", str(library), name)
    write_files(project, {".git/modules/vendor/module/info/exclude": "mine"})
    for name in ("nested", "vendor/module"):
        write_files(project / name, touch("new.csv", "new.log", "a.md", "mine"))
    monkeypatch.setenv("GIT_DIR", str(project / ".git"))  # as in a hook

    packed = pack(project)
    inner = {f"{top}/{name}" for top in ("nested", "vendor/module") for name in ("a.csv", "kept.log", "new.csv")}
    assert set(packed.files) == {*inner, "nested/mine", ".gitmodules"}
    assert packed.left_out["absent/"] == "submodule that is not checked out"
    assert packed.left_out["private/"] == "in .gitignore"


def test_a_worktree_has_its_own_index_and_the_common_and_the_users_excludes(project, tmp_path):
    commit_files(project, {".gitignore": "*.csv", "a.csv": ""})
    git(project, "worktree", "add", "-q", str(tree := tmp_path / "tree"))
    write_files(tree, touch("b.csv", "c.csv", "common", "usual", "named"))
    git(tree, "add", "-f", "b.csv")
    write_files(tmp_path, {"project/.git/info/exclude": "common", "config/git/ignore": "usual", "mine": "named"})
    assert pack(tree).files == ("a.csv", "b.csv", "named")
    write_files(tmp_path, {"gitconfig": f"[core]\nexcludesFile = {tmp_path / 'mine'}"})
    assert pack(tree).files == ("a.csv", "b.csv", "usual")


@pytest.mark.parametrize("fault", ["no git", "damaged index"])
def test_without_gits_answer_the_rules_still_hold_and_the_user_is_warned(project, monkeypatch, fault):
    commit_files(project, {".gitignore": "*.csv", **touch("a.csv", "maze.py")})
    if fault == "no git":
        monkeypatch.setenv("PATH", str(project))
    else:
        write_files(project, {".git/index": "damaged"})
    packed = pack(project)
    assert packed.files == ("maze.py",)
    [warning] = packed.notes
    assert "that match an ignore rule are left out" in warning
    assert ("git cannot be run" if fault == "no git" else "index") in warning


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ("!data/levels.txt", "data/levels.txt"),
        ("\ufeff!/data/deep/a.txt\r\n!*.txt\r\n", "data/deep/a.txt"),
        ("!data/*.txt\ndata/huge.txt", "data/levels.txt"),
        ("!data/deep/", "data/deep/a.txt"),
        ("!d*/**/a.txt", "data/deep/a.txt"),
        ("!**/levels.txt", "data/levels.txt"),
        ("data/\n!data/levels.txt", "data/levels.txt"),
        ("!data/levels.txt\ndata/", ""),
    ],
)
def test_galaignore_brings_back_a_path_in_an_ignored_folder(project, rules, expected):
    files = touch("maze.py", "data/levels.txt", "data/huge.txt", "data/deep/a.txt")
    write_files(project, files | {".gitignore": "data/", ".galaignore": rules})
    assert pack(project).files == (*expected.split(), "maze.py")


def test_a_line_of_galaignore_without_effect_is_reported(project):
    write_files(project, touch("maze.py", "data/levels.txt") | {".gitignore": "data/", ".galaignore": "!levels.txt"})
    [warning] = pack(project).notes
    assert warning.startswith(f"warning: !levels.txt in {project}/.galaignore has no effect")


def test_a_link_does_not_bring_out_what_is_left_out(project):
    write_files(project, touch("maze.py", "data/huge", ".aws/config", "lib/a") | {".gitignore": "data/"})
    links = {"big": "data/huge", "settings": ".aws/config", "all": "data", "also": "lib", "asked": "data/huge"}
    for name, target in links.items():
        (project / name).symlink_to(target)
    packed = pack(write_files(project, {".galaignore": "!asked"}))
    assert packed.files == ("also/a", "asked", "lib/a", "maze.py")
    assert {packed.left_out[name] for name in ("big", "settings", "all/huge")} == {"link to a file that is left out"}


def test_needed_modules_in_a_linked_or_ignored_folder_are_not_reported_as_left_out(project, tmp_path):
    write_files(tmp_path, touch("shared/__init__.py", "shared/map.txt"))
    (project / "shared").symlink_to(tmp_path / "shared")
    files = {"maze.py": "import shared, made.tables", ".gitignore": "made/", **touch("made/tables.py", "made/big")}
    packed = pack(write_files(project, files))
    assert packed.files == ("made/tables.py", "maze.py", "shared/__init__.py", "shared/map.txt")
    assert packed.left_out == {"made/big": "in .gitignore"}
