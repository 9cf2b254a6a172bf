"""Copying of a finished learner's archive, which is untrusted."""

import asyncio
import io
import tarfile

import pytest

from canned_server import redirect_away, serve
from gala.errors import RunError
from gala.support.tar import ArchiveError
from gala_worker.results import archive
from gala_worker.results.download import DownloadTimeouts, copy_result


def make_tar(*names, kind=tarfile.REGTYPE):
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as tar:
        for name in names:
            member = tarfile.TarInfo(name)
            member.type, member.size = kind, 3
            tar.addfile(member, io.BytesIO(b"new"))
    return content.getvalue()


def copy(address, run_dir):
    asyncio.run(copy_result(address, run_dir, timeouts=DownloadTimeouts(learner_seconds=0)))


def test_a_copy_replaces_existing_files(tmp_path):
    (tmp_path / "plan.json").write_text("older")
    with serve(make_tar("plan.json", "final/card.json")) as server:
        copy(server.address, tmp_path)
    assert [(tmp_path / name).read_text() for name in ("plan.json", "final/card.json")] == ["new", "new"]


@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [
        ("../outside.json", tarfile.REGTYPE, "leaves its folder"),
        ("final/../../outside.json", tarfile.REGTYPE, "leaves its folder"),
        ("link", tarfile.SYMTYPE, "not a regular file"),
        (".hidden", tarfile.REGTYPE, "unexpected member"),
        ("a/b/c/deep.json", tarfile.REGTYPE, "unexpected member"),
    ],
)
def test_extraction_refuses_members_that_are_not_files_of_the_run(tmp_path, name, kind, expected):
    with pytest.raises(ArchiveError, match=expected):
        archive.extract(io.BytesIO(make_tar(name, kind=kind)), tmp_path / "run")
    assert list(tmp_path.iterdir()) == []


def test_what_is_no_tar_is_refused(tmp_path):
    with serve(b"<html>") as server, pytest.raises(RunError, match=r"cannot copy the result.*archive is damaged"):
        copy(server.address, tmp_path)


def test_a_file_beyond_the_size_limit_is_refused_by_its_header(tmp_path):
    member = tarfile.TarInfo("plan.json")
    member.size = archive.MAX_BYTES + 1
    with serve(member.tobuf()) as server, pytest.raises(RunError, match=f"at most .* {archive.MAX_BYTES:,} bytes"):
        copy(server.address, tmp_path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("limit", "value"), [("MAX_FILES", 2), ("MAX_BYTES", 6)])
def test_extraction_stops_at_a_limit(tmp_path, monkeypatch, limit, value):
    monkeypatch.setattr(archive, limit, value)
    with pytest.raises(ArchiveError, match="must have at most"):
        archive.extract(io.BytesIO(make_tar("a", "b", "c")), tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a", "b"]


def test_the_download_stops_at_the_size_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(archive, "MAX_BYTES", 1000)
    with serve(make_tar("a")) as server, pytest.raises(RunError, match="its archive is too large"):
        copy(server.address, tmp_path)


def test_a_redirect_is_not_followed(tmp_path):
    with redirect_away() as address, pytest.raises(RunError, match="HTTP 307"):
        copy(address, tmp_path)
