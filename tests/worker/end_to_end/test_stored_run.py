"""A real run on the real S3 server, used by its URI after its folder and its code are gone."""

import shutil
import subprocess
import sys

import gymnasium
import pytest

import gala
import s3_server
from gala.errors import CheckpointError

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]

MODULE = """
import gymnasium

def make(**options):
    return gymnasium.make("CartPole-v1", max_episode_steps=50, **options)
"""


def call_gala(*arguments):
    done = subprocess.run([sys.executable, "-P", "-m", "gala", *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_stored_run_is_evaluated_reported_and_loaded_without_its_folder(s3, tmp_path, monkeypatch):
    project, elsewhere = tmp_path / "project", tmp_path / "elsewhere"
    for folder in (project, elsewhere):
        folder.mkdir()
    (project / "short_pole.py").write_text(MODULE)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(project)
    run = gala.train(
        name="pole",
        environment={"id": "short_pole:make", "simulators": 2},
        learners=1,
        total_steps=200,
        storage={"uri": s3.uri},
        progress=False,
    )
    score, uri = run.score, f"{s3.uri}/pole"
    for file in filter(lambda path: path.is_file(), run.path.rglob("*")):
        assert not any(key.encode() in file.read_bytes() for key in (s3_server.ACCESS_KEY, s3_server.SECRET_KEY)), file
    monkeypatch.chdir(elsewhere)
    shutil.rmtree(project)

    [mean] = [line for line in call_gala("evaluate", uri, "--replay").splitlines() if line.split()[:1] == ["mean"]]
    assert float(mean.split()[1]) == pytest.approx(score, abs=0.051)

    assert call_gala("report", uri).strip().endswith("report.html")
    assert "short_pole:make" in (elsewhere / "report.html").read_text()

    with gymnasium.make("CartPole-v1") as env:
        action, _ = gala.load(f"{uri}/final/model.safetensors", env).predict(env.reset(seed=0)[0])
    assert action in (0, 1)

    fetched = elsewhere / "runs/pole"
    call_gala("fetch", uri)
    content = bytearray((fetched / "final/model.safetensors").read_bytes())
    content[-4] ^= 1  # still a valid model
    (fetched / "final/model.safetensors").write_bytes(content)
    with pytest.raises(CheckpointError, match="its card says"):
        gala.load(fetched / "final")
