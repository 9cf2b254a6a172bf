"""Hashes of the code that makes a run's steps, by which a resume recognises an edit.

The imports of the user's sources are followed, since a function may import a module late. The modules that the learner
and its simulator processes have really imported are added, since an import may be computed. A library that the spec
or those sources name is known by its version, except GALA's own: Gymnasium's tasks have theirs in their ids.
"""

import ast
import functools
import json
import re
import sys
import sysconfig
import tempfile
import warnings
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib import metadata
from itertools import islice, takewhile
from pathlib import Path
from types import ModuleType
from typing import Final

from gala.code import modules
from gala.code.activation import extend_import_path
from gala.pickled import code_file
from gala.spec import RunSpec
from gala_worker.system.user_code.packages import list_distributions
from gala_worker.system.user_code.pickled_hashes import PickledHash, hash_bytes

_INSTALLED: Final = ("site-packages", "dist-packages", sysconfig.get_path("stdlib"))
_MARK: Final = "gala_worker.inherited"

of_children: dict[str, str] = {}
"""The results of `list_files` in the simulator processes."""


def skip_inherited() -> None:
    """Leave the modules so far to the parent's `list_files`. By reading them, a fork would copy their memory pages."""
    sys.modules[_MARK] = sys.modules.pop(_MARK, ModuleType(_MARK))


def list_newest_modules(count: int | None = None) -> list[str]:
    """Return the names of that many modules that this process has imported, the newest first."""
    while True:
        with suppress(RuntimeError):  # another thread has imported one meanwhile
            return [*islice(takewhile(_MARK.__ne__, reversed(sys.modules)), count)]


def list_files() -> dict[str, str]:
    """Return the file of each module that this process has imported, unless it is installed."""
    found = {name: getattr(sys.modules.get(name), "__dict__", {}).get("__file__") for name in list_newest_modules()}
    files = {name: file for name, file in found.items() if isinstance(file, str) and not name.startswith("__")}
    return {name: file for name, file in files.items() if modules.is_users(name) and not is_installed(name, file)}


def is_installed(module: str, file: str) -> bool:
    """Return whether the file of a module belongs to a library."""
    if any(each in file for each in _INSTALLED):
        return True
    depth, folders = module.count(".") + file.endswith(modules.PACKAGE_FILE), Path(file).parents
    return depth < len(folders) and module.partition(".")[0] in _list_installed(folders[depth])


@functools.cache
def _list_installed(folder: Path) -> set[str]:
    """Return the top-level modules that an installer has put into a folder, as `pip install --target` does."""
    records = (each.read_text("RECORD") or "" for each in metadata.distributions(path=[str(folder)]))
    return {line.partition("/")[0].partition(".")[0] for record in records for line in record.splitlines()}


@functools.cache
def _identify_library(name: str) -> str:
    """Return a distribution's version. That of a folder or a repository may outlast an edit, so its sources count."""
    with suppress(Exception):  # the metadata of any installed package may be damaged
        found = metadata.distribution(name)
        if "archive_info" in (found.read_text("direct_url.json") or "archive_info"):
            return found.version
        sources = sorted(line for line in (found.read_text("RECORD") or "").splitlines() if ".py," in line)
        return f"{found.version} {hash_bytes(json.dumps(sources).encode())}"
    return ""


class SourceHashes:
    """Those of the environment, its wrappers, a corrected controller and encoders. Create it before the simulators."""

    def __init__(self, spec: RunSpec) -> None:
        extend_import_path()
        self._roots = [Path(it).absolute() for it in (*sys.path, "") if not any(each in it for each in _INSTALLED)]
        self._spec, self._earlier, self._callbacks = spec, set(sys.modules), spec.callbacks or ()
        environment = spec.environment
        parts = environment, *(environment.wrappers or ()), environment.corrected, *(spec.policy.encoders or ())
        self._ids = [each.id for each in parts if each is not None]
        self.roles: dict[str, set[str]] = {}
        """By a callback's id, what it has changed so far: `rewards`, `simulators` or both."""
        self._files: dict[Path, str] = {}
        """The hash of each file when it was first seen. Those of networks and callbacks are not in `_hashes`."""
        self._follow(modules.list_named_modules(spec))
        self._hashes = self._follow(map(_name_module, self._ids))
        self._awaited: dict[str, str] = {}
        """The hashes that only stored steps have. A step may be the first to import a file."""
        self._pickled = functools.cache(self._follow_pickled)

    def _follow(self, named: Iterable[str]) -> dict[str, str]:
        """Return the hashes of the modules and of all that they import, by file or as `package NAME`."""
        found, pending, seen = dict[str, str](), [*named], {""}
        while pending:
            if (module := pending.pop()) in seen or not modules.is_users(module) or module.startswith("cloudpickle"):
                continue
            seen.add(module)
            pending.append(above := module.rpartition(".")[0])
            file = modules.find_file(self._roots, module)
            if file is None or is_installed(module, str(file)):
                names = () if above else list_distributions().get(module, ())
                found |= {f"package {name}": _identify_library(name) for name in names}
                continue
            root = max(filter(file.is_relative_to, self._roots), key=lambda each: len(each.parts))
            found[file.relative_to(root).as_posix()] = self._hash_file(file)
            with suppress(OSError):  # the import reports it
                pending += modules.list_imports(file, module if file.name == modules.PACKAGE_FILE else above)
        return found

    def _follow_pickled(self, id_: str) -> dict[str, str]:
        """Return the hashes behind an id such as `gala.pickled:Maze`; none for another id."""
        module, _, name = id_.partition(":")
        if module != code_file.MODULE:
            return {}
        pickled = PickledHash(name)
        return {f"the script's {name}": pickled.text} | self._follow(pickled.imports)

    def _hash_file(self, file: Path) -> str:
        if file not in self._files:
            self._files[file] = _hash_source(file)
        return self._files[file]

    def read(self) -> dict[str, str]:
        """Return the hashes by name, such as `maze/tasks.py`."""
        for id_ in self._ids:
            self._hashes |= self._pickled(id_)
        self.read_callbacks()  # their files make no steps by themselves
        for module, path in (of_children | list_files()).items():
            is_new = module not in self._earlier and (file := Path(path)) not in self._files
            if is_new and (any(map(file.is_relative_to, self._roots)) or not path.startswith(tempfile.gettempdir())):
                folders = module.split(".")[: None if file.name == modules.PACKAGE_FILE else -1]
                self._hashes.setdefault("/".join([*folders, file.name]), self._hash_file(file))
        return self._hashes

    @functools.cached_property
    def _of_callbacks(self) -> dict[str, str]:
        found = {}
        for id_ in {each.id for each in self._callbacks}:
            kwargs = [each.kwargs for each in self._callbacks if each.id == id_]
            code = self._follow([_name_module(id_)]) | self._pickled(id_)
            found[id_] = hash_bytes(json.dumps([kwargs, code], sort_keys=True).encode())
        return found

    def read_callbacks(self) -> dict[str, tuple[str, list[str]]]:
        """Return by each callback's id the hash of its code and kwargs, and its `roles`."""
        return {id_: (text, sorted(self.roles.get(id_, ()))) for id_, text in self._of_callbacks.items()}

    def identify_all(self) -> str:
        """Return one hash of all code that the spec names, with its networks, trainer and callbacks; "" for none."""
        found = self._follow(modules.list_named_modules(self._spec))
        for id_ in re.findall(rf"{re.escape(code_file.MODULE)}:\w+", self._spec.model_dump_json()):
            found |= self._pickled(id_)
        return hash_bytes(json.dumps(found, sort_keys=True).encode())[:8] if found else ""

    def list_changes(self, recorded: Mapping[str, str]) -> set[str]:
        """Return the names in an earlier result of `read` that now have another hash, or none. Call `read` first."""
        # A library that is missing here cannot be in use, such as one that only draws.
        recorded = {name: text for name, text in recorded.items() if name in self._hashes or name[:8] != "package "}
        for name in recorded.keys() - self._hashes.keys() - self._awaited.keys():
            if name.isidentifier():  # a script's class, as `gala-replay/2` names it
                self._awaited[name] = PickledHash(name, is_whole=False).text
            else:
                files = (root.absolute() / name for root in (*map(Path, sys.path), *self._roots))
                self._awaited[name] = next(map(_hash_source, filter(Path.is_file, files)), "")
        return {name for name, text in recorded.items() if text != self._hashes.get(name, self._awaited.get(name))}


def _hash_source(file: Path) -> str:
    """Return a hash that comments and formatting do not change; "" if the file is unreadable."""
    with suppress(OSError):
        content = file.read_bytes()
        with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
            content = ast.unparse(ast.parse(content)).encode()
        return hash_bytes(content)
    return ""


def _name_module(id_: str) -> str:
    return id_.rpartition(":" if ":" in id_ else ".")[0]
