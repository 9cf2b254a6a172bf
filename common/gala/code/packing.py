"""Packing of a run's code: the folder of `spec.code.path`, the local modules that the spec names, and their needs."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from gala.code import (
    bundle,
    manifest,
    modules,
    pod_checks,
    project,
    requirement_lines,
    requirements,
    selection,
    sources,
)
from gala.code.bundle import PackedBundle
from gala.code.manifest import Manifest
from gala.code.selection import SECRET, Selection
from gala.code.sources import SourceFolder
from gala.errors import Problem, SpecError, UsageError
from gala.spec import RunSpec
from gala.spec.code import CREDENTIALS_REMEDY, URL_CREDENTIALS, Code, list_problems

_VARIABLES: Final = re.compile(r"([\w.-]*:)?\$\{[A-Z0-9_]+\}:?")
"""Credentials that pip takes from the environment: `${TOKEN}`, `user:${TOKEN}` or `${USER}:${TOKEN}`."""


def pack_run(
    spec: RunSpec, file: Path | None, files: Mapping[str, bytes] | None = None, *, for_pods: bool = False
) -> PackedBundle | None:
    """Pack the local files that a run needs. Return None if it needs none.

    A spec that has a bundle already is not packed again: the result is that bundle, if it is in the run folder that
    `file` belongs to.

    Args:
        spec: the run's spec.
        file: the document's file, which paths are relative to; None for the working directory. It is not packed, so
            that editing it does not change the hash.
        files: further contents, by their paths in the bundle.
        for_pods: the bundle is for a cluster. It then also gets the named modules that this interpreter imports from
            other folders, and is checked with `pod_checks`.

    Raises:
        SpecError: `spec.code` names something that is missing or invalid, or that cannot work in a pod.
        UsageError: a file is unreadable or looks like a secret and is needed, or a limit is exceeded.
    """
    code = spec.code or Code()
    if problems := list_problems(code):
        raise SpecError(problems)
    with _reading():
        if code.bundle is not None:
            return read_stored(_find_base(file), code.bundle.sha256)
        return _pack(spec, code, file, files or {}, for_pods)


def needs_project(spec: RunSpec, file: Path | None) -> bool:
    """Return whether a named module is in a source folder such as `src`, and this interpreter would not find it.

    Raises: SpecError, UsageError.
    """
    if not (named := [each for each in modules.list_named_modules(spec) if not modules.find_import_folder(each)]):
        return False
    with _reading():
        folders = [Path.cwd(), _find_base(file)]
        named = [each for each in named if not modules.find_file(folders, each)]
        return bool(sources.find_homes(named, folders))


@contextlib.contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UsageError(f"spec.code: {error.filename or 'a folder'} cannot be read: {error.strerror}") from error


def _find_base(file: Path | None) -> Path:
    return (file.parent if file is not None and file.is_file() else Path()).resolve()


def read_stored(run_dir: Path, sha256: str) -> PackedBundle | None:
    """Return a run folder's bundle, or None if it is not there. Raises: OSError; UsageError if it has another hash."""
    stored = run_dir / bundle.locate(sha256)
    if not stored.is_file():
        return None
    data = stored.read_bytes()
    bundle.verify(data, sha256, stored)
    return PackedBundle(data=data)


def _pack(
    spec: RunSpec, code: Code, file: Path | None, extra: Mapping[str, bytes], for_pods: bool
) -> PackedBundle | None:
    base, named = _find_base(file), modules.list_named_modules(spec)
    root = _find_root(code, base)
    homes = _find_homes(spec, root, file, for_pods)
    used = list(dict.fromkeys([*([sources.read(root, named)] if code.path else []), *homes.values()]))
    described, notes = _describe(used, root if code.path else None)
    wanted = requirements.collect(code, root, described, for_pods=for_pods)

    main = Selection(root)
    if code.path:
        main.add_folder(root)
        notes += main.list_idle_rules()
        if file is not None:
            main.files = {name: path for name, path in main.files.items() if path != base / file.name}
    for needed in (*wanted.files, *_list_required_files(wanted, main.files if code.path else ())):
        _add_needed(main, needed)
    selections, imported = [main], set[Path]()
    for home in dict.fromkeys(homes.values()):
        found = modules.find_imported_files(home.roots, [module for module in homes if homes[module] == home])
        selections.append(_select_modules(home.folder, found))
        imported |= found
    files: dict[str, Path | bytes] = {name: path for each in selections[::-1] for name, path in each.files.items()}
    for name in (name for name, content in extra.items() if main.holds_secret(name, content)):
        raise UsageError(
            f"spec.code: the run needs {name}, which {SECRET}: a class or function of your script has captured one; "
            "read it from os.environ inside that class or function, and pass it in a variable of spec.worker.env, or "
            f"ship the file by adding the line !{name} to {root / '.galaignore'}"
        )
    files |= extra
    left_out = {
        name: reason for each in selections[::-1] for name, reason in selection.narrow(each.left_out, each.root, files)
    }
    if not files:
        if code.path:
            reasons = ", ".join(f"{name} ({reason})" for name, reason in list(left_out.items())[:5])
            message = "has no files to ship" + (f"; left out: {reasons}" if reasons else "")
            raise SpecError([Problem(path="spec.code.path", message=f"{root} {message}", remedy="name another folder")])
        return None

    if described != Manifest():
        files[manifest.FILE] = described.to_bytes()
    notes += dict.fromkeys(warning for each in selections for warning in each.warnings)
    if for_pods:
        notes += [f"pods install what they lack of: {listed}"] if (listed := wanted.describe()) else []
        notes += _check_for_pods(spec, wanted, described, files, imported)
    folders = {each.folder for each in used} or {Path.cwd()}
    return PackedBundle(
        data=bundle.pack(files),
        files=tuple(sorted(files)),
        left_out=left_out,
        folder=folders.pop() if len(folders) == 1 else None,
        notes=(*_list_hints(code, root, described), *notes),
    )


def _find_homes(spec: RunSpec, root: Path, file: Path | None, for_pods: bool) -> dict[str, SourceFolder]:
    """Return the source of each named module that is local."""
    code, named = spec.code or Code(), modules.list_named_modules(spec)
    # Without a path, modules are looked up in the working directory first, as a learner of `gala run` does.
    folders = list(dict.fromkeys([*([root] if code.path else []), Path.cwd(), _find_base(file)]))
    if not for_pods and spec.code is None and not needs_project(spec, file):  # it runs in the user's own environment
        found = {each: next((one for one in folders if modules.find_file([one], each)), None) for each in named}
        return {module: SourceFolder(folder=folder) for module, folder in found.items() if folder is not None}
    homes = sources.find_homes(named, folders)
    if for_pods and not spec.worker.image and not pod_checks.sets_python_path(spec) and len(homes) < len(named):
        required = {line.name for line in requirements.collect(code, root, Manifest()).lines if line.requirement}
        others = [each for each in named if requirement_lines.normalise(each.partition(".")[0]) not in required]
        homes = sources.find_homes(others, sources.list_further_folders(others, folders)) | homes
    return homes


def _describe(used: Sequence[SourceFolder], shipped: Path | None) -> tuple[Manifest, list[str]]:
    """Return the manifest for the sources, and notes. `shipped` is the folder that is shipped whole, if any."""
    dependencies, projects, notes = list[str](), dict[str, str](), list[str]()
    for found in (source.project for source in used if source.project is not None):
        if found.dependencies is not None:
            dependencies += (line.text for line in found.list_lines())
        elif found.file.parent == shipped:
            dependencies.append("-e .")
        else:
            notes.append(
                f"the dependencies in {found.file} are computed, and not installed; set spec.code.path to its folder"
            )
            continue
        projects |= {found.name: found.version} if found.name else {}
    paths = tuple(dict.fromkeys(path for source in used for path in source.import_paths))
    return Manifest(import_paths=paths, dependencies=tuple(dict.fromkeys(dependencies)), projects=projects), notes


def _list_required_files(wanted: requirements.Wanted, shipped: Collection[str]) -> Iterator[Path]:
    """Yield the local wheels and archives that are required, and the files that describe a required folder.

    Raises: SpecError for a line with credentials, or with a relative path that is not shipped.
    """
    root = wanted.folder
    for line in (*wanted.lines, *(line for line, _ in wanted.projects)):
        if any(_VARIABLES.sub("", found) for found in URL_CREDENTIALS.findall(line.text)):
            remedy = f"write ${{NAME}} in their place and set that variable, or {CREDENTIALS_REMEDY}"
            raise SpecError([line.refuse("must not hold credentials", remedy)])
        if not line.relative_path or not line.is_package:
            continue
        path = Path(os.path.normpath(root / line.relative_path))
        described = [path / name for name in project.FILES if (path / name).is_file()]
        if path.is_relative_to(root) and path.is_file():
            yield path
        elif not path.is_relative_to(root) or not any((root / name).is_relative_to(path) for name in shipped):
            remedy = "put it into the folder of spec.code.path, and see that no ignore file lists it"
            raise SpecError([line.refuse("names a path that is not shipped", remedy)])
        elif not described:
            raise SpecError([line.refuse("names a folder that pip cannot install", "add a pyproject.toml to it")])
        else:
            yield from described


def _check_for_pods(
    spec: RunSpec, wanted: requirements.Wanted, described: Manifest, files: Collection[str], imported: Collection[Path]
) -> list[str]:
    """Return the warnings of `pod_checks`. `imported` are the files that the named modules lead to."""
    lines = list(wanted.lines)
    warnings = [*pod_checks.check_find_links(lines, wanted.folder, files), *pod_checks.check_requirements(spec, lines)]
    shipped = modules.list_shipped(files, described.import_paths)
    named = [each for each in modules.list_named_modules(spec) if each not in shipped]
    # An own image, an own path or a local requirement may add a module to a shipped package.
    if not (spec.worker.image or pod_checks.sets_python_path(spec) or any(line.relative_path for line in lines)):
        pod_checks.check_submodules(named, shipped)
    needed = {each for file in imported for each in modules.list_certain_imports(file) if modules.is_users(each)}
    if any(found.file.parent != wanted.folder for _, found in wanted.projects):
        lines += (line for line, _ in wanted.projects)  # they have modules that are not on the bundle's import path
    return warnings + pod_checks.check_modules(spec, lines, named, sorted(needed - shipped))


def _find_root(code: Code, base: Path) -> Path:
    root = Path(os.path.realpath(base / os.path.expanduser((code.path or ".").replace("\0", "?"))))  # noqa: PTH111 - never raises
    if not root.is_dir():
        remedy = f"it is relative to {base}; write . for that folder"
        raise SpecError([Problem(path="spec.code.path", value=code.path, message="must be a folder", remedy=remedy)])
    return root


def _select_modules(root: Path, pending: Collection[Path]) -> Selection:
    """Select the files of modules, even if git ignores them. A package comes whole, with its data files."""
    chosen = Selection(root)
    packages: list[Path] = []
    for file in sorted(pending, key=lambda each: (len(each.parts), each)):
        if file.name == modules.PACKAGE_FILE and not any(file.is_relative_to(package) for package in packages):
            packages.append(file.parent)
            chosen.add_folder(file.parent)
    for file in sorted(pending):
        _add_needed(chosen, file)
    return chosen


def _add_needed(chosen: Selection, file: Path) -> None:
    name = file.relative_to(chosen.root).as_posix()
    if name not in chosen.files and chosen.is_secret(file):
        raise UsageError(
            f"spec.code: the run needs {file}, which {SECRET}; pass the secret in a variable of spec.worker.env "
            f"instead, or ship the file by adding the line !{name} to {chosen.root / '.galaignore'}"
        )
    chosen.files[name] = file


def _list_hints(code: Code, root: Path, described: Manifest) -> Iterator[str]:
    if not code.path:
        yield "only modules are packed; set spec.code.path to . to add the other files of the folder"
    has_requirements = code.requirements or code.requirements_file or described.dependencies
    if not has_requirements and (root / "requirements.txt").is_file():
        yield "requirements.txt is not installed; name it in spec.code.requirementsFile if the run needs it"
