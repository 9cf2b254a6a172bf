"""The local modules that a spec names, and those that they import. Sources are parsed, never run."""

from __future__ import annotations

import ast
import os
import re
import sys
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from gala.spec import RunSpec
from gala.spec.base import CUSTOM_CLASS

_NEVER_LOCAL: Final = sys.stdlib_module_names | {"gala", "gala_worker", "gymnasium", "ale_py", "torch", "numpy"}
"""Packages that a learner has imported before it looks into the user's folder."""
PACKAGE_FILE: Final = "__init__.py"


def list_named_modules(spec: RunSpec) -> list[str]:
    """Return the modules of the spec's environment, wrappers, network, trainer and callbacks."""
    ids = [spec.environment.id, spec.policy.network, spec.trainer.id if spec.trainer else ""]
    ids.append((spec.policy.critic and spec.policy.critic.network) or "")
    ids += (callback.id for callback in spec.callbacks or ())
    found = [each.partition(":")[0] for each in ids if ":" in each]
    found += [each.id.rpartition(":" if ":" in each.id else ".")[0] for each in spec.environment.wrappers or ()]
    return [module for module in dict.fromkeys(found) if module and module.partition(".")[0] not in _NEVER_LOCAL]


def find_file(root: Path, module: str) -> Path | None:
    """Return the source file of a module in the folder `root`, or None."""
    parts = module.split(".")
    if parts[0] in _NEVER_LOCAL or not all(parts):
        return None
    candidates = (root.joinpath(*parts, PACKAGE_FILE), root.joinpath(*parts[:-1], f"{parts[-1]}.py"))
    return next((file for file in candidates if os.path.isfile(file)), None)  # noqa: PTH113 - never raises


def find_imported_files(root: Path, modules: Iterable[str]) -> set[Path]:
    """Return the files in `root` of the modules, their packages, and all that these import. Raises: OSError."""
    found: set[Path] = set()
    pending, seen = list(modules), set[str]()
    while pending:
        if (module := pending.pop()) in seen or not module:
            continue
        seen.add(module)
        pending.append(module.rpartition(".")[0])
        if (file := find_file(root, module)) is not None:
            found.add(file)
            pending += list_imports(file, module if file.name == PACKAGE_FILE else module.rpartition(".")[0])
    return found


def list_imports(file: Path, package: str) -> Iterator[str]:
    """Yield the names that a file may import, also in functions and as entry points such as "maze:Maze"."""
    try:
        with warnings.catch_warnings(action="ignore"):  # such as an invalid escape sequence
            tree = ast.parse(file.read_bytes())
    except (SyntaxError, ValueError, RecursionError):  # the learner reports it, and its Python may be another version
        return
    for node in ast.walk(tree):
        match node:
            case ast.Import():
                yield from (alias.name for alias in node.names)
            case ast.ImportFrom():
                above = package.rsplit(".", node.level - 1)[0] if node.level else ""
                module = ".".join(filter(None, (above, node.module)))
                yield from (f"{module}.{alias.name}" for alias in node.names)
            case ast.Constant(value=str(text)) if re.fullmatch(CUSTOM_CLASS, text):
                yield text.partition(":")[0]
            case ast.Call(
                func=ast.Attribute(attr="import_module") | ast.Name(id="import_module"),
                args=[ast.Constant(value=str(text)), *_],
            ) if re.fullmatch(r"[\w.]+", text):
                yield package + text if text.startswith(".") else text
