"""`gala report`'s input and output paths, its need for matplotlib, and its effect on the caller's state."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from gala import report
from gala.errors import UsageError
from gala.report.clock import load_run
from report_page import write
from synthetic_run import SyntheticRun

pytestmark = pytest.mark.usefixtures("no_figures")


def test_a_directory_that_is_not_a_run_is_rejected_with_a_hint(tmp_path: Path) -> None:
    SyntheticRun(tmp_path / "runs", "pong", learners=1, seconds=20)
    with pytest.raises(UsageError, match=r"not a run directory: no galarun.yaml.*give a folder such as runs/"):
        report.write([tmp_path / "runs"], tmp_path / "report.html")
    with pytest.raises(UsageError, match="there is no such folder"):
        report.write([tmp_path / "nowhere"], tmp_path / "report.html")
    (tmp_path / "file").write_text("x")
    with pytest.raises(UsageError, match="it is a file"):
        report.write([tmp_path / "file"], tmp_path / "report.html")
    with pytest.raises(UsageError, match="at least one run directory"):
        report.write([], tmp_path / "report.html")
    assert not (tmp_path / "report.html").exists()


def test_an_unreadable_directory_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UsageError, match=r"cannot be read: File name too long|no such folder"):
        report.write([tmp_path / ("x" * 300)], tmp_path / "report.html")
    (tmp_path / "locked").mkdir()
    is_file = Path.is_file

    def locked(path: Path, **options: Any) -> bool:
        if path.parent.name == "locked":
            raise PermissionError(13, "Permission denied", str(path))
        return is_file(path, **options)

    monkeypatch.setattr(Path, "is_file", locked)
    for check in (load_run, report.is_experiment):
        with pytest.raises(UsageError, match=r"/locked: cannot be read: Permission denied$"):
            check(tmp_path / "locked")


@pytest.mark.slow
def test_an_output_that_cannot_be_written_is_refused_and_leaves_nothing_behind(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path / "runs", learners=1, seconds=20)
    (tmp_path / "folder").mkdir()
    with pytest.raises(UsageError, match="folder: the report cannot be written: it is a folder"):
        report.write([run.directory], tmp_path / "folder")
    (tmp_path / "file").write_text("x")
    with pytest.raises(UsageError, match=rf"the report cannot be written: {tmp_path}/file is not a folder$"):
        report.write([run.directory], tmp_path / "file" / "report.html")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["file", "folder", "runs"]


@pytest.mark.slow
def test_pipes_are_rejected_and_symlinks_are_followed(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path / "runs", learners=1, seconds=20)
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(UsageError, match="it is a device or a pipe"):
        report.write([run.directory], tmp_path / "pipe")
    assert (tmp_path / "pipe").is_fifo()
    (tmp_path / "link").symlink_to("page.html")
    report.write([run.directory], tmp_path / "link")
    assert (tmp_path / "link").is_symlink()
    assert (tmp_path / "page.html").read_text().startswith("<!doctype html>")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["link", "page.html", "pipe", "runs"]


def test_the_output_is_readable_by_others_and_its_folder_is_made(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path / "runs", learners=1, seconds=20)
    path = report.write([run.directory], tmp_path / "new" / "folder" / "report.html")
    assert path == tmp_path / "new" / "folder" / "report.html"
    assert path.stat().st_mode & 0o777 == 0o644
    assert [entry.name for entry in path.parent.iterdir()] == ["report.html"]


def test_without_matplotlib_the_remedy_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = SyntheticRun(tmp_path, learners=1, seconds=20)
    monkeypatch.setattr(report.importlib.util, "find_spec", lambda name: None)
    with pytest.raises(UsageError, match=r"pip install .*\[report\]"):
        report.write([run.directory], tmp_path / "report.html")


def test_a_matplotlib_import_failure_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = SyntheticRun(tmp_path, learners=1, seconds=20)

    def start(name: str) -> None:
        raise OSError(f"{name} requires access to a writable cache directory")

    monkeypatch.setattr(report.importlib, "import_module", start)
    with pytest.raises(
        UsageError, match="importing it failed: matplotlib requires access to a writable cache directory"
    ):
        report.write([run.directory], tmp_path / "report.html")


def test_importing_the_report_does_not_import_matplotlib() -> None:
    code = "import sys, gala.report; sys.exit('matplotlib' in sys.modules or 'numpy' in sys.modules)"
    assert subprocess.run([sys.executable, "-P", "-c", code], check=False).returncode == 0


def test_the_callers_matplotlib_settings_are_left_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import matplotlib

    before = dict(matplotlib.rcParams)
    monkeypatch.setitem(sys.modules, "matplotlib.pyplot", None)  # pyplot's global state belongs to the caller too
    write(tmp_path, SyntheticRun(tmp_path, learners=1, seconds=20))
    assert dict(matplotlib.rcParams) == before
