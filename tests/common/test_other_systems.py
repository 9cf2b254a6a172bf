"""The laptop commands, on imitations of Windows and macOS (see support/other_systems)."""

from __future__ import annotations

import fcntl
import hashlib
import io
import os
import shutil
import signal
import subprocess
import sys
import tarfile
from pathlib import Path, PureWindowsPath
from unittest import mock

import pytest
import yaml

from gala import names
from gala.run_folder.rundir import RunDirectory, read_last_train_record
from gala.storage.format import layout
from gala.support import paths, tar
from remote_cluster import SPEC, FakeCluster
from user_project import MAZE_PROJECT, commit_files, write_document, write_files

pytestmark = pytest.mark.fresh_interpreters
TESTS = Path(__file__).parents[1]
GALA = (sys.executable, "-P", "-m", "gala")
# At full speed, one learner can finish the run before the other has started.
WAITING_CORRIDOR = """
import re, time
from pathlib import Path

class WaitingCorridor(Corridor):
    def __init__(self, run):
        super().__init__()
        self.run = Path(run)

    def step(self, action):  # slow until both learners have reported a mix
        files = self.run.glob("learner-*/metrics.jsonl")
        if sum(bool(re.search(b'"mixes": [1-9]', file.read_bytes())) for file in files) < 2:
            time.sleep(0.05)
        return super().step(action)
"""


def imitate(system: str) -> dict[str, str]:
    variables = {"GALA_TEST_SYSTEM": system, "PYTHONPATH": str(TESTS / "support/other_systems")}
    return {**os.environ, **variables} | ({"PYTHONWARNDEFAULTENCODING": "1"} if system == "win32" else {})


def run(*command: str, system: str = "win32", code: int = 0, **variables: str) -> tuple[str, str]:
    """Return the stdout and the stderr of a command that ends with `code`."""
    done = subprocess.run(command, env=imitate(system) | variables, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout, done.stderr


@pytest.fixture(autouse=True)
def folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "work"


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory, fork_server) -> tuple[Path, str]:
    """The folder and the output of a ring that was trained on macOS, with its code."""
    home = tmp_path_factory.mktemp("macos")
    write_files(home, {"corridor.py": (TESTS.parent / "examples/corridor.py").read_text() + WAITING_CORRIDOR})
    kwargs = {"max_episode_steps": 20, "run": str(home / "runs/pole")}
    environment = {"id": "corridor:WaitingCorridor", "kwargs": kwargs, "simulators": 2}
    fields = {"learners": 2, "totalSteps": 2000, "evaluation": {"everySteps": 0, "episodes": 1}, "code": {"path": "."}}
    file = write_document(home, "pole", environment=environment, **fields)
    with mock.patch.object(fork_server, "is_enabled", False):  # the marker takes effect after this fixture
        out, _ = run(*GALA, "run", str(file), f"--output={home / 'runs'}", system="darwin", XDG_CACHE_HOME=str(home))
    return home / "runs/pole", out


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("import fcntl", "No module named 'fcntl'"),
        ("import os; os.O_DIRECTORY", "no attribute 'O_DIRECTORY'"),
        ("from signal import SIGKILL", "cannot import name 'SIGKILL'"),
        ("import pathlib; pathlib.Path('/proc/cpuinfo').read_bytes()", "FileNotFoundError"),
        ("open('/dev/null')", "EncodingWarning"),
    ],
)
def test_the_imitation_of_windows_fails_linux_code(statement: str, error: str) -> None:
    assert error in run(sys.executable, "-c", f"__name__ = 'gala.sample'; {statement}", code=1)[1]


@pytest.mark.slow
def test_windows_validates_a_project_and_prints_the_manifests_that_linux_prints(
    gala, folder: Path, monkeypatch
) -> None:
    monkeypatch.chdir(folder)
    commit_files(folder, MAZE_PROJECT | {"data/deep/é.txt": "tracked, though ignored"})
    environment = {"id": "maze_rl.env:Maze", "kwargs": {"title": "迷路"}}
    write_document(folder, environment=environment, code={"path": "."}, worker={"gpus": 0})
    assert run(*GALA, "validate")[0] == "galarun.yaml: valid\n"
    out, _ = run(*GALA, "submit", "galarun.yaml", "--dry-run", PYTHONIOENCODING="ascii:replace")
    code, expected, err = gala("submit", "galarun.yaml", "--dry-run")
    assert (code, out) == (0, expected)
    assert "data/deep/é.txt" in err
    assert list(yaml.safe_load_all(out))[-1]["spec"]["environment"] == environment


@pytest.mark.slow
def test_windows_submits_and_follows_a_run_until_ctrl_c(cluster: FakeCluster, file: str) -> None:
    run(*GALA, "submit", file)
    assert "pole" in run(*GALA, "status")[0]
    cluster.add_run("pole", SPEC, cluster.status("Running"))
    with subprocess.Popen(
        [*GALA, "status", "pole", "--follow"], env=imitate("win32"), stdout=subprocess.PIPE, text=True
    ) as follower:
        assert "Running" in follower.stdout.readline()
        follower.send_signal(signal.SIGINT)
        assert "pole continues in the cluster" in follower.stdout.read()
    assert follower.returncode == 130


@pytest.mark.slow
def test_windows_refuses_to_train_before_it_writes_anything(file: str, folder: Path) -> None:
    (line,) = run(*GALA, "run", file, code=2)[1].splitlines()
    assert all(words in line for words in ("error: ", "Windows", "WSL 2", "gala submit"))
    _, err = run(sys.executable, "-c", "import gala; gala.train(environment='CartPole-v1')", code=1)
    assert "UsageError: gala.train does not work on Windows" in err
    assert not list(folder.iterdir())


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_macos_trains_a_ring_with_a_warning(trained: tuple[Path, str]) -> None:
    path, out = trained
    assert "warning: training is tested only on Linux" in out
    assert RunDirectory(path).read_record().state == "finished"
    assert "no gossip" not in out
    for rank in range(2):
        assert read_last_train_record(path / f"learner-{rank}" / names.METRICS_FILE)["gossip"]["mixes"] > 0


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_windows_fetches_a_run_and_loads_its_model(trained: tuple[Path, str], cluster: FakeCluster) -> None:
    path, _ = trained
    model = {"sha256": hashlib.sha256((path / layout.FINAL_MODEL).read_bytes()).hexdigest()}
    uid = cluster.add_run("pole", SPEC, cluster.status("Succeeded", finalModel=model))
    cluster.add_pod("pole-results", "pole", uid, rank=None)
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for entry in path.iterdir():
            archive.add(entry, entry.name)
    cluster.archive = packed.getvalue()
    assert "runs/pole/report.html" in run(*GALA, "fetch", "pole")[0]

    run(*GALA, "fetch", path.as_uri(), "--output=stored")
    assert Path("stored/pole", layout.FINAL_MODEL).read_bytes() == Path("runs/pole", layout.FINAL_MODEL).read_bytes()
    with Path("stored/pole", names.LOCK_FILE).open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "active local run" in run(*GALA, "fetch", path.as_uri(), "--output=stored", code=2)[1]

    # corridor.py is only in the run's bundle. Without a final model, the checkpoints are read.
    shutil.copytree(path, "unfinished", ignore=shutil.ignore_patterns(names.FINAL_DIRECTORY))
    program = (
        "import gala; model = gala.load('runs/pole'); import corridor; env = corridor.Corridor()\n"
        "print(*(int(each.predict(env.reset()[0])[0]) in (0, 1) for each in (model, gala.load('unfinished', env))))"
    )
    assert run(sys.executable, "-c", program)[0] == "True True\n"


def test_a_run_s_lock_and_the_flock_of_version_0_1_exclude_each_other(folder: Path) -> None:
    directory = RunDirectory(folder)
    with (folder / names.LOCK_FILE).open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert directory.is_live()
        assert not directory.acquire()
        fcntl.flock(lock, fcntl.LOCK_UN)
        assert directory.acquire()
        with pytest.raises(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    directory.release()


@pytest.mark.parametrize("name", ["a\\..\\..\\x", "C:/x", "C:x", "\\x", "\\\\host\\share\\x"])
def test_a_download_cannot_leave_its_folder_on_windows(name: str, folder: Path, monkeypatch) -> None:
    assert layout.is_run_file(name)  # on Linux, these are plain names
    monkeypatch.setattr(paths, "PurePath", PureWindowsPath)
    assert not layout.is_run_file(name)
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.addfile(tarfile.TarInfo(name))
    packed.seek(0)
    with pytest.raises(tar.ArchiveError, match="leaves its folder"):
        tar.extract(packed, folder, max_bytes=1, max_files=1)
