"""README's example opens without its script: as 0.9.0 and as this version store it, also under the next Python."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnxruntime
import pytest

import gala
from gala.errors import UsageError
from gala.pickled import code_file

ROOT = Path(__file__).parents[2]
STORED = Path(__file__).with_name("runs-4e63e45e")
OBSERVATIONS = [[0.01, -0.02, 0.5], [-0.02, 0.03, -0.4]]
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("error:gala.load")]


def linear(observation):
    return -observation @ [4.8, 4.0, 0.2]


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("GALA_CODE_FILE", "")
    return Path(shutil.copytree(STORED / "drone", tmp_path / "drone"))


def pretend_another_python(run):
    (run / "code.pkl").write_bytes(re.sub(rb"Python 3\.\d+", b"Python 3.99", (run / "code.pkl").read_bytes(), count=1))


def act(model):
    return model.predict(np.array(OBSERVATIONS))[0].ravel().tolist()


def read_actions():
    return json.loads((STORED / "scores.json").read_text())["actions"]


def test_the_correction_acts_as_in_its_release_and_hands_over_on_an_error_code(run):
    model = gala.load(run, controller=None if sys.version_info[:2] == (3, 14) else linear)
    assert act(model) == pytest.approx(read_actions(), abs=1e-5)
    with pytest.warns(UserWarning, match="far outside those of the training"):
        action, _ = model.predict([0.01, -0.02, -999.0])
    assert (action.tolist(), model.handed_over) == ([1.0], True)


def test_it_needs_its_controller_under_another_python_and_takes_no_other(run):
    pretend_another_python(run)
    with pytest.raises(UsageError, match=r"for another Python; pass it: gala\.load\(path, controller=linear\)"):
        gala.load(run)
    for path in (run, run / "final/model.safetensors"):
        assert act(gala.load(path, controller=linear)) == pytest.approx(read_actions(), abs=1e-5)
    with pytest.warns(UserWarning, match=r"controller itself.*acts otherwise .* of 500 stored steps"):
        assert gala.load(run, controller=lambda each: 1.01 * linear(each)).is_controller
    shutil.rmtree(run / "learner-0/replay")
    with pytest.warns(UserWarning, match="controller itself, and trained=True.*no stored steps"):
        assert gala.load(run, controller=linear).is_controller
    with pytest.warns(UserWarning, match="no stored steps"):
        assert act(gala.load(run, controller=linear, trained=True)) == pytest.approx(read_actions(), abs=1e-5)


def test_the_spaces_of_a_class_do_not_count_if_its_instances_replace_them(run, monkeypatch):
    pretend_another_python(run)
    monkeypatch.setenv("GALA_CODE_FILE", str(run / "code.pkl"))

    class Replacing(code_file.find_without_code("Drone")):
        def __init__(self):
            self.action_space = None

    monkeypatch.setattr(code_file, "find_without_code", lambda name: Replacing)
    with pytest.raises(gala.GalaError, match=r"for Python 3\.99.*gala\.load\(path, env\)"):
        gala.load(run, controller=linear)


@pytest.fixture(scope="module")
def next_python():
    subprocess.run(["make", "-s", "install-next-python"], cwd=ROOT, check=True)
    return ROOT / ".venv/next/bin/python"


def open_with(python, run, controller):
    """Return the actions of `gala.load` and of the exported model."""
    program = f"""
import sys, gala, numpy
assert sys.version_info >= (3, 15)
print(gala.load(sys.argv[1], controller={controller}).predict(numpy.array({OBSERVATIONS}))[0].ravel().tolist())
"""
    options = {
        "cwd": run.parent,
        "text": True,
        "env": {key: it for key, it in os.environ.items() if key != "PYTHONPATH"},
    }
    loaded = json.loads(subprocess.check_output([python, "-W", "error:gala.load", "-c", program, run], **options))
    subprocess.check_call([python, "-m", "gala", "export", run, file := run.parent / "model.onnx"], **options)
    session, rows = onnxruntime.InferenceSession(file), np.float64(OBSERVATIONS)
    inputs = {"observation": rows, "controller_action": np.float32(linear(rows)[:, None].clip(-1, 1))}
    return loaded, session.run(["action"], inputs)[0].ravel().tolist()


@pytest.mark.timeout(1200)
def test_the_next_python_opens_the_run_of_0_9_0_given_its_controller(run, next_python):
    for actions in open_with(next_python, run, "lambda observation: -observation @ [4.8, 4.0, 0.2]"):
        assert actions == pytest.approx(read_actions(), abs=1e-5)


@pytest.mark.timeout(1200)
def test_the_next_python_opens_a_run_of_this_version_alone(tmp_path, next_python):
    (example,) = re.findall(r"^```python\n(.*?)^```", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    (script := tmp_path / "hover.py").write_text(
        f"{example}\nprint(run.model.predict({OBSERVATIONS})[0].ravel().tolist())"
    )
    *_, verdict, expected = subprocess.check_output([sys.executable, script], cwd=tmp_path, text=True).splitlines()
    script.unlink()
    assert verdict == "better"
    for actions in open_with(next_python, *tmp_path.glob("runs/*"), None):
        assert actions == pytest.approx(json.loads(expected), abs=1e-5)
