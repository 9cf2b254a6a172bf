"""A run's pip requirements: what they come to, and their installation.

They are installed into a new virtual environment that also sees this interpreter's packages. pip therefore installs
only what is missing, and never changes this interpreter's own environment, which may be read-only.
"""

from __future__ import annotations

import dataclasses
import importlib.util
import os
import posixpath
import re
import shutil
import subprocess
import sys
import sysconfig
import time
import venv
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Final

from gala.code import pip_log, project, requirement_lines
from gala.code.manifest import Manifest
from gala.code.requirement_lines import RequirementLine, format_extras, redact
from gala.errors import GalaError, RunError, UsageError
from gala.spec.code import Code
from gala.support.installation import DISTRIBUTIONS

if TYPE_CHECKING:  # slow to import, and most runs have no requirements
    from packaging.requirements import Requirement

MAX_MESSAGE: Final = 880
"""Characters of a failure's message. The operator shows a pod's last line, up to 900 characters."""
PROJECT_FIELD: Final = "the project's dependencies"
_SHOWN: Final = 8
_SKIPPED: Final = (*DISTRIBUTIONS, "pkg-resources")
"""GALA is installed already. `pip freeze` on older Ubuntu lists a pkg-resources that no index has."""
_IDLE_EXTRAS: Final = ("worker", "report", "cluster", "operator")
"""GALA's extras that a learner has already, or has no use for."""
_WITHOUT_HISTORY: Final = dict.fromkeys(
    ("SETUPTOOLS_SCM_PRETEND_VERSION", "PDM_BUILD_SCM_VERSION"), project.UNKNOWN_VERSION
)
"""Variables for building a shipped project, which has no git history to take its version from."""
_PIP_NOISE: Final = ("[notice]", "Requirement already satisfied", "To fix this", "1. ", "2. ", "note: ", "hint: ")


class IndexUnavailableError(RunError):
    """A package index, or a server of its files, is unreachable or failing; a retry may help."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Wanted:
    """The requirements that pip installs for a run."""

    folder: Path
    """The bundle's top, at which relative paths start."""
    lines: tuple[RequirementLine, ...]
    projects: tuple[tuple[RequirementLine, project.Project], ...] = ()
    """The lines that name a folder whose dependencies could be read, and are among `lines`."""
    files: tuple[Path, ...] = ()
    """The requirements files that were read."""

    @property
    def is_satisfied(self) -> bool:
        """Whether this interpreter is known to have everything."""
        return not self.projects and all(_is_met(line, "", set()) for line in self.lines)

    def identify(self) -> list[str]:
        """Return all that the installation depends on, so that it can be reused after other files have changed."""
        lines = [*self.lines, *(line for line, _ in self.projects)]
        place = os.fspath(self.folder) if any(line.relative_path for line in lines) else ""
        return [*("-c " * line.is_constraint + line.text for line in lines), *_list_constraints(), place]

    def describe(self) -> str:
        """Return the packages in one line, without credentials."""
        lines = [*(line for line, _ in self.projects), *self.lines]
        shown = [redact(line.text.partition(" --hash")[0].strip()) for line in lines if line.is_package]
        shown = list(dict.fromkeys(shown))
        return ", ".join(shown[:_SHOWN]) + (f" and {len(shown) - _SHOWN} more" if len(shown) > _SHOWN else "")


def collect(code: Code, folder: Path, manifest: Manifest, *, for_pods: bool = False) -> Wanted:
    """Gather the lines of a run's section and of its projects, without those for GALA and for the shipped projects.

    Args:
        folder: the bundle's top.
        for_pods: another machine will install them, so this one's packages do not count.

    Raises: SpecError if a requirements file is missing or outside `folder`, or a project is invalid; OSError.
    """
    files: list[Path] = []
    pending = [*requirement_lines.list_given(code), *requirement_lines.read(folder, code.requirements_file, files)]
    is_locked = any("--hash" in line.text for line in pending)  # such a file is complete, and pip takes no other line
    if not is_locked:
        own = [requirement_lines.parse(text, PROJECT_FIELD) for text in manifest.dependencies]
        pending += [line for line in own if for_pods or not _is_at_hand(line, manifest)]
    lines: list[RequirementLine] = []
    projects: dict[tuple[Path, tuple[str, ...]], tuple[RequirementLine, project.Project]] = {}
    while pending:
        line = pending.pop(0)
        place = Path(os.path.normpath(folder / line.relative_path))
        is_folder = line.is_package and line.relative_path and place.is_relative_to(folder) and place.is_dir()
        found = project.read(place) if is_folder else None
        if (found.name if found else line.name) in _SKIPPED:
            if line.is_package and (extras := tuple(each for each in line.extras if each not in _IDLE_EXTRAS)):
                lines.append(requirement_lines.parse(DISTRIBUTIONS[0] + format_extras(extras), line.field))
        elif found is not None and found.can_list(line.extras) and not line.marker:
            if (place, line.extras) not in projects:
                projects[place, line.extras] = line, found
                pending += (_move(each, line.relative_path) for each in found.list_lines(line.extras) if not is_locked)
        elif line.relative_path or line.name not in manifest.projects:
            lines.append(line)
    provided = {found.name for _, found in projects.values()} - {""}
    kept = tuple(line for line in lines if line.relative_path or line.name not in provided)
    return Wanted(folder=folder, lines=kept, projects=tuple(projects.values()), files=tuple(files))


def _is_at_hand(line: RequirementLine, manifest: Manifest) -> bool:
    """Return whether a project's path or URL is that of an installed package, which pip would fetch or build again."""
    names = [line.name] if line.name else list(manifest.projects) if line.relative_path == "." else []
    return bool(line.location and names) and all(map(find_distribution, names))


def _move(line: RequirementLine, folder: str) -> RequirementLine:
    """Return a line of the project in `folder` with its path relative to the bundle's top."""
    if not line.relative_path:
        return line
    return dataclasses.replace(line, location=posixpath.normpath(posixpath.join(folder, line.relative_path)))


def find_distribution(name: str) -> metadata.Distribution | None:
    """Return this interpreter's distribution of a name, which may be empty, or None."""
    return next(iter(metadata.distributions(name=name)), None) if name else None


def list_bounds(name: str) -> Iterator[Requirement]:
    """Yield the bounds that an installed distribution has for its dependencies; for GALA, also the worker's."""
    distribution = find_distribution(name)
    for text in (distribution.requires or ()) if distribution else ():
        line = requirement_lines.parse(text, "")
        if line.requirement is not None and line.requirement.specifier and line.applies({"extra": "worker"}):
            yield line.requirement


def find_site_packages(environment: Path) -> Path:
    """Return the folder of packages in a virtual environment of this interpreter."""
    return Path(sysconfig.get_path("purelib", "venv", {"base": os.fspath(environment)}))


def find_scripts(environment: Path) -> Path:
    """Return the folder of programs in a virtual environment of this interpreter."""
    return Path(sysconfig.get_path("scripts", "venv", {"base": os.fspath(environment)}))


def is_standard_library(entry: str) -> bool:
    """Return whether an entry of `sys.path` is a folder of the standard library."""
    library = Path(sysconfig.get_path("stdlib"))
    return Path(entry) in (library, library / "lib-dynload", library.with_name("DLLs"))


def install(wanted: Wanted, environment: Path, *, seconds: float | None = None) -> str:
    """Install the requirements into a new virtual environment. Return pip's list of what it has installed.

    Args:
        wanted: the requirements.
        environment: the folder to create; it is replaced if it exists.
        seconds: the time allowed; None for no limit.

    Raises:
        UsageError: pip has failed. The message is one line with pip's last lines, without credentials.
        IndexUnavailableError: likewise, but an outage may be the reason.
        OSError: the folder cannot be written.
    """
    shutil.rmtree(environment, ignore_errors=True)
    venv.EnvBuilder(symlinks=sys.platform != "win32").create(environment)
    # To build a package, pip removes the linked folders from the path, so they must not include the standard library.
    outer = [entry for entry in sys.path if Path(entry).is_absolute() and not is_standard_library(entry)]
    link = find_site_packages(environment) / "gala-outer-packages.pth"
    link.write_text("".join(f"{entry}\n" for entry in outer), encoding="utf-8")
    constraints = [*_list_constraints(), *(line.render(wanted.folder) for line in wanted.lines if line.is_constraint)]
    options = ["--constraint", _write_lines(environment / "constraints.txt", constraints)]
    deadline, installed = None if seconds is None else time.monotonic() + seconds, []
    others = [line for line in wanted.lines if not line.is_constraint]
    steps: list[tuple[list[RequirementLine], list[str], Mapping[str, str]]] = []
    if not all(_is_met(line, "", set()) for line in wanted.lines):
        steps.append((others, options, {}))
    if wanted.projects:
        sources = [line for line in others if line.option and not line.is_package and "--require" not in line.option]
        projects = {found.file: line for line, found in wanted.projects}.values()
        # Their dependencies are installed by now. pip must not follow a list that names GALA, perhaps by a URL.
        needed = {each.name for line, found in wanted.projects for each in found.list_lines(line.extras)}
        steps.append(([*sources, *projects], ["--no-deps"] if needed & set(_SKIPPED) else options, _WITHOUT_HISTORY))
    for lines, arguments, defaults in steps:
        file = _write_lines(environment / "requirements.txt", [line.render(wanted.folder) for line in lines])
        installed += _run_pip([*arguments, "--requirement", file], defaults, wanted, environment, deadline)
    link.unlink()  # the learners have those folders already, in their own order
    return " ".join(installed) or "nothing"


def _write_lines(file: Path, lines: Sequence[str]) -> str:
    file.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8-sig")  # else pip takes the locale's
    return os.fspath(file)


def _run_pip(
    arguments: Sequence[str], defaults: Mapping[str, str], wanted: Wanted, environment: Path, deadline: float | None
) -> list[str]:
    """Run `pip install` until the monotonic time `deadline`, with default variables. Return what it has installed."""
    command = [
        *(_find_python_with_pip(), "-m", "pip", "--python", os.fspath(environment), "install"),
        *("--no-input", "--disable-pip-version-check", "--no-warn-script-location", "--no-warn-conflicts", "--no-user"),
        *("--no-cache-dir", "--no-color", "--progress-bar=off", *arguments),
    ]
    variables = {key: value for key, value in os.environ.items() if key not in ("PIP_TARGET", "PIP_PREFIX", "PIP_ROOT")}
    log_file = environment / "pip.log"
    try:
        result = subprocess.run(
            command,
            cwd=wanted.folder,
            # The variable, unlike --log, also reaches the pip that installs a package's build requirements.
            env={**defaults, **variables}
            | {"PYTHONUNBUFFERED": "1", "PYTHONSAFEPATH": "1", "PIP_LOG": os.fspath(log_file)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=None if deadline is None else deadline - time.monotonic(),
            check=False,
        )
        if result.returncode < 0:
            what = f"pip was ended by signal {-result.returncode}, perhaps for lack of memory"
            raise _describe_failure(what, result.stdout, pip_log.PipFindings())
        if result.returncode != 0:
            raise _describe_failure("pip has failed", result.stdout, pip_log.read(log_file))
    except subprocess.TimeoutExpired as error:
        what = f"pip has not finished in {error.timeout:.0f} s"
        raise _describe_failure(what, error.output or b"", pip_log.read(log_file, is_cut_short=True)) from None
    finally:
        log_file.unlink(missing_ok=True)  # its URLs may hold tokens
    installed = re.search(r"^Successfully installed (.*)", result.stdout.decode(errors="replace"), re.MULTILINE)
    return installed[1].split() if installed else []


def _is_met(line: RequirementLine, extra: str, seen: set[str]) -> bool:
    """Return whether a line leaves pip nothing to do, with its extras. A path or a URL always leaves something."""
    if line.option not in ("", requirement_lines.EDITABLE):
        return line.option not in (requirement_lines.REQUIREMENT, requirement_lines.CONSTRAINT)
    if not line.applies({"extra": extra}):
        return True
    if (distribution := find_distribution(line.name)) is None:
        return line.is_constraint
    if line.requirement is None or not line.requirement.specifier.contains(distribution.version, prereleases=True):
        return False
    if line.text in seen:
        return True
    seen.add(line.text)
    needed = [requirement_lines.parse(text, "") for text in distribution.requires or ()] if line.extras else []
    return all(_is_met(each, name, seen) for name in line.extras for each in needed)


def _list_constraints() -> Iterator[str]:
    """Yield the constraints that keep torch and GALA as they are, and their other packages within their bounds."""
    for name in ("torch", DISTRIBUTIONS[0]):
        if (distribution := find_distribution(name)) is not None:
            yield f"{name}=={distribution.version}"
            yield from (f"{each.name}{each.specifier}" for each in list_bounds(name))


def _find_python_with_pip() -> str:
    """Return this interpreter, or the one that its environment was made from: the image's /opt/gala has no pip."""
    return sys.executable if importlib.util.find_spec("pip") else getattr(sys, "_base_executable", sys.executable)


def _describe_failure(what: str, output: bytes, findings: pip_log.PipFindings) -> GalaError:
    text = pip_log.OMITTED_OUTPUT.sub(lambda _: findings.build_output, output.decode(errors="replace"))
    lines = [" ".join(line.split()) for line in redact(text).splitlines()]
    lines = [line if len(line) <= 300 else f"{line[:180]} ... {line[-110:]}" for line in lines]
    lines = [line for line in lines if line and not line.startswith(_PIP_NOISE)][-12:]
    if findings.outage:
        what = f"the package index is unavailable ({findings.outage})"
    start = f"cannot install the requirements of spec.code: {what}: "
    is_torch = any("(constraint) torch==" in line for line in lines)
    end = "; the installed torch is never replaced: loosen the requirement, or use another image" if is_torch else ""
    if tool := re.search(r"command '([^']+)' failed: No such file", text):
        end = f"; a package must be compiled with {tool[1]}: install that, or in a cluster use an image that has it"
    while len(lines) > 1 and len(start + " | ".join(lines) + end) > MAX_MESSAGE:
        del lines[0]
    return (IndexUnavailableError if findings.outage else UsageError)(start + " | ".join(lines) + end)
