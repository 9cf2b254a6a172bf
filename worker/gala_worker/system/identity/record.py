"""The record of the code and the data that make a run's steps, by which a resume recognises an edit.

It has what the simulators have read (see `reads`). A module is read only once, perhaps for a network or a callback, so
the loaded modules that those files import count too. A library that they import is known by its version, except GALA's
own: Gymnasium's tasks have theirs in their ids.
"""

import functools
import json
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Final

from gala.code import modules
from gala.code.activation import extend_import_path
from gala.pickled import code_file
from gala.spec import RunSpec
from gala_worker.system.identity import reads
from gala_worker.system.identity.objects import PickledHash
from gala_worker.system.identity.reads import hash_bytes
from gala_worker.system.user_code.packages import list_distributions

_SCRIPT: Final = "the script's "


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


class CodeRecord:
    """Those of the environment, its wrappers, a corrected controller and encoders. Create it before the simulators."""

    def __init__(self, spec: RunSpec) -> None:
        extend_import_path()
        self._spec, self._callbacks = spec, spec.callbacks or ()
        environment = spec.environment
        parts = environment, *(environment.wrappers or ()), environment.corrected, *(spec.policy.encoders or ())
        self._ids = [each.id for each in parts if each is not None]
        self.roles: dict[str, set[str]] = {}
        """By a callback's id, what it has changed so far: `rewards`, `simulators` or both."""
        self._hash_file, self._pickled = functools.cache(reads.hash_file), functools.cache(self._follow_pickled)
        self._list_imports, self._hash_otherwise = functools.cache(_list_imports), functools.cache(self._find_hash)
        self._hashes: dict[str, str] = {}
        self._follow(modules.list_named_modules(spec))  # the files may be edited after their import

    def _follow(self, named: Iterable[str], *, only_loaded: bool = False) -> dict[str, str]:
        """Return the hashes of the modules and of all that they import, by file or as `package NAME`."""
        found, pending, seen, roots = dict[str, str](), [*named], {""}, reads.list_roots()
        while pending:
            if (module := pending.pop()) in seen or not modules.is_users(module) or module.startswith("cloudpickle"):
                continue
            seen.add(module)
            pending.append(above := module.rpartition(".")[0])
            file = modules.find_file(roots, module)
            if file is None or reads.is_installed(file):
                names = () if above else list_distributions().get(module, ())
                found |= {f"package {name}": _identify_library(name) for name in names}
            elif module in sys.modules or not only_loaded:
                found[reads.name_file(file)] = self._hash_file(file)
                pending += self._list_imports(file)
        return found

    def _follow_pickled(self, id_: str) -> dict[str, str]:
        """Return the hashes behind an id such as `gala.pickled:Maze`; none for another id."""
        module, _, name = id_.partition(":")
        if module != code_file.MODULE:
            return {}
        pickled = PickledHash(name)
        return {_SCRIPT + name: pickled.text} | self._follow(pickled.imports)

    def read(self) -> dict[str, str]:
        """Return the hashes by name, such as `maze/tasks.py`."""
        readers = [reads.SIMULATOR, *[reads.CONTROLLER] * bool(self._spec.environment.corrected)]
        inputs = reads.list_inputs(*readers, *[reads.CALLBACK] * bool(self.roles))
        imports = (module for file in inputs if file.suffix == ".py" for module in self._list_imports(file))
        found = self._follow([*map(_name_module, self._ids), *imports], only_loaded=True)
        for id_ in self._ids:
            found |= self._pickled(id_)
        self.read_callbacks()  # their files make no steps by themselves
        self._hashes = found | {reads.name_file(file): text for file, text in inputs.items()}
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
        changed = (name for name, text in recorded.items() if text != self._hashes.get(name))
        return {name for name in changed if self._hash_otherwise(name) not in (None, recorded[name])}

    def _find_hash(self, name: str) -> str | None:
        """Return the hash of what is not in the record, or is hashed otherwise there; None if it does not count."""
        if name.startswith(_SCRIPT):
            return PickledHash(name.removeprefix(_SCRIPT), by_bytecode=True).text
        if name in self._hashes or name.startswith("package "):  # a missing library cannot be in use
            return self._hashes.get(name)
        return None if reads.is_output(name) else reads.hash_named(name)  # a step may be the first to read a file


def _list_imports(file: Path) -> list[str]:
    package = reads.name_file(file).rpartition("/")[0].replace("/", ".")
    with suppress(OSError):  # the import reports it
        return [*modules.list_imports(file, package)]
    return []


def _name_module(id_: str) -> str:
    return id_.rpartition(":" if ":" in id_ else ".")[0]
