"""Activation of a run's code: its bundle is unpacked, its requirements installed, and processes are pointed at both.

Processes learn of the code through environment variables, so it reaches every child: evaluations, simulators in
subprocesses, and the learners of a shared pod.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import os
import site
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path
from typing import Final

from gala.code import bundle, modules, packing, project, requirements
from gala.code.bundle import PackedBundle
from gala.code.manifest import Manifest
from gala.errors import SpecError, UsageError
from gala.pickled import code_file
from gala.processes.guarded import set_variables
from gala.spec import GalaRun, RunSpec
from gala.spec import code as code_spec
from gala.spec.code import Code
from gala.support import locks

ENV_DIRECTORY: Final = code_file.ENV_CODE_DIRECTORY
"""The folder of the run's code, which is the working directory of its learners. Empty or unset without one."""
ENV_PACKAGES: Final = "GALA_CODE_PACKAGES"
"""The folder of the installed requirements, which is also first on PYTHONPATH. Empty or unset without one."""
ENV_IMPORT_PATH: Final = "GALA_CODE_PATH"
"""Further folders of the run's code for the import path, such as its `src`, in the form of PYTHONPATH."""
ENV_ID: Final = "GALA_CODE_ID"
"""A hash of the bundle's hash and the requirements that are active."""

Echo = Callable[[str], None]

_replaced: dict[str, str | None] = {}
"""The former values of the variables that `select` has set."""
_added: list[str] = []
"""The entries that `select` has added to `sys.path`."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LocalCode:
    """The code of a run on this machine."""

    run: GalaRun
    """The run, with its bundle's hash."""
    files: Mapping[str, bytes] = field(default_factory=dict)
    """Contents for the run's folder, by relative path."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Variables for the run's processes."""


def print_to_stderr(line: str) -> None:
    """Print a line where it does not mix with a command's output."""
    print(line, file=sys.stderr, flush=True)  # noqa: T201


def prepare_local(
    run: GalaRun, file: Path | None, *, files: Mapping[str, bytes] | None = None, echo: Echo = print_to_stderr
) -> LocalCode:
    """Pack the code of a run that has `spec.code` or `spec.storage`, and install its missing requirements.

    The learners work in the user's own folder, so that tracebacks name the real files and ignored data is found. The
    bundle is kept with the run, for evaluating and resuming it elsewhere. A run whose modules can be imported only
    from a project's source folder is packed too.

    Args:
        run: the run.
        file: its document, which paths are relative to; None for the working directory.
        files: further contents for the bundle, by their paths in it.
        echo: receives warnings, what is installed, and what is packed if the learners work in a copy.

    Raises: SpecError, UsageError, IndexUnavailableError.
    """
    _deselect()
    if run.spec.code is None and run.spec.storage is None and not packing.needs_project(run.spec, file):
        return LocalCode(run=run)
    code, packed = run.spec.code or Code(), packing.pack_run(run.spec, file, files)
    if packed is None and code.bundle is not None:
        raise UsageError(
            f"spec.code.bundle: there is no {bundle.locate(code.bundle.sha256)} beside the document; remove "
            "spec.code.bundle to use the local files"
        )
    if packed is None and run.spec.code is None:
        return LocalCode(run=run)
    kept = {}
    if packed is not None:
        # In the user's own folder, the learners have all files, whatever the bundle lacks.
        warnings = [note for note in packed.notes if note.startswith("warning: ")]
        for line in warnings if packed.folder else packed.describe():
            echo(line)
        code = code.model_copy(update={"bundle": code_spec.Bundle(sha256=packed.sha256)})
        kept = {bundle.locate(packed.sha256): packed.data}
    environment = set_up(code, packed, find_cache(), echo=echo)
    spec = run.spec.model_copy(update={"code": code})
    return LocalCode(run=run.model_copy(update={"spec": spec}), files=kept, environment=environment)


def select(run_dir: Path, spec: RunSpec, *, echo: Echo = print_to_stderr) -> Path | None:
    """Make this process and its children use the code that the run in `run_dir` was trained with.

    Returns the code's folder, or None if the run has no files. The working directory is not changed.

    Raises:
        UsageError: the bundle is missing or damaged, or the requirements cannot be installed.
        IndexUnavailableError: an outage keeps them from being installed.
    """
    code = spec.code
    if code is None:
        _deselect()
        return None
    if os.environ.get(ENV_ID) != _hash(code_spec.identify(code)):
        _deselect()
        environment = set_up(code, _read_bundle(run_dir, code), find_cache(), echo=echo)
        _replaced.update(set_variables(environment))
        before = list(sys.path)
        extend_import_path()
        _added.extend(entry for entry in sys.path if entry not in before)
        if environment[ENV_DIRECTORY]:
            _warn_of_imported_modules(spec, list(map(Path, _list_code_folders())), echo)
    return Path(folder) if (folder := os.environ.get(ENV_DIRECTORY)) else None


def set_up(
    code: Code, packed: PackedBundle | None, cache: Path, *, echo: Echo, seconds: float | None = None
) -> dict[str, str]:
    """Unpack the bundle and install the missing requirements below `cache`, unless they are there already.

    Returns the environment variables that activate them. `seconds` limits the installation.

    Raises: SpecError, UsageError, IndexUnavailableError.
    """
    if problems := code_spec.list_problems(code):
        raise SpecError(problems)
    variables = {ENV_ID: _hash(code_spec.identify(code)), ENV_DIRECTORY: "", ENV_PACKAGES: "", ENV_IMPORT_PATH: ""}
    manifest = Manifest() if packed is None else bundle.read_manifest(packed.data)
    try:
        cache.mkdir(parents=True, exist_ok=True)
        folder, home, packages = cache, cache, ""
        if packed is not None:
            folder = cache / f"files-{packed.sha256[:16]}"
            if packed.folder is None or code.requirements or code.requirements_file or manifest.dependencies:
                with _lock(folder):
                    if not folder.is_dir():
                        bundle.unpack(packed.data, folder)
            home = packed.folder or folder
            variables[ENV_DIRECTORY] = os.fspath(home)
        if not (wanted := requirements.collect(code, folder, manifest)).is_satisfied:
            environment = _install(wanted, cache, echo, seconds)
            variables[ENV_PACKAGES] = packages = os.fspath(requirements.find_site_packages(environment))
            variables["PYTHONPATH"] = os.pathsep.join(filter(None, (packages, os.environ.get("PYTHONPATH"))))
            scripts = os.fspath(requirements.find_scripts(environment))
            variables["PATH"] = os.pathsep.join((os.environ.get("PATH", os.defpath), scripts))
        folders = [*(home / each for each in manifest.import_paths), *_describe_projects(manifest, packages, cache)]
        variables[ENV_IMPORT_PATH] = os.pathsep.join(map(os.fspath, folders))
    except OSError as error:
        raise UsageError(f"the run's code cannot be set up: {error.filename or cache}: {error.strerror}") from error
    return variables


def extend_import_path() -> None:
    """Put the active code and its requirements on `sys.path`: after the standard library, and before all else.

    Shipped code must win over an older copy in the image, but a user's `queue.py` must not break the interpreter.
    """
    packages = os.environ.get(ENV_PACKAGES)
    if not (active := _list_code_folders() + ([packages] if packages else [])):
        return
    standard = list(filter(requirements.is_standard_library, sys.path))
    is_new = sys.path[: len(standard) + len(active)] != standard + active
    sys.path[:] = dict.fromkeys([*standard, *active, *sys.path])
    if packages and is_new:
        site.addsitedir(packages)  # PYTHONPATH alone does not read the .pth files of editable packages


def list_own_import_path() -> list[str]:
    """Return `sys.path` without the folders of a stored run that `select` has added."""
    return [entry for entry in sys.path if entry not in _added]


def find_cache() -> Path:
    """Return this user's folder for unpacked bundles and installed requirements. It may be deleted between runs."""
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111 - never raises
    return Path(home, "gala", "code").absolute()


def _list_code_folders() -> list[str]:
    entries = (os.environ.get(ENV_DIRECTORY, ""), *os.environ.get(ENV_IMPORT_PATH, "").split(os.pathsep))
    return list(filter(None, entries))


def _describe_projects(manifest: Manifest, packages: str, cache: Path) -> Iterator[Path]:
    """Yield a folder with the metadata of each project that is not installed: a package may look up its version."""
    for name, version in manifest.projects.items():
        if not any(True for _ in metadata.distributions(name=name, path=[*filter(None, [packages]), *sys.path])):
            folder, version = cache / f"metadata-{_hash((name, version))}", version or project.UNKNOWN_VERSION
            file = folder / f"{name.replace('-', '_')}-{version}.dist-info" / "METADATA"
            with _lock(folder):
                if not file.is_file():
                    file.parent.mkdir(parents=True, exist_ok=True)
                    file.write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n", encoding="utf-8")
            yield folder


def _read_bundle(run_dir: Path, code: Code) -> PackedBundle | None:
    """Return a stored run's bundle. Its folder is the user's own if that still has the same files."""
    if code.bundle is None:
        return None
    stored = run_dir / bundle.locate(code.bundle.sha256)
    try:
        packed = packing.read_stored(run_dir, code.bundle.sha256)
        if packed is None:
            raise UsageError(f"{stored} is missing; it holds the run's code, so copy or fetch the whole run folder")
        # Only the user's folder has the ignored data files that a local run may have read.
        folders = (Path.cwd(), Path(os.path.realpath(code.path or ".")))
        return PackedBundle(
            data=packed.data, folder=next((each for each in folders if bundle.is_copy(packed.data, each)), None)
        )
    except OSError as error:
        raise UsageError(f"{error.filename or stored} cannot be read: {error.strerror}") from error


def _warn_of_imported_modules(spec: RunSpec, folders: list[Path], echo: Echo) -> None:
    """Python imports a module once, so a program that has imported another version of it keeps that one."""
    for module in modules.list_named_modules(spec):
        stored, origin = modules.find_file(folders, module), getattr(sys.modules.get(module), "__file__", None)
        with contextlib.suppress(OSError):
            if stored is not None and origin and Path(origin).read_bytes() != stored.read_bytes():
                echo(f"warning: {module} is already imported from {origin}, and differs from the run's {stored}")


def _install(wanted: requirements.Wanted, cache: Path, echo: Echo, seconds: float | None) -> Path:
    """Return the virtual environment with the requirements, and create it if need be."""
    key = (sys.executable, sys.version, wanted.identify())
    environment = cache / f"packages-{_hash(key)}"
    marker = environment / "complete"
    with _lock(environment):
        if not marker.exists():
            echo(f"installing {wanted.describe()} into {environment}")
            echo(f"installed {requirements.install(wanted, environment, seconds=seconds)}")
            marker.touch()
    return environment


def _deselect() -> None:
    """Undo `select`, so that another run does not get this one's modules."""
    if not _replaced:
        return
    if (folder := os.environ.get(ENV_DIRECTORY, "")).startswith(os.fspath(find_cache())):
        for name, module in list(sys.modules.items()):
            origin = getattr(module, "__dict__", {}).get("__file__")
            if isinstance(origin, str) and origin.startswith(folder + os.sep):
                del sys.modules[name]
    sys.path[:] = list_own_import_path()
    _added.clear()
    set_variables(_replaced)
    _replaced.clear()
    importlib.invalidate_caches()


@contextlib.contextmanager
def _lock(path: Path) -> Iterator[None]:
    """Keep other processes from creating `path` at the same time."""
    with path.with_name(f"{path.name}.lock").open("ab") as file:
        locks.lock(file)
        yield


def _hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]
