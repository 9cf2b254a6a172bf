"""The hash of the user's code, by which comparisons tell runs apart that have the same spec."""

from __future__ import annotations

from pathlib import Path

import pytest

from gala.report.facts import get_code
from gala.report.read import read_run
from gala.spec import RunSpec
from gala_worker.system.identity.record import CodeRecord
from worker_harness import WorkerHarness, over_after

TASK = """
from gymnasium.envs.classic_control import CartPoleEnv
import hashed_gains

class Pole(CartPoleEnv):
    pass
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.syspath_prepend(tmp_path)
    for name, content in {"hashed_task": TASK, "hashed_gains": "GAIN = 1", "hashed_net": "WIDTH = 8"}.items():
        (tmp_path / f"{name}.py").write_text(content)
    return tmp_path


@pytest.mark.parametrize(
    ("file", "content", "is_same"),
    [("gains", "GAIN = 2", False), ("net", "WIDTH = 9", False), ("gains", "GAIN=1  # a comment", True)],
)
def test_an_edit_changes_it_and_a_seed_does_not(folder: Path, file: str, content: str, is_same: bool) -> None:
    def identify(seed: int) -> str:
        spec = {"environment": {"id": "hashed_task:Pole"}, "policy": {"network": "hashed_net:Net"}, "seed": seed}
        return CodeRecord(RunSpec.model_validate(spec)).identify_all()

    before = identify(1)
    (folder / f"hashed_{file}.py").write_text(content)
    assert (identify(2) == before) == is_same


def test_a_run_records_each_version_that_it_has_trained_with(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    harness = WorkerHarness(folder, monkeypatch)
    harness.write_plan(environment={"id": "hashed_task:Pole", "simulators": 2})
    for updates, gain, versions in ((1, 1, 1), (2, 1, 1), (3, 2, 2)):
        (folder / "hashed_gains.py").write_text(f"GAIN = {gain}")
        assert harness.run(over_after(updates))
        assert [len(each) for each in get_code(read_run(folder / "led")).split(", ")] == [8] * versions
    assert harness.events()[0]["event"] == "seeded"
