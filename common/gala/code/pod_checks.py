"""Checks, before a run is submitted, that a pod can install its requirements and import its modules.

What fails in every image is refused. What fails only in the stock worker image is a warning, because the operator's
default image, like `spec.worker.image`, may have more.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from importlib import metadata
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final

from gala.code import modules, requirement_lines, requirements
from gala.code.requirement_lines import ARCHIVE, FIND_LINKS, RequirementLine, normalise
from gala.errors import Problem, SpecError
from gala.spec import RunSpec
from gala.support.installation import DISTRIBUTIONS, EXTRA_MODULES
from gala.support.paths import relative

if TYPE_CHECKING:  # slow to import, and most runs have no requirements
    from packaging.specifiers import SpecifierSet

IMAGE_EXTRAS: Final = ("worker", "report", "mlflow", "wandb")
"""The extras of GALA that the Dockerfile installs in the worker image."""
IMAGE_MARKERS: Final = {
    "os_name": "posix",
    "sys_platform": "linux",
    "platform_system": "Linux",
    "implementation_name": "cpython",
    "platform_python_implementation": "CPython",
    "python_version": "3.14",
    "python_full_version": "3.14.99",
}
"""The values of environment markers in that image, whatever machine submits the run."""
_OWN_IMAGE: Final = "name an image that has it in spec.worker.image"
_OLD_SPECIFIER: Final = re.compile(r"[\w.-]+\s*(\[.*\])?\s*(\(|[<>]|[=!~]=)|.*\$\{")
"""The start of a line that is no valid requirement today, but that pip may yet accept or complete."""


def sets_python_path(spec: RunSpec) -> bool:
    """Return whether the pods have their own way to the user's modules, such as a volume."""
    return any(variable.name == "PYTHONPATH" for variable in spec.worker.env)


def check_requirements(spec: RunSpec, lines: Sequence[RequirementLine]) -> list[str]:
    """Return warnings about the lines that a pod would install. Raises: SpecError for those that cannot work there."""
    lines = [line for line in lines if line.applies(IMAGE_MARKERS)]
    refused = list(_find_contradictions(lines))
    doubts = [problem for line in lines if (problem := _check_location(spec, line))]
    for line in lines:
        if not (line.option or line.location or line.requirement or _OLD_SPECIFIER.match(line.text)):
            refused.append(line.refuse("must be a pip requirement", "write one such as minigrid==3.0.0"))
        if line.name == "torch" and not (line.requirement and line.requirement.specifier.contains("9999")):
            doubts.append(line.refuse("must allow the image's torch, which is never replaced", "check that it does"))
    if refused:
        raise SpecError(refused)
    return [f"warning: {problem}" for problem in doubts]


def check_find_links(lines: Iterable[RequirementLine], root: Path, shipped: Collection[str]) -> Iterator[str]:
    """Yield a warning for each `--find-links` in the folder `root` whose packages are not among the `shipped` paths.

    pip ignores such a folder, and may find the packages in an index.
    """
    for line in lines:
        if line.option == FIND_LINKS and line.relative_path:
            path = Path(os.path.normpath(root / line.relative_path))
            archives = [each for each in path.glob("*") if ARCHIVE.search(each.name)] or [path]
            names = [relative(each, root) for each in archives]
            if not all(name in shipped or any(each.startswith(f"{name}/") for each in shipped) for name in names):
                remedy = (
                    "put its packages into the folder of spec.code.path; if git ignores them, add the line "
                    f"!{relative(path, root) if path.is_relative_to(root) else path.name}/* to .galaignore"
                )
                yield f"warning: {line.refuse('names a folder that is not shipped', remedy)}"


def check_submodules(named: Iterable[str], shipped: Collection[str]) -> None:
    """Raise SpecError for a named module that its shipped package lacks. That package hides any in the image."""
    problems = [
        Problem(
            path="spec.code",
            message=f"module {module} is not shipped, although its package is",
            remedy="check the name, and that no ignore file lists it",
        )
        for module in named
        if module not in shipped and f"{module.partition('.')[0]}.__init__" in shipped
    ]
    if problems:
        raise SpecError(problems)


def check_modules(
    spec: RunSpec, lines: Sequence[RequirementLine], named: Iterable[str], imported: Iterable[str] = ()
) -> list[str]:
    """Return warnings about the modules that are not shipped, and that nothing is known to bring to a pod.

    Args:
        lines: the requirements that a pod would install.
        named: the modules that the spec names.
        imported: those that the shipped modules always import.
    """
    if spec.worker.image or sets_python_path(spec):
        return []
    packages = [line for line in lines if line.is_package and line.applies(IMAGE_MARKERS)]
    known = {normalise(each.partition(".")[0]) for extra in IMAGE_EXTRAS for each in EXTRA_MODULES[extra]}
    known |= {line.name for line in packages}
    doubtful = {each: each.partition(".")[0] for each in (*named, *imported)}
    if not (doubtful := {each: top for each, top in doubtful.items() if normalise(top) not in known}):
        return []
    wanted, are_all_known = _list_distributions(packages)
    wanted |= _list_distributions([requirement_lines.parse(f"{DISTRIBUTIONS[0]}[{','.join(IMAGE_EXTRAS)}]", "")])[0]
    providers, warnings = _find_providers(), []
    for module, top in doubtful.items():
        if normalise(top) in wanted or wanted & set(map(normalise, providers.get(top, ()))):
            continue
        remedy = f"add {providers[top][0] if top in providers else 'its package'} to spec.code.requirements"
        if top not in providers:
            remedy = f"check the name, submit from the folder that has it, {remedy}"
        problem = Problem(
            path="spec.code",
            message=f"module {module} is not shipped, and no requirement is known to provide it",
            remedy=f"unless the operator's default image has it, {remedy}, or {_OWN_IMAGE}",
        )
        if module in named or are_all_known:
            warnings.append(f"warning: {problem}")
    return warnings


def _find_providers() -> dict[str, list[str]]:
    """Return the installed distributions by their top-level modules."""
    found = metadata.packages_distributions()
    return {top: list(filter(None, names)) for top, names in found.items() if any(names) and modules.is_users(top)}


def _list_distributions(lines: Iterable[RequirementLine]) -> tuple[set[str], bool]:
    """Return the distributions that the lines bring, going by this machine's, and whether it has them all."""
    seen, pending, are_all_known = set[tuple[str, str]](), list(lines), True
    while pending:
        line = pending.pop()
        extras = [extra for extra in ("", *line.extras) if (line.name, extra) not in seen]
        seen.update((line.name, extra) for extra in extras)
        distribution = requirements.find_distribution(line.name)
        if distribution is None or line.location:
            are_all_known = False
        for text in (distribution.requires or ()) if distribution and extras else ():
            needed = requirement_lines.parse(text, "")
            if any(needed.applies(IMAGE_MARKERS | {"extra": extra}) for extra in extras):
                pending.append(needed)
    return {name for name, _ in seen}, are_all_known


def _check_location(spec: RunSpec, line: RequirementLine) -> Problem | None:
    if line.path and not line.relative_path:
        mounts = spec.worker.pod_template.spec.volume_mounts if spec.worker.pod_template else ()
        if any(PurePosixPath(posixpath.normpath(line.path)).is_relative_to(mount.mount_path) for mount in mounts):
            return None
        remedy = "put it into the folder of spec.code.path and name it by a relative path, or mount a volume there"
        if line.name and not line.option:  # as `pip freeze` lists the packages of conda
            remedy = f"write {line.name}==VERSION as `pip list --format=freeze` does, or {remedy}"
        return line.refuse("names an absolute path, which a pod has only if its image does", remedy)
    if tool := re.match(r"(git|hg|svn|bzr)[+@:]", line.location):
        remedy = f"name the URL of an archive, ship a wheel from `pip wheel`, or {_OWN_IMAGE}"
        return line.refuse(f"needs {tool[1]}, which the stock worker image lacks", remedy)
    return None


def _find_contradictions(lines: Iterable[RequirementLine]) -> Iterator[Problem]:
    """Yield a problem for each line that allows no version together with GALA's bounds, or with an earlier line."""
    earlier = [(each, "GALA") for each in requirements.list_bounds(DISTRIBUTIONS[0])]
    for line in lines:
        if (new := line.requirement) is None:
            continue
        for old, owner in earlier:
            if normalise(old.name) == line.name and not _allows_a_version(old.specifier & new.specifier):
                message = f"contradicts {old.name}{old.specifier}, which {owner} needs"
                yield line.refuse(message, "loosen or remove the pin")
                break
        earlier.append((new, line.field))


def _allows_a_version(specifiers: SpecifierSet) -> bool:
    """If any version is allowed, so is a bound, a version just above one, or the lowest version."""
    from packaging.version import InvalidVersion, Version

    candidates = ["0"]
    for specifier in specifiers:
        with contextlib.suppress(InvalidVersion):
            bound = Version(specifier.version.removesuffix(".*"))
            candidates += [str(bound), f"{bound.base_version}.0.0.0.1"]
            candidates.append(".".join(map(str, (*bound.release[:-1], bound.release[-1] + 1))))
    return any(specifiers.contains(each, prereleases=True) for each in candidates)
