"""Virtual environments that have only the packages of one of GALA's extras. They link to the tests' own packages."""

import os
import subprocess
import sysconfig
import tomllib
import venv
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]


def create_environment(folder: Path, extra: str | None) -> Path:
    """Create an environment as `pip install gala-rl[extra]` would, and return its Python."""
    venv.create(folder, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    requirements = [*PROJECT["dependencies"], *(PROJECT["optional-dependencies"][extra] if extra else ())]
    for name in {PROJECT["name"], *_list_distributions(requirements)}:
        distribution = metadata.distribution(name)
        for top in {file.parts[0] for file in distribution.files} - {"..", "__pycache__"}:
            if not (packages / top).is_symlink():
                (packages / top).symlink_to(distribution.locate_file(top))
    return folder / "bin/python"


def run_script(python: Path, folder: Path, script: str) -> subprocess.CompletedProcess[str]:
    """Run a script as a user would, and assert that it succeeds."""
    (folder / "script.py").write_text(script)
    variables = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONSAFEPATH")}
    done = subprocess.run([python, "script.py"], cwd=folder, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def _list_distributions(requirements: list[str]) -> set[str]:
    pending, seen = [Requirement(each) for each in requirements], set()
    while pending:
        requirement = pending.pop()
        for extra in ("", *requirement.extras):
            if (key := (canonicalize_name(requirement.name), extra)) not in seen:
                seen.add(key)
                needed = map(Requirement, metadata.requires(requirement.name) or ())
                pending += (each for each in needed if not each.marker or each.marker.evaluate({"extra": extra}))
    return {name for name, _ in seen}
