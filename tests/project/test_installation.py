"""GALA installed from a wheel and from a git URL trains in an empty folder, without the checkout.

The new environments borrow the dependencies of the tests' one, so only the template control needs a package index.
"""

import importlib.util
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

import onnx
import pytest

from gala.run_folder.rundir import RunDirectory
from waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
OFFLINE = ("--quiet", "--no-deps", "--no-build-isolation", "--no-index", "--no-cache-dir")


def make_environment():
    return {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "GIT_"))}


def run(*command, cwd=None):
    done = subprocess.run(command, cwd=cwd, env=make_environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def source(tmp_path):
    """A copy of the files that a wheel is built from."""
    copy = tmp_path / "source"
    for folder in ("common", "operator", "worker", "examples"):
        shutil.copytree(ROOT / folder, copy / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for file in ("pyproject.toml", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / file, copy)
    return copy


@pytest.fixture
def programs(tmp_path):
    """The bin folder of a new environment. It ignores the .pth files of borrowed folders, and so the checkout."""
    folder = tmp_path / "venv"
    venv.create(folder, symlinks=True)
    borrowed = {Path(importlib.util.find_spec(name).origin).parents[1] for name in ("torch", "pip", "hatchling")}
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    (packages / "borrowed.pth").write_text("".join(f"{path}\n" for path in borrowed))
    return folder / "bin"


def install(programs, *requirement):
    run(programs / "python", "-m", "pip", "install", *OFFLINE, "--ignore-installed", "--no-compile", *requirement)


def train(programs, folder, *template):
    """Run `gala init` and `gala run` in a new folder, and return the card."""
    folder.mkdir()
    program = "import gala, gala_worker, importlib.metadata as m; print(m.version('gala-rl'), gala.__version__)"
    program += "; print(gala.__file__); print(gala_worker.__file__)"
    versions, *files = run(programs / "python", "-c", program, cwd=folder).splitlines()
    assert versions == f"{VERSION} {VERSION}"
    assert run(programs / "gala", "--version", cwd=folder) == f"gala {VERSION}\n"
    assert all(Path(file).is_relative_to(programs.parent) for file in files)
    assert "gala run galarun.yaml" in run(programs / "gala", "init", *template, cwd=folder)
    output = run(programs / "gala", "run", "galarun.yaml", "--learners=1", "--set=spec.totalSteps=4000", cwd=folder)
    assert "checkout" not in output
    (card,) = folder.glob("runs/*/final/card.json")
    found = json.loads(card.read_text())
    assert found["versions"]["gala"] == VERSION
    return found


def test_a_wheel(source, programs, tmp_path):
    run(sys.executable, "-m", "pip", "wheel", *OFFLINE, "--wheel-dir", tmp_path, source)
    shutil.rmtree(source)
    install(programs, tmp_path / f"gala_rl-{VERSION}-py3-none-any.whl")
    (installed,) = programs.parent.glob("lib/*/site-packages/gala/dashboard/static")
    static = ROOT / "common/gala/dashboard/static"
    assert {file.relative_to(installed) for file in installed.rglob("*")} == {
        file.relative_to(static) for file in static.rglob("*")
    }
    card = train(programs, tmp_path / "empty", "custom")
    assert card["spec"]["environment"]["id"] == "corridor:Corridor"
    assert card["evaluation"]["greedy"]["meanReturn"] > 0.35


def test_a_git_url(source, programs, tmp_path):
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")
    for command in (["init"], ["add", "."], [*identity, "commit", "--message=test"]):
        run("git", *command, cwd=source)
    install(programs, f"gala-rl[worker] @ git+file://localhost{source}")
    shutil.rmtree(source)
    card = train(programs, tmp_path / "empty")
    assert card["spec"]["environment"]["id"] == "CartPole-v1"
    assert card["evaluation"]["greedy"]["episodes"] >= 10


def test_an_editable_install_reads_the_templates_from_its_checkout(source, programs, tmp_path):
    install(programs, "--editable", source)
    (source / "examples/added.yaml").write_text("# Added after the installation.\n")
    run(programs / "gala", "init", "added", cwd=tmp_path)
    assert (tmp_path / "galarun.yaml").read_text().startswith("# Added")


def kill_after_a_checkpoint(programs, folder):
    """Start the template control, kill its launcher and its learner, and return what it has printed."""
    command, out = (programs / "gala", "run", "galarun.yaml", "--set=spec.checkpoint.everySteps=1500"), folder / "runs"
    with subprocess.Popen(command, cwd=folder, env=make_environment(), stdout=subprocess.PIPE, text=True) as launcher:
        try:
            eventually(lambda: launcher.poll() or any(out.glob("*/learner-0/checkpoints/step-*")), 900, 0.5)
            launcher.send_signal(signal.SIGSTOP)  # it would restart the learner, and without it that would save
            os.kill(*RunDirectory(out / "control").read_record().worker_pids, signal.SIGKILL)
        finally:
            launcher.kill()
        return launcher.stdout.read()


@pytest.mark.learning
@pytest.mark.timeout(1800)
def test_the_template_control_beats_its_controller_from_a_wheel(source, programs, tmp_path):
    """It is killed on the way, and exported. `gala run` installs gym-anm, so this test needs a package index."""
    run(programs / "python", "-m", "pip", "wheel", *OFFLINE, "--wheel-dir", tmp_path, source)
    install(programs, *tmp_path.glob("*.whl"))
    (folder := tmp_path / "grid").mkdir()
    run(programs / "gala", "init", "control", cwd=folder)
    assert "control starts: GALA-MB" in kill_after_a_checkpoint(programs, folder)
    output = run(programs / "gala", "run", "galarun.yaml", cwd=folder)
    assert "control resumes: GALA-MB" in output
    assert '"resumed"' in (folder / "runs/control/learner-0/metrics.jsonl").read_text()
    card = json.loads((folder / "runs/control/final/card.json").read_text())
    compared, [limit] = card["controller"], card["limits"]
    assert (compared["verdict"], "better than the controller" in output) == ("better", True), output
    assert -62 < compared["meanReturn"] < -60
    assert "Against the controller" in (folder / "runs/control/report.html").read_text()
    assert f"voltage at least 0.9 and at most 1.1: model worst {limit['model']['worst']:g}, broken in 0" in output
    assert [(limit[each]["broken"], limit[each]["unmeasured"]) for each in ("model", "controller")] == [(0, 0)] * 2

    run(programs / "gala", "export", "runs/control", "control.onnx", cwd=folder)
    graph = onnx.load(folder / "control.onnx").graph
    assert [each.name for each in graph.input] == ["observation", "controller_action"]
    assert sum(math.prod(each.dims) for each in graph.initializer) < 10_000  # the learned model has ten times as many

    options = "--episodes=1", "--set=spec.evaluation.kwargs.demand=0.7", "--json"
    other = json.loads(run(programs / "gala", "evaluate", "runs/control", *options, cwd=folder))
    assert abs(other["controller"]["meanReturn"] - compared["meanReturn"]) > 5
    assert other["limits"][0]["controller"]["worst"] != pytest.approx(limit["controller"]["worst"], abs=1e-3)
