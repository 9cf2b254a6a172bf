"""A run that an earlier release began with a credential in `kwargs` resumes, and publishes it nowhere."""

import os
import shutil
import sys
from unittest import mock

import gymnasium
import pytest

import gala
from gala.errors import SpecError

pytestmark = [pytest.mark.processes, pytest.mark.slow]
KEY = "made-up-key"


def test_a_stored_run_keeps_its_credential_in_private_files_only(tmp_path, monkeypatch):
    class Remote(gymnasium.Wrapper):
        def __init__(self, env, api_key):
            super().__init__(env)
            assert api_key[::-1] == "yek-pu-edam"

    def train(total_steps):
        return gala.train(
            name="remote",
            algorithm="GALA-A2C",
            environment={"id": "CartPole-v1", "wrappers": [{"id": Remote, "kwargs": {"api_key": KEY}}]},
            learners=1,
            total_steps=total_steps,
            evaluation={"episodes": 1},
            storage={"uri": f"file://{tmp_path}/bucket"},
            progress=False,
        )

    monkeypatch.chdir(tmp_path)
    with pytest.raises(SpecError, match="must not hold a credential"):
        train(200)
    with mock.patch("gala.local.stored_run.find_credentials", return_value=[]):  # as up to 0.8.0
        shutil.rmtree(train(200).path)

    folder = train(400).path
    assert all((folder / name).is_file() for name in ("final/model.safetensors", "final/card.json", "report.html"))
    holders = [file for file in folder.rglob("*") if file.is_file() and KEY.encode() in file.read_bytes()]
    assert sorted(file.name for file in holders) == ["galarun.yaml", "plan.json"]
    code = [folder / "code.pkl", *folder.glob("code/*.tar.gz")]
    assert {file.stat().st_mode & 0o777 for file in (*holders, *code)} == {0o600}
    stored = [file for file in (tmp_path / "bucket").rglob("*") if file.is_file()]
    secret = [file for file in stored if KEY.encode() in file.read_bytes() or file.name.endswith((".pkl", ".tar.gz"))]
    assert {file.name for file in secret} >= {"galarun.yaml", "plan.json", "code.pkl"}
    assert [file for file in secret if file.stat().st_mode & 0o077] == []
    assert (tmp_path / "bucket/remote/final/card.json").stat().st_mode == (folder / "final/card.json").stat().st_mode
    with mock.patch.dict(os.environ), mock.patch("sys.path", [*sys.path]):  # loading activates the run's code
        assert gala.load(folder).predict([0.0] * 4)[0] in (0, 1)
