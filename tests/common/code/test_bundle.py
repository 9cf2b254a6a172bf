"""Packing and unpacking of bundles."""

import io
import os
import tarfile

import pytest

from gala.code import bundle
from gala.errors import UsageError
from user_project import write_files


def build_archive(*members):
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w:gz") as archive:
        for name, kind in members:
            member = tarfile.TarInfo(name)
            member.type, member.linkname = kind, "" if kind == tarfile.REGTYPE else "../outside"
            archive.addfile(member)
    return data.getvalue()


def test_only_names_contents_and_the_executable_bit_decide_the_bytes(tmp_path):
    files = {"a.py": "a", "data/größe " + "x" * 120: "b"}
    one, two = write_files(tmp_path / "one", files), write_files(tmp_path / "two", files)
    os.utime(two / "a.py", (1, 1))
    (two / "a.py").chmod(0o600)
    packed = bundle.pack({name: one / name for name in files})
    assert bundle.pack({name: two / name for name in reversed(files)}) == packed
    (two / "a.py").chmod(0o700)
    executable = bundle.pack({name: two / name for name in files})
    assert executable != packed

    bundle.unpack(executable, tmp_path / "out")
    assert {name: (tmp_path / "out" / name).read_text() for name in files} == files
    assert [(tmp_path / "out" / name).stat().st_mode & 0o777 for name in files] == [0o755, 0o644]


@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [
        pytest.param("../outside", tarfile.REGTYPE, "leaves its folder", id="parent"),
        pytest.param("a/../../outside", tarfile.REGTYPE, "leaves its folder", id="inner parent"),
        pytest.param("{tmp}/outside", tarfile.REGTYPE, "leaves its folder", id="absolute"),
        pytest.param("link", tarfile.SYMTYPE, "not a regular file", id="symbolic link"),
        pytest.param("link", tarfile.LNKTYPE, "not a regular file", id="hard link"),
        pytest.param("pipe", tarfile.FIFOTYPE, "not a regular file", id="pipe"),
        pytest.param("first.py", tarfile.REGTYPE, "conflicting", id="twice"),
        pytest.param("first.py/inner", tarfile.REGTYPE, "conflicting", id="file as folder"),
    ],
)
def test_an_unsafe_entry_is_refused_and_nothing_is_left(tmp_path, project, name, kind, expected):
    with pytest.raises(UsageError, match=expected):
        bundle.unpack(build_archive(("first.py", tarfile.REGTYPE), (name.format(tmp=project), kind)), project / "out")
    assert not list(project.iterdir())


@pytest.mark.parametrize("length", [0, 10, 3000])
def test_a_truncated_bundle_is_refused(project, length):
    with pytest.raises(UsageError, match="damaged"):
        bundle.unpack(bundle.pack({"a": os.urandom(20_000)})[:length], project / "out")
    assert not list(project.iterdir())


def test_a_bundle_that_unpacks_to_too_much_is_refused(project, monkeypatch):
    data = bundle.pack({"zeros": bytes(2000)})
    monkeypatch.setattr(bundle, "MAX_BYTES", 1999)
    with pytest.raises(UsageError, match="at most"):
        bundle.unpack(data, project / "out")


def test_a_folder_is_a_copy_only_with_every_file_unchanged(project):
    write_files(project, {"a": "1", "b": "2", "other": ""})
    data = bundle.pack({"a": b"1", "b": b"2"})
    assert bundle.is_copy(data, project)
    assert not bundle.is_copy(bundle.pack({"a": b"1", "b": b"3"}), project)
    assert not bundle.is_copy(bundle.pack({"a": b"1", "c": b"2"}), project)
    assert not bundle.is_copy(data[:30], project)


def test_too_large_files_are_named_without_being_read(project):
    with (project / "replays.bin").open("wb") as file:
        file.truncate(2**40)
    with pytest.raises(UsageError, match=r"at most 100.0 MiB, got .*replays\.bin.*\.gitignore"):
        bundle.pack({"replays.bin": project / "replays.bin", "a.py": b""})


def test_a_long_list_of_files_is_summarised_by_folder():
    files = ("a\x1b.py", *(f"data/{index}" for index in range(1200)), "lib/b.py")
    [line] = bundle.PackedBundle(data=b"", files=files).describe()
    assert line.startswith("code: 1,202 files")
    assert line.endswith(": 'a\\x1b.py', data/ (1,200), lib/b.py")
