"""A correction recognises the controller that it was trained on."""

import importlib
import json
import subprocess
import sys
from contextlib import closing

import pytest

import gala
from controlled_plants import Oven
from corrected_run import evaluate_as_json, make_run, record_training
from gala.spec import Controller
from gala_worker import finalize
from gala_worker.environments.factory import make_simulators
from gala_worker.evaluation.final import verdict
from gala_worker.evaluation.models.standing import describe_edit
from gala_worker.observability.correction_record import complete_record
from gala_worker.system.identity import reads
from gala_worker.system.identity.controller import describe_change, identify_controller

FILES = {
    "mill.py": '''
from pathlib import Path

import numpy as np

import mill_parts.filters
from mill_parts import limit as cap

GAIN = 1.0
RAIN = 0.6
TABLE = {"low": 1}
TABLE.update(high=2)
WEIGHTS = np.loadtxt(Path(__file__).with_name("weights.txt"))
CALLS = [0]
level = 3


class Plant:
    def step(self):
        return RAIN * level


def control(observation, plant: Plant = None, bias=0):
    """Pump."""
    from mill_parts.late import offset

    CALLS[0] += 1
    level = mill_parts.filters.smooth(observation[0])
    return cap(GAIN * level * WEIGHTS[0] + TABLE["high"] + offset()) + bias


class Curve:
    def __init__(self, file="slope.txt"):
        self.slope = np.loadtxt(Path(__file__).parent / file)
        self.shift = np.loadtxt(Path(__file__).parent / "mill_parts" / "shift.txt")


def logged(observation):
    with Path(__file__).with_name("slope.txt").open("a") as file:
        print(observation, file=file)


if __name__ == "__main__":
    GAIN = 5
''',
    "weights.txt": "0.25 0.5",
    "slope.txt": "40.5",
    "steep.txt": "80.5",
    "mill_parts/shift.txt": "20.5",
    "mill_parts/__init__.py": "from .limits import *",
    "mill_parts/limits.py": "TOP = 900\ndef limit(x): return min(x, TOP)\ndef unused(): return 7",
    "mill_parts/filters.py": "def smooth(x): return 0.9 * x\ndef other(x): return 0.8 * x",
    "mill_parts/late.py": "def offset(): return 11",
}
CONTROLLER = Controller(id="mill:control")


def forget():
    for name in [name for name in sys.modules if name.startswith("mill")]:
        del sys.modules[name]


@pytest.fixture
def install(tmp_path_factory, monkeypatch):
    """Return a function that imports the project from a new folder, with one replacement in its files."""

    def install(old="", new=""):
        folder = tmp_path_factory.mktemp("project")
        (folder / "mill_parts").mkdir()
        assert any(old in content for content in FILES.values())
        for name, content in FILES.items():
            (folder / name).write_text(content.replace(old, new))
        forget()
        monkeypatch.syspath_prepend(folder)
        return importlib.import_module("mill")

    yield install
    forget()


def record():
    return json.loads(json.dumps(identify_controller(CONTROLLER)))


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("GAIN = 1.0", "GAIN = 2.0", "mill.GAIN"),
        ("GAIN = 1.0", "GAIN = 1.0\ndef tune():\n    global GAIN\n    GAIN = 2\ntune()", "mill.GAIN"),
        (") + bias", ") - bias", "mill.control"),
        ("bias=0", "bias=1", "mill.control"),
        ("high=2", "high=3", "mill.TABLE"),
        ("TOP = 900", "TOP = 800", "mill_parts.limits.TOP"),
        ("0.9 * x", "0.7 * x", "mill_parts.filters.smooth"),
        ("return 11", "return 12", "mill_parts.late.offset"),
        ("limit as cap", "unused as cap", "mill.cap"),
        ("0.25 0.5", "0.5 0.25", "mill.WEIGHTS"),
    ],
)
def test_a_change_is_named(install, old, new, named):
    install()
    trained = record()
    install(old, new)
    assert named in describe_change(trained, CONTROLLER)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("", ""),
        ("RAIN = 0.6", "RAIN = 0.9"),
        ("level = 3", "level = 4"),
        ("GAIN = 5", "GAIN = 6"),
        ('"""Pump."""', '"""Pump water."""  # steadily'),
        ("0.8 * x", "0.6 * x"),
        ("return 7", "return 8"),
        ("0.25 0.5", "0.25 0.5000000001"),
    ],
)
def test_another_folder_and_the_rest_of_its_files_are_no_change(install, old, new):
    install()
    trained = record()
    install(old, new).control([1.0])
    assert describe_change(trained, CONTROLLER) == ""
    forget()  # as in a learner whose simulators have their own processes
    assert describe_change(trained, CONTROLLER) == describe_change(record(), CONTROLLER) == ""


@pytest.mark.parametrize(
    ("controller", "old", "named"),
    [
        (Controller(id="mill:Curve"), "40.5", "mill.Curve's file slope.txt"),
        (Controller(id="mill:Curve"), "20.5", "mill.Curve's file mill_parts/shift.txt"),
        (Controller(id="mill:Curve", kwargs={"file": "steep.txt"}), "80.5", "the controller's file steep.txt"),
        (CONTROLLER, "0.25", "mill.WEIGHTS's file weights.txt"),
    ],
)
def test_an_edited_data_file_is_named(install, controller, old, named):
    install()
    forget()  # as in a learner whose simulators have their own processes
    trained = identify_controller(controller)
    install()
    assert describe_change(trained, controller) == ""
    install(old, "1")
    assert f": {named} changed" in describe_change(trained, controller)


@pytest.mark.slow
def test_a_file_whose_name_the_controller_computes_is_recorded_when_it_is_read(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(reads, "_found", {})
    (tmp_path / "tuned.py").write_text("import numpy\ndef act(observation):\n    return numpy.loadtxt(f'gain{1}')")
    (file := tmp_path / "gain1").write_text("500")
    (folder := tmp_path / "run").mkdir()
    run = make_run(folder, "tuned:act")
    reads.watch()
    with closing(make_simulators(run.plan.spec.environment, 1)) as simulators:
        simulators.reset(0)
    record_training(run)
    trained = complete_record({"uid": "uid-1"}, folder)
    assert describe_edit(trained, run.plan.spec.environment.corrected) == ""
    file.write_text("600")
    assert "its data gain1 changed" in describe_edit(trained, run.plan.spec.environment.corrected)


def test_a_controllers_log_is_no_change(install):
    module, controller = install(), Controller(id="mill:logged")
    trained = identify_controller(controller)
    module.logged(1)
    assert describe_change(trained, controller) == ""


def test_other_kwargs_are_a_change(install):
    install()
    assert "its kwargs" in describe_change(record(), Controller(id="mill:control", kwargs={"bias": 1}))


@pytest.mark.slow
@pytest.mark.usefixtures("one_compute_thread")
def test_a_correction_acts_only_with_its_own_controller(install, tmp_path, capsys, monkeypatch):
    install()
    (folder := tmp_path / "run").mkdir()
    record_training(make_run(folder, "mill:control"))
    monkeypatch.setattr(verdict, "judge", lambda *arguments: {"verdict": "better"})
    assert finalize.finalize(folder)["controller"]["delivered"] is False
    install()
    assert not gala.load(folder, env := Oven()).is_controller
    assert evaluate_as_json(folder, capsys)[0]["warnings"] == []
    install("GAIN = 1.0", "GAIN = 2.0")
    edited = r"mill:control is not the one that the correction was trained on.*mill.GAIN"
    for trained in (False, True):
        with pytest.warns(UserWarning, match=edited):
            assert gala.load(folder, env, trained=trained).is_controller != trained
    found, warnings = evaluate_as_json(folder, capsys)
    assert (found["isController"], "mill.GAIN changed" in warnings) == (True, True)
    found = finalize.finalize(folder)["controller"]
    assert (found["verdict"], found["delivered"], "mill.GAIN changed" in found["error"]) == ("incomplete", True, True)


SCRIPT = """
import warnings

import gala


class Still:
    def __call__(self, observation):
        return [0.0]


environment = {"id": "Pendulum-v1", "controller": {"id": Still, "correction": True}}
run = gala.train(environment=environment, total_steps=16, evaluation={"episodes": 1}, progress=False)
with warnings.catch_warnings(action="error", category=UserWarning):
    gala.load(run.path, trained=True)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_the_script_that_has_trained_on_its_class_loads_without_a_warning(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    done = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("use", ["GAIN = read()\ndef act(seen): return [GAIN]", "def act(seen): return [read()]"])
def test_a_data_file_counts_before_its_module_is_imported_and_whatever_its_name(tmp_path, monkeypatch, use):
    (tmp_path / "weighed.py").write_text(f"def read():\n    with open('w.txt') as f: return float(f.read())\n{use}")
    (tmp_path / "w.txt").write_text("1")
    (folder := tmp_path / "run").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    record_training(make_run(folder, "weighed:act"))
    del sys.modules["weighed"]
    (tmp_path / "w.txt").write_text("2")
    with pytest.warns(UserWarning, match="weighed:act is not the one that the correction was trained on"):
        gala.load(folder, Oven(), trained=True)
    del sys.modules["weighed"]
