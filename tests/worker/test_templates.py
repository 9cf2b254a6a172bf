"""Every template of `gala init` loads with what a pod has: the worker image, the shipped files and its requirements.

The tests' interpreter has more packages than that, so each check runs in one that sees only links to the right ones.
It plays the environment too, because a library may import a package only then, as Gymnasium does Box2D.
"""

import contextlib
import importlib.util
import json
import os
import re
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from gala.cli.init import find_templates, init
from gala.code import bundle
from gala.code.pod_checks import IMAGE_MARKERS
from gala.remote.code import pack_document
from gala.spec.parsing import loader

ROOT = Path(__file__).parents[2]
REQUIREMENTS = {
    name: loader.read(file)["spec"].get("code", {}).get("requirements") for name, file in find_templates().items()
}
PROBE = """
import importlib, json, sys, traceback
from gala.code.modules import list_named_modules
from gala.spec import RunSpec
from gala_worker.environments.check import check_environment

errors, path = {}, list(sys.path)
for template, (folder, fields) in json.load(sys.stdin).items():
    sys.path[:], spec = [folder, *path], RunSpec.model_validate(fields)
    try:
        for module in list_named_modules(spec):
            importlib.import_module(module)
        if "environment" in fields:
            check_environment(spec.environment)
    except Exception:
        errors[template] = traceback.format_exc()
print("\\n" + json.dumps(errors))
"""

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


def list_image_distributions():
    locks = [ROOT / "locks/worker.txt", *ROOT.glob("locks/torch-*.txt")]
    return {name for lock in locks for name in re.findall(r"^([\w.-]+)==", lock.read_text(), re.MULTILINE)}


def list_required_distributions(requirements):
    """Return the distributions that pip would install for the requirements, going by this interpreter's."""
    found, pending = set(), [Requirement(text) for text in requirements]
    while pending:
        requirement = pending.pop()
        name = canonicalize_name(requirement.name)
        for extra in {"", *requirement.extras} - {extra for each, extra in found if each == name}:
            found.add((name, extra))
            markers = IMAGE_MARKERS | {"extra": extra}
            needed = map(Requirement, metadata.requires(name) or ())
            pending += (each for each in needed if not each.marker or each.marker.evaluate(markers))
    return {name for name, _ in found}


def link_distributions(names, folder):
    """Make `folder` a site-packages with those of the distributions that this interpreter has."""
    folder.mkdir()
    for distribution in (each for name in names for each in metadata.distributions(name=name)):
        tops = {line.partition(",")[0].partition("/")[0] for line in distribution.read_text("RECORD").splitlines()}
        for top in tops - {"..", "__pycache__"}:
            with contextlib.suppress(FileExistsError):  # a namespace package
                (folder / top).symlink_to(distribution.locate_file(top))
    return folder


def ship(template, folder):
    """Return the folder with the files that `gala init` and `gala submit` bring to a pod, and the spec."""
    folder.mkdir()
    with contextlib.chdir(folder):
        init(template)
        document = loader.read("galarun.yaml")
        if packed := pack_document(document, Path("galarun.yaml")):
            bundle.unpack(packed.data, folder / "pod")
    return str(folder / "pod"), document["spec"]


def find_errors(templates, packages, folder):
    """Return the tracebacks of the templates that do not load with GALA and the folders `packages`, by name."""
    runs = json.dumps({template: ship(template, folder / template) for template in templates})
    path = os.pathsep.join(map(str, (ROOT / "common", ROOT / "worker", *packages)))
    command, variables = [sys.executable, "-S", "-P", "-c", PROBE], os.environ | {"PYTHONPATH": path}
    done = subprocess.run(command, input=runs, capture_output=True, text=True, env=variables, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    """The image's packages in this interpreter's versions, which may have other dependencies than the locked ones."""
    installed = [name for name in list_image_distributions() if any(metadata.distributions(name=name))]
    return link_distributions(list_required_distributions(installed), tmp_path_factory.mktemp("image") / "packages")


def test_exactly_the_templates_that_the_image_cannot_load_name_requirements(image, tmp_path):
    errors = find_errors(REQUIREMENTS, [image], tmp_path)
    assert {name: error for name, error in errors.items() if not REQUIREMENTS[name]} == {}
    missing = {name for name, error in errors.items() if "No module named" in error}
    assert missing == {name for name, requirements in REQUIREMENTS.items() if requirements}


@pytest.mark.parametrize("template", [name for name, requirements in REQUIREMENTS.items() if requirements])
def test_a_templates_requirements_are_enough(image, tmp_path, template):
    if template == "traffic" and not importlib.util.find_spec("sumo"):
        pytest.skip("needs the extra traffic, which takes 500 MB and the system's libgl1")
    requirements, folder = REQUIREMENTS[template], tmp_path / "packages"
    try:
        packages = [link_distributions(list_required_distributions(requirements), folder), image]
    except metadata.PackageNotFoundError:  # no extra of the tests has it, so it needs a package index
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target", folder]
        subprocess.run([*pip, *requirements], check=True)
        packages = [image, folder]  # a pod keeps the image's versions
    assert find_errors([template], packages, tmp_path) == {}
