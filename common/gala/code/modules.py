"""The local modules that a spec names, and those that they import. Sources are parsed, never run."""

from __future__ import annotations

import ast
import importlib.util
import os
import re
import sys
import warnings
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from gala.spec import RunSpec
from gala.spec.base import CUSTOM_CLASS

_NEVER_LOCAL: Final = sys.stdlib_module_names | {"gala", "gala_worker", "gymnasium", "ale_py", "torch", "numpy"}
"""Packages that a learner has imported before it looks into the user's folder."""
PACKAGE_FILE: Final = "__init__.py"


def list_named_modules(spec: RunSpec) -> list[str]:
    """Return the modules of the spec's environment, wrappers, controller, networks, trainer and callbacks."""
    ids = [spec.environment.id, spec.policy.network, spec.trainer.id if spec.trainer else ""]
    ids.append((spec.policy.critic and spec.policy.critic.network) or "")
    ids.append(spec.policy.memory.id if spec.policy.memory else "")
    ids.append(spec.environment.controller.id if spec.environment.controller else "")
    ids += (encoder.id for encoder in spec.policy.encoders or ())
    ids += (callback.id for callback in spec.callbacks or ())
    found = [each.partition(":")[0] for each in ids if ":" in each]
    found += [each.id.rpartition(":" if ":" in each.id else ".")[0] for each in spec.environment.wrappers or ()]
    return [module for module in dict.fromkeys(found) if module and is_users(module)]


def is_users(module: str) -> bool:
    """Return whether a module may be one of the user's."""
    return module.partition(".")[0] not in _NEVER_LOCAL


def find_file(roots: Sequence[Path], module: str) -> Path | None:
    """Return the source file of a module in the first of the folders `roots` that has it, or None."""
    parts = module.split(".")
    if not is_users(module) or not all(parts):
        return None
    names = (Path(*parts, PACKAGE_FILE), Path(*parts[:-1], f"{parts[-1]}.py"))
    return next((root / name for root in roots for name in names if (root / name).is_file()), None)


def find_import_folder(module: str) -> Path | None:
    """Return the folder that this interpreter would import a module from, or None. Nothing is imported."""
    try:
        found = importlib.util.find_spec(module.partition(".")[0])
    except ImportError, ValueError:
        return None
    places = [] if found is None else found.submodule_search_locations or filter(None, [found.origin])
    folders = (Path(os.path.realpath(Path(place).parent)) for place in places)
    return next((folder for folder in folders if find_file([folder], module)), None)


def find_imported_files(roots: Sequence[Path], modules: Iterable[str]) -> set[Path]:
    """Return the files in `roots` of the modules, their packages, and all that these import. Raises: OSError."""
    found: set[Path] = set()
    pending, seen = list(modules), set[str]()
    while pending:
        if (module := pending.pop()) in seen or not module:
            continue
        seen.add(module)
        pending.append(module.rpartition(".")[0])
        if (file := find_file(roots, module)) is not None:
            found.add(file)
            pending += list_imports(file, module if file.name == PACKAGE_FILE else module.rpartition(".")[0])
    return found


def list_shipped(files: Iterable[str], import_paths: Sequence[str]) -> set[str]:
    """Return the modules and packages, also compiled ones, among a bundle's relative POSIX paths."""
    found = set()
    for name in files:
        if source := re.fullmatch(r"(.*?)(\.py|(\.[\w-]+)?\.so)", name):
            for prefix in ("", *(f"{path}/" for path in import_paths)):
                parts = source[1].removeprefix(prefix).split("/")
                found |= {".".join(parts[: count + 1]) for count in range(len(parts))}
    return found


def list_certain_imports(file: Path) -> Iterator[str]:
    """Yield the top-level modules that a file imports outside any function or condition. Raises: OSError."""
    for node in _parse(file).body:
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0]


def list_imports(file: Path, package: str) -> Iterator[str]:
    """Yield the names that a file may import, also in functions and as entry points such as "maze:Maze"."""
    for node in ast.walk(_parse(file)):
        match node:
            case ast.Import():
                yield from (alias.name for alias in node.names)
            case ast.ImportFrom():
                yield from (f"{resolve_import(node, package)}.{alias.name}" for alias in node.names)
            case ast.Constant(value=str(text)) if re.fullmatch(CUSTOM_CLASS, text):
                yield text.partition(":")[0]
            case ast.Call(
                func=ast.Attribute(attr="import_module") | ast.Name(id="import_module"),
                args=[ast.Constant(value=str(text)), *_],
            ) if re.fullmatch(r"[\w.]+", text):
                yield package + text if text.startswith(".") else text


def resolve_import(node: ast.ImportFrom, package: str) -> str:
    """Return the absolute name of the module in `from ... import` within a package."""
    above = package.rsplit(".", node.level - 1)[0] if node.level else ""
    return ".".join(filter(None, (above, node.module)))


def _parse(file: Path) -> ast.Module:
    try:
        with warnings.catch_warnings(action="ignore"):  # such as an invalid escape sequence
            return ast.parse(file.read_bytes())
    except SyntaxError, ValueError, RecursionError:  # the learner reports it, and its Python may be another version
        return ast.Module(body=[], type_ignores=[])
