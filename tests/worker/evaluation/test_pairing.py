"""Both players meet the same code and the same plant, or else the verdict allows for the difference."""

import sys
from pathlib import Path

import pytest

from compared_run import differences, end_run
from gala_worker import finalize
from gala_worker.evaluation import process

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]

EDITED = """
from pathlib import Path

from compared_tasks import Shift

BONUS = 100
HERE = Path(__file__).parent


class Edited(Shift):
    '''Lowers the bonus in all its files during its episode number `at`.'''

    def __init__(self, source, at):
        super().__init__(bonus=-1.0)
        self.source, self.at, self.episodes, self.loaded = source, at, 0, self.read()

    def read(self):
        return float((HERE / "bonus.txt").read_text())

    def step(self, action):
        observation, reward, is_over, *rest = super().step(action)
        import lazy_bonus

        bonus = {"module": BONUS, "lazy": lazy_bonus.BONUS, "loaded": self.loaded, "read": self.read()}[self.source]
        self.episodes += is_over
        if is_over and self.episodes == self.at:
            for name in ("edited.py", "lazy_bonus.py", "bonus.txt"):
                (HERE / name).write_text((HERE / name).read_text().replace("100", "0"))
        return observation, reward + is_over * bonus, is_over, *rest
"""


@pytest.fixture(autouse=True)
def environments(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")


@pytest.mark.parametrize(("source", "at"), [("module", 10), ("lazy", 1), ("loaded", 10), ("read", 10), ("read", 5)])
def test_an_edit_during_the_evaluation_changes_no_pair(tmp_path, monkeypatch, source, at):
    for name, text in {"edited.py": EDITED, "lazy_bonus.py": "BONUS = 100", "bonus.txt": "100"}.items():
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    try:
        run = end_run(tmp_path / "run", environment={"id": "edited:Edited"}, source=source, at=at)
    finally:
        sys.modules.pop("edited", None)
    card = finalize.finalize(run)
    assert (tmp_path / "bonus.txt").read_text() == "0"
    assert differences(card) == pytest.approx([-1] * 10, abs=1e-4)
    assert card["controller"]["verdict"] == "worse"


@pytest.mark.parametrize("when", ["built", "imported"])
@pytest.mark.parametrize("processes", [None, pytest.param(2, marks=pytest.mark.processes)])
def test_both_get_what_a_simulator_draws_once(tmp_path, when, processes):
    options = {"environment": {"processes": processes}, "evaluation": {"parallel": bool(processes)}}
    run = end_run(tmp_path / "run", "House", bonus=-1.0, when=when, log=str(log := tmp_path / "log"), **options)
    log.write_text("")
    card = finalize.finalize(run)
    assert differences(card) == pytest.approx([-1] * 10, abs=1e-3)
    assert (card["controller"]["verdict"], log.read_text().count("built")) == ("worse", processes or 1)


@pytest.mark.parametrize("hides", [False, True])
def test_a_simulator_with_numbers_of_its_own_is_paired_through_copies(tmp_path, hides):
    card = finalize.finalize(end_run(tmp_path, "OwnNumbers", hides=hides))
    assert differences(card) == pytest.approx([1] * 10, abs=1e-4)
    assert len(set(card["controller"]["returns"])) == 10
    assert card["notices"] == []


@pytest.mark.parametrize(("name", "kwargs"), [("OwnNumbers", {"has_load": True}), ("UnseededHouse", {})])
def test_simulators_that_are_no_copies_are_shared(tmp_path, name, kwargs):
    card = finalize.finalize(end_run(tmp_path, name, scale=0.0, bonus=-1.0, **kwargs))
    assert differences(card) == pytest.approx([-1] * 10, abs=1e-3)
    assert card["controller"]["differentStarts"] == 10


def test_a_server_with_a_rhythm_favours_neither(tmp_path):
    card = finalize.finalize(end_run(tmp_path / "run", "Alternating", counter=str(tmp_path / "count"), bonus=0.0))
    assert sorted(differences(card)) == [-100] * 5 + [100] * 5
    assert card["controller"]["verdict"] == "not distinguishable"


def test_a_draw_for_a_whole_scene_favours_neither(tmp_path):
    options = {"vectorization_mode": "vector_entry_point", "bonus": 0.0}
    card = finalize.finalize(end_run(tmp_path, "weather", evaluation={"episodes": 12}, **options))
    found = sorted(differences(card))
    assert found == pytest.approx([-found[-1]] * 6 + [found[-1]] * 6, abs=1e-3)
    assert (found[-1] > 0, card["controller"]["verdict"]) == (True, "not distinguishable")


@pytest.mark.parametrize(
    ("name", "controller", "words"),
    [("Shift", "hangs", "no progress"), ("scene", "raises", "diverged"), ("scene", "exits", "exit code 3")],
)
def test_a_controller_that_hangs_or_breaks_a_scene_costs_no_score(tmp_path, monkeypatch, name, controller, words):
    monkeypatch.setattr(process, "HUNG_SECONDS", 3.0 if controller == "hangs" else process.HUNG_SECONDS)
    kwargs = {"vectorization_mode": "vector_entry_point"} if name == "scene" else {}
    card = finalize.finalize(end_run(tmp_path, name, f"compared_tasks:{controller}", {"episodes": 6}, **kwargs))
    assert (card["evaluation"]["greedy"]["episodes"], card["controller"]["verdict"]) == (6, "incomplete")
    assert words in card["controller"]["error"]
