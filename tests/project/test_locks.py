"""The images' lock files satisfy pyproject.toml, agree with each other, and have a hash for every package."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from gala.code.pod_checks import IMAGE_MARKERS

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
DOCKERFILE = (ROOT / "Dockerfile").read_text()
[TORCH] = re.findall(r"^TORCH \?= torch==(\S+)", (ROOT / "Makefile").read_text(), re.MULTILINE)
TORCH_LOCKS = sorted(path.stem for path in ROOT.glob("locks/torch-*.txt"))
PIN = re.compile(r"([a-z0-9-]+)==(\S+)(?: +--hash=sha256:[0-9a-f]{64})+")


def read_pins(lock):
    """Return each package's version. Fails on any other line, such as an index, a URL or a pin without a hash."""
    lines = (ROOT / "locks" / f"{lock}.txt").read_text().replace("\\\n", "").splitlines()
    pins = {line: PIN.fullmatch(line) for line in lines if not line.startswith("#")}
    assert [line for line, match in pins.items() if not match] == []
    return dict(match.groups() for match in pins.values())


def list_requirements(*extras):
    project = PYPROJECT["project"]
    return project["dependencies"] + [line for extra in extras for line in project["optional-dependencies"][extra]]


def find_unsatisfied(requirements, pins):
    parsed = ((each, pins.get(canonicalize_name(each.name))) for each in map(Requirement, requirements))
    return [str(each) for each, version in parsed if version is None or version not in each.specifier]


def test_a_missing_and_an_outdated_pin_are_found():
    assert find_unsatisfied(["A_b>=2", "c>=2", "d"], {"a-b": "2.0", "c": "1.9"}) == ["c>=2", "d"]


def test_the_build_tools_are_locked():
    assert find_unsatisfied(PYPROJECT["build-system"]["requires"], read_pins("build")) == [], "run `make lock`"


def test_the_operator_is_locked_without_torch():
    pins = read_pins("operator")
    assert find_unsatisfied(list_requirements("operator"), pins) == [], "run `make lock`"
    assert "torch" not in pins


@pytest.mark.parametrize("torch_lock", TORCH_LOCKS)
def test_the_worker_is_locked_with_each_build_of_torch(torch_lock):
    worker, torch = read_pins("worker"), read_pins(torch_lock)
    assert f"torch-{torch['torch']}" == torch_lock, "the Dockerfile finds the file by that name"
    assert "torch" not in worker
    assert worker | torch == torch | worker, "the second installation would replace packages of the first"
    requirements = list_requirements("worker", "report", "mlflow", "wandb")
    assert find_unsatisfied(requirements, worker | torch) == [], "run `make lock`"


def test_the_torch_of_development_is_that_of_the_image_and_locked():
    assert f"ARG TORCH=torch=={TORCH}\n" in DOCKERFILE
    assert f"torch-{TORCH}" in TORCH_LOCKS


def test_the_images_have_the_python_of_development():
    version = (ROOT / ".python-version").read_text().strip()
    assert PYPROJECT["project"]["requires-python"] == f">={version}"
    assert set(re.findall(r"python:([\d.]+)-slim", DOCKERFILE)) == {version} == {IMAGE_MARKERS["python_version"]}


def test_the_dockerfile_checks_hashes_whenever_it_uses_an_index():
    instructions = re.findall(r"^RUN .*", DOCKERFILE.replace("\\\n", ""), re.MULTILINE)
    installing = [each for each in instructions if " -m pip " in each]
    assert installing
    assert [each for each in installing if "--require-hashes" not in each and "--no-index" not in each] == []
