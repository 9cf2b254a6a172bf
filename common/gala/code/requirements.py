"""A run's pip requirements: the local files that they refer to, and their installation.

They are installed into a new virtual environment that also sees this interpreter's packages. pip therefore installs
only what is missing, and never changes this interpreter's own environment, which may be read-only.
"""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Collection, Iterator
from importlib import metadata
from pathlib import Path
from typing import Final

from gala.code import pip_log
from gala.errors import GalaError, Problem, RunError, SpecError, UsageError
from gala.spec.code import CREDENTIALS_REMEDY, URL_CREDENTIALS, Code
from gala.support.installation import DISTRIBUTIONS

MAX_MESSAGE: Final = 880
"""Characters of a failure's message. The operator shows a pod's last line, up to 900 characters."""
_FIELD: Final = "spec.code.requirementsFile"
_INCLUDE: Final = re.compile(r"(?:-[rc]|--requirement|--constraint)[\s=]*(\S+)")
_LOCAL: Final = re.compile(r"(?:-e\s*|--editable[\s=]+)?(\.[^\s\[;]*|[^\s:]+\.whl$)")
_VARIABLES: Final = re.compile(r"([\w.-]*:)?\$\{[A-Z0-9_]+\}:?")
"""Credentials that pip takes from the environment: `${TOKEN}`, `user:${TOKEN}` or `${USER}:${TOKEN}`."""
_HASH: Final = re.compile(r"--hash\b|[#&](sha\d+|md5)=")
_QUERY: Final = re.compile(r"(://[^\s?]+\?)\S+")
_PIP_NOISE: Final = ("[notice]", "Requirement already satisfied", "To fix this", "1. ", "2. ", "note: ", "hint: ")


class IndexUnavailableError(RunError):
    """A package index, or a server of its files, is unreachable or failing; a retry may help."""


def list_files(code: Code, root: Path, packed: Collection[str]) -> list[Path]:
    """Return the requirements file, the files that it includes, and the local wheels that are required.

    Args:
        code: the run's section.
        root: the folder that its paths are relative to.
        packed: the relative paths of the files that the bundle has already.

    Raises:
        SpecError: a file is missing, is outside `root`, or holds credentials.
        OSError: a file is unreadable.
    """
    files: list[Path] = []
    lines = [("spec.code.requirements", line) for line in code.requirements or ()]
    if code.requirements_file:
        lines += [(_FIELD, line) for line in _read_lines(root, root / code.requirements_file, files)]
    for field, line in lines:
        if any(_VARIABLES.sub("", found) for found in URL_CREDENTIALS.findall(line)):
            remedy = f"write ${{NAME}} in their place and set that variable, or {CREDENTIALS_REMEDY}"
            raise SpecError(
                [Problem(path=field, value=redact(line), message="must not hold credentials", remedy=remedy)]
            )
        if local := _LOCAL.match(line):
            path = Path(os.path.normpath(root / local[1]))
            if path.is_relative_to(root) and path.is_file():
                files.append(path)
            elif not (
                code.path and any((root / name).is_relative_to(path) for name in packed) and path.is_relative_to(root)
            ):
                remedy = "put it into the folder of spec.code.path"
                raise SpecError(
                    [Problem(path=field, value=line, message="names a path that is not shipped", remedy=remedy)]
                )
    return files


def is_satisfied(code: Code, folder: Path) -> bool:
    """Return whether this interpreter is known to have all requirements. `folder` is the unpacked bundle."""
    return all(_is_installed(line, "", set()) for line in _list_lines(code, folder))


def identify(code: Code, folder: Path) -> list[str]:
    """Return all that an installation depends on, so that it can be reused after other files have changed."""
    lines = _list_lines(code, folder)
    is_local = any(_LOCAL.match(line) or line.startswith(("-f", "--find-links")) for line in lines)
    return [*lines, *_list_constraints(), os.fspath(folder) if is_local else ""]


def find_site_packages(environment: Path) -> Path:
    """Return the folder of packages in a virtual environment of this interpreter."""
    return Path(sysconfig.get_path("purelib", "venv", {"base": os.fspath(environment)}))


def install(code: Code, folder: Path, environment: Path, *, seconds: float | None = None) -> str:
    """Install the requirements into a new virtual environment. Return pip's list of what it has installed.

    Args:
        code: the run's section.
        folder: the unpacked bundle, which relative paths refer to.
        environment: the folder to create; it is replaced if it exists.
        seconds: the time allowed; None for no limit.

    Raises:
        UsageError: pip has failed. The message is one line with pip's last lines, without credentials.
        IndexUnavailableError: likewise, but an outage may be the reason.
        OSError: the folder cannot be written.
    """
    shutil.rmtree(environment, ignore_errors=True)
    venv.EnvBuilder(symlinks=True).create(environment)
    # To build a package, pip removes the linked folders from the path, so they must not include the standard library.
    library = Path(sysconfig.get_path("stdlib"))
    standard = (library, library / "lib-dynload")
    outer = [entry for entry in sys.path if Path(entry).is_absolute() and Path(entry) not in standard]
    link = find_site_packages(environment) / "gala-outer-packages.pth"
    link.write_text("".join(f"{entry}\n" for entry in outer), encoding="utf-8")
    constraints = environment / "constraints.txt"
    constraints.write_text("".join(f"{line}\n" for line in _list_constraints()), encoding="utf-8")
    command = [
        *(_find_python_with_pip(), "-m", "pip", "--python", os.fspath(environment / "bin" / "python"), "install"),
        *("--no-input", "--disable-pip-version-check", "--no-warn-script-location", "--no-warn-conflicts", "--no-user"),
        *("--no-cache-dir", "--no-color", "--progress-bar=off", "--constraint", os.fspath(constraints)),
        *(("--requirement", code.requirements_file) if code.requirements_file else ()),
        *("--", *(code.requirements or ())),
    ]
    variables = {key: value for key, value in os.environ.items() if key not in ("PIP_TARGET", "PIP_PREFIX", "PIP_ROOT")}
    log_file = environment / "pip.log"
    try:
        result = subprocess.run(
            command,
            cwd=folder,
            # The variable, unlike --log, also reaches the pip that installs a package's build requirements.
            env=variables | {"PYTHONUNBUFFERED": "1", "PYTHONSAFEPATH": "1", "PIP_LOG": os.fspath(log_file)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=seconds,
            check=False,
        )
        if result.returncode < 0:
            what = f"pip was ended by signal {-result.returncode}, perhaps for lack of memory"
            raise _describe_failure(what, result.stdout, pip_log.Findings())
        if result.returncode != 0:
            findings = pip_log.read(log_file, has_own_hashes=any(map(_HASH.search, _list_lines(code, folder))))
            raise _describe_failure("pip has failed", result.stdout, findings)
    except subprocess.TimeoutExpired as error:
        what = f"pip has not finished in {error.timeout:.0f} s"
        raise _describe_failure(what, error.output or b"", pip_log.read(log_file, is_cut_short=True)) from None
    finally:
        log_file.unlink(missing_ok=True)  # its URLs may hold tokens
    link.unlink()  # the learners have those folders already, in their own order
    installed = re.search(r"^Successfully installed (.*)", result.stdout.decode(errors="replace"), re.MULTILINE)
    return installed[1].strip() if installed else "nothing"


def redact(text: str) -> str:
    """Return text without the credentials and queries of its URLs."""
    return _QUERY.sub(r"\1****", URL_CREDENTIALS.sub("****", text))


def _list_lines(code: Code, folder: Path) -> list[str]:
    in_file = _read_lines(folder, folder / code.requirements_file, []) if code.requirements_file else ()
    return [*(code.requirements or ()), *in_file]


def _read_lines(root: Path, file: Path, read: list[Path]) -> Iterator[str]:
    """Yield the lines of a requirements file and those that it includes, without comments. Add the files to `read`."""
    file = Path(os.path.normpath(file))
    if file in read:
        return
    if not file.is_relative_to(root) or not os.path.isfile(file):  # noqa: PTH113 - never raises
        value, remedy = os.path.relpath(file, root), "check the name, or set spec.code.path to a folder that holds it"
        raise SpecError([Problem(path=_FIELD, value=value, message=f"must be a file in {root}", remedy=remedy)])
    read.append(file)
    data = file.read_bytes()
    # PowerShell's `pip freeze > requirements.txt` writes UTF-16, which pip reads too.
    text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig", errors="replace")
    for raw in re.sub(r"\\\r?\n", "", text).splitlines():
        line = re.sub(r"(^|\s)#.*", "", raw).strip()
        if (included := _INCLUDE.fullmatch(line)) and "://" not in line:
            yield from _read_lines(root, file.parent / included[1], read)
        elif line:
            yield line


def _is_installed(line: str, extra: str, seen: set[str]) -> bool:
    """Return whether a requirement is met, with those of its extras. A path, URL or option never is."""
    from packaging.requirements import InvalidRequirement, Requirement

    try:
        requirement = Requirement(line)
        if requirement.marker is not None and not requirement.marker.evaluate({"extra": extra}):
            return True
        distribution = metadata.distribution(requirement.name)
    except (InvalidRequirement, metadata.PackageNotFoundError):
        return False
    if requirement.url or not requirement.specifier.contains(distribution.version, prereleases=True):
        return False
    if line in seen:
        return True
    seen.add(line)
    return all(_is_installed(each, name, seen) for name in requirement.extras for each in distribution.requires or ())


def _list_constraints() -> Iterator[str]:
    """Yield the constraints that keep torch and GALA as they are, and GALA's other packages within its bounds."""
    from packaging.requirements import Requirement

    for name in ("torch", DISTRIBUTIONS[0]):
        try:
            distribution = metadata.distribution(name)
        except metadata.PackageNotFoundError:
            continue
        yield f"{name}=={distribution.version}"
        for requirement in map(Requirement, distribution.requires or ()):
            if requirement.specifier and (not requirement.marker or requirement.marker.evaluate({"extra": "worker"})):
                yield f"{requirement.name}{requirement.specifier}"


def _find_python_with_pip() -> str:
    """Return this interpreter, or the one that its environment was made from: the image's /opt/gala has no pip."""
    return sys.executable if importlib.util.find_spec("pip") else getattr(sys, "_base_executable", sys.executable)


def _describe_failure(what: str, output: bytes, findings: pip_log.Findings) -> GalaError:
    text = pip_log.OMITTED_OUTPUT.sub(lambda _: findings.build_output, output.decode(errors="replace"))
    lines = [" ".join(line.split()) for line in redact(text).splitlines()]
    lines = [line if len(line) <= 300 else f"{line[:180]} ... {line[-110:]}" for line in lines]
    lines = [line for line in lines if line and not line.startswith(_PIP_NOISE)][-12:]
    if findings.outage:
        what = f"the package index is unavailable ({findings.outage})"
    start = f"cannot install the requirements of spec.code: {what}: "
    is_torch = any("(constraint) torch==" in line for line in lines)
    end = "; the installed torch is never replaced: loosen the requirement, or use another image" if is_torch else ""
    while len(lines) > 1 and len(start + " | ".join(lines) + end) > MAX_MESSAGE:
        del lines[0]
    return (IndexUnavailableError if findings.outage else UsageError)(start + " | ".join(lines) + end)
