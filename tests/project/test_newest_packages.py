"""GALA works with the newest version of every package that a message or the manual tells users to install.

torch is left out, because the tests pin it. Each group gets an environment of its own, since one package may hold
another back, as transformers does tokenizers. That environment borrows all other packages from the tests'.
"""

import os
import re
import shlex
import subprocess
import sys
import sysconfig
import tomllib
import venv
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
NOT_FOR_USERS = {"operator", "dev", "dev-integrations"}
"""The operator's image installs its extra from a lock file."""

TEXT = """
from gala_worker.text import Tokens
found = Tokens("sentence-transformers/all-MiniLM-L6-v2", 4).encode("left")
assert [part.tolist() for part in found.values()] == [[101, 2187, 102, 0], [1, 1, 1, 0]], found
"""
SIMULATORS = """
from gala.spec import Environment, load
from gala_worker.environments.check import check_environment
ids = "minigrid:MiniGrid-Empty-5x5-v0", "highway_env:highway-fast-v0", "pybullet_envs_gymnasium:HopperBulletEnv-v0"
for name in ids:
    check_environment(Environment(id=name))
for name in ("lander", "mujoco", "multi-agent", "self-play", "traffic"):
    check_environment(load(f"examples/{name}.yaml").spec.environment)
"""
CONTROLLERS = """
from control.scenarios import play
from control.table import ROWS, get_controllers, read_rows
from control.tasks import TASKS, make_controller
recorded = get_controllers(read_rows(ROWS))
for name in (name for name, task in TASKS.items() if task.controller):
    (score,) = play(env := TASKS[name].make(), make_controller(name, env), 1)
    assert abs(score / recorded[name][0] - 1) < 0.05, (name, score)
"""


def run_tests(*ids):
    return ["-m", "pytest", "-q", "-p", "no:cacheprovider", *(f"tests/{each}" for each in ids)]


GROUPS = {
    "worker": (
        "[worker] [report] [export] [energy] gymnasium nvidia-ml-py onnxruntime tensorboard",
        run_tests(
            "worker/model/test_encoders.py::test_predict_onnx_and_videos_take_the_raw_observation",
            "worker/system/test_gpu_utilization.py",
            "common/report/test_page.py::test_the_same_run_gives_the_same_page",
        ),
    ),
    "cluster": ("[cluster]", run_tests("common/remote/test_client.py")),
    "tokenizers": ("tokenizers", ["-c", TEXT]),
    "language": (
        "[language] transformers peft",
        run_tests(
            "worker/end_to_end/test_example_reviews.py::test_texts_that_beat_their_siblings_become_likelier",
            "worker/environments/test_text.py::test_the_ids_are_those_of_transformers",
        ),
    ),
    "simulators": (
        "[mujoco] [multi-agent] [traffic] gymnasium[box2d,mujoco] minigrid highway-env pybullet-envs-gymnasium"
        " pettingzoo mpe2 pygame-ce eclipse-sumo traci",
        ["-c", SIMULATORS],
    ),
    "tools": (
        "[search] [mlflow] [wandb] [minari] [racetrack] optuna minari[hdf5,create]",
        run_tests(
            "common/test_example_search.py::test_proposed_parameters_give_a_valid_run",
            "worker/end_to_end/test_hooks.py::test_learners_that_both_create_the_run_keep_one_and_any_name_is_accepted",
            "worker/end_to_end/test_hooks.py::test_points_that_wandb_had_only_queued_when_its_process_was_killed_are_sent_again",
            "worker/algorithms/replay/test_recorded.py::test_a_data_set_gives_the_steps_that_the_simulators_would",
        ),
    ),
    "benchmark": (
        "[benchmark]",
        ["benchmarks/zoo/stable_baselines3_run.py", "benchmarks/zoo/lunarlander-a2c.yaml", "--set=spec.totalSteps=200"],
    ),
    "control": ("[control-benchmark] gym-anm", ["-c", CONTROLLERS]),
}
"""Each group's packages and GALA's extras, and the arguments of a Python program that uses them through GALA."""


def expand(names):
    """Return the requirements for packages and extras, without torch and without GALA itself."""
    listed = [each for name in names for each in (EXTRAS[name[1:-1]] if name.startswith("[") else [name])]
    return [each for each in listed if Requirement(each).name not in ("torch", "gala-rl")]


def list_advised():
    """Return the packages behind `pip install`, in lists of requirements, and in the manual's table of them."""
    patterns = "README.md", "docs/**/*.md", "examples/*.py", "examples/*.yaml", "common/**/*.py", "worker/**/*.py"
    text = "\n".join(file.read_text() for pattern in patterns for file in ROOT.glob(pattern))
    commands = re.findall(r"(?:`|: |^ *)pip install ([^`#)\n]+)", text, re.MULTILINE)
    words = [word for command in commands for word in shlex.split(command.split(", where")[0].rstrip('"'))]
    words += re.findall(r"install ([\w-]+), or list it in spec.code.requirements", text)
    for listed in re.findall(r"requirements: \[(.+?)\](?!\")", text):
        words += re.findall(r"(?:^|, )\"?([\w-]+)", listed)
    for table in re.findall(r"\| `pip install` \|.*?\n\n", text, re.DOTALL):
        words += re.findall(r"^\| `([\w-]+)` \|", table, re.MULTILINE)
    return {Requirement(word).name for word in words if re.fullmatch(r"[a-z][\w-]+(\[.*\])?", word)}


def test_every_advised_package_and_extra_is_in_a_group():
    covered = {name for names, _ in GROUPS.values() for name in names.split()}
    advised = list_advised()
    assert advised >= {"tokenizers", "optuna", "pygame-ce", "tensorboard", "traci"}
    assert advised <= {name.partition("[")[0] for name in covered}
    assert {f"[{extra}]" for extra in EXTRAS.keys() - NOT_FOR_USERS} <= covered


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("group", GROUPS)
def test_the_newest_versions_work(tmp_path, group):
    names, program = GROUPS[group]
    venv.create(tmp_path, symlinks=True)
    python, packages = tmp_path / "bin/python", Path(sysconfig.get_path("purelib", "venv", {"base": str(tmp_path)}))
    (packages / "borrowed.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    (tmp_path / "bin/gala").write_text(
        Path(sys.executable).with_name("gala").read_text().replace(sys.executable, str(python))
    )
    (tmp_path / "bin/gala").chmod(0o755)
    # pip removes nothing outside the new environment, whose own packages come first.
    install = "-m", "pip", "install", "--upgrade", "--no-compile", f"torch=={metadata.version('torch')}"
    subprocess.run([python, *install, *expand(names.split())], check=True)
    variables = os.environ | {"PYTHONPATH": os.pathsep.join((str(ROOT), str(ROOT / "benchmarks")))}
    subprocess.run([python, *program], cwd=ROOT, env=variables, check=True)
