"""The identity of a controller, by which a correction recognises the one that it was trained on.

A file often holds the simulator too, so only those top-level statements count that define the controller and the names
that it uses, through all of the user's modules. Folders, comments and the versions of Python and of libraries do not.
The numbers in those globals count as well, and so do the data files that the statements and the kwargs name, and those
that its calls have read.
"""

import ast
import json
import math
import re
import symtable
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import numpy as np

from gala.code import modules
from gala.code.activation import extend_import_path
from gala.pickled import code_file
from gala.spec import Controller
from gala.spec.credentials import hide_credentials
from gala_worker.system.identity import reads
from gala_worker.system.identity.objects import PickledHash
from gala_worker.system.identity.reads import hash_bytes

TOLERANCE: Final = 1e-6
"""A gain that is computed at the import has other rounding errors on another machine."""
_VALUE, _FILE, _READ, _SCRIPT = "the value of ", "'s file ", "its data ", "the script's "
_WRITES: Final = re.compile(r"write|save|dump|to_csv|FileHandler|basicConfig|open\(.*'[wa][bt+]*'")
_Code = list[tuple[str, Path, str]]
"""The name, the folder and the text of each statement."""


def identify_controller(controller: Controller) -> dict[str, str | float]:
    """Return by name, such as `plant.GAIN`, the hash of each part, and a checksum of the numbers of loaded globals."""
    extend_import_path()
    kwargs = json.dumps(public := hide_credentials({"kwargs": controller.kwargs}), sort_keys=True)
    found: dict[str, str | float] = {"its id": controller.id, "its kwargs": hash_bytes(kwargs.encode())}
    module, _, name = controller.id.partition(":")
    pending, seen = [f"{module}.{name}"] if name else [], set()
    if module == code_file.MODULE and not code_file.is_for_another_python():
        pickled = PickledHash(name)
        found |= {_SCRIPT + name: pickled.text, code_file.FILE: reads.hash_file(code_file.find_file() or Path())}
        pending = [*pickled.imports]
    code: _Code = [("the controller", Path(), repr(public))]
    while pending:
        if (dotted := pending.pop()) not in seen:
            seen.add(dotted)
            with suppress(OSError, SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
                pending += _follow(dotted, module.partition(".")[0], found, code)
    is_logging = any(_WRITES.search(text) for *_, text in code)  # then a file may be its output
    return found if is_logging else found | dict(_hash_files(code))


def identify_data() -> dict[str, str]:
    """Return further entries of that result: the files of data that the controller's calls have read so far."""
    inputs = reads.list_inputs(reads.CONTROLLER).items()
    return {_READ + reads.name_file(file): text for file, text in inputs if file.suffix != ".py"}


def _hash_files(code: _Code) -> Iterator[tuple[str, str]]:
    """Yield the hash of each file that a string names, or several in a row, beside the code or from here."""
    for name, _, text in code:
        for path in re.findall(r"'([^']+\.\w+)'", text + re.sub("'( /|,) '", "/", text)):
            with suppress(OSError, ValueError, StopIteration):
                file = next(filter(Path.is_file, (folder / path for _, folder, _ in reversed(code))))
                yield name + _FILE + path, hash_bytes(file.read_bytes())


def describe_change(trained: Mapping[str, Any], controller: Controller) -> str:
    """Return a sentence if `controller` is not that of an earlier `identify_controller`; else ""."""
    now = identify_controller(controller) if trained else {}
    now |= {
        name: text
        for name in trained
        if name.startswith(_READ) and (text := reads.hash_named(name.removeprefix(_READ)))
    }
    if (script := _SCRIPT + (own := controller.id.partition(":")[2])) in now:
        is_same_file = now.pop(code_file.FILE) == trained.get(code_file.FILE)  # whichever Python reads it
        if is_same_file or (now[script] != trained.get(script) == PickledHash(own, by_bytecode=True).text):
            del now[script]
    # A global's numbers say more than the file that they come from.
    known = (
        name
        for name in now.keys() & trained.keys()
        if _FILE not in name or _VALUE + name.partition(_FILE)[0] not in trained
    )
    differing = (name for name in known if not _is_same(now[name], trained[name]))
    if not (changed := sorted({name.removeprefix(_VALUE) for name in differing})):
        return ""
    return (
        f"the controller {now['its id']} is not the one that the correction was trained on: "
        f"{', '.join(changed[:8])} changed; restore it, or train again"
    )


def _is_same(one: object, other: object) -> bool:
    is_numeric = isinstance(one, float) and isinstance(other, float)
    return math.isclose(one, other, rel_tol=TOLERANCE) if is_numeric else one == other  # type: ignore[arg-type]


def _follow(dotted: str, own_package: str, found: dict[str, str | float], code: _Code) -> Iterator[str]:
    """Add the definition of a name such as `plant.Pid.gain`, or of a whole module, and yield the names that it uses."""
    parts, roots = dotted.split("."), [Path(each).absolute() for each in (*sys.path, "")]
    sources = ((cut, modules.find_file(roots, ".".join(parts[:cut]))) for cut in range(len(parts), 0, -1))
    cut, file = next((each for each in sources if each[1]), (0, None))
    module, name, rest = ".".join(parts[:cut]), ".".join(parts[: cut + 1]), parts[cut:]
    if file is None or (parts[0] != own_package and reads.is_installed(file)):
        return
    package, tree = module if file.name == modules.PACKAGE_FILE else module.rpartition(".")[0], _parse(file)
    definitions: list[object] = []
    for statement in tree.body:
        imports = [*_list_imports(statement, package)]
        if not isinstance(statement, ast.FunctionDef | ast.ClassDef):
            targets = [target for alias, target in imports if not rest or alias == rest[0]]
            definitions += targets
            yield from (".".join([target, *rest[1:]]) for target in targets)
            yield from (".".join([target, *rest]) for alias, target in imports if alias == "*")
        if not isinstance(statement, ast.Import | ast.ImportFrom) and (not rest or rest[0] in _list_set(statement)):
            definitions.append(_describe(statement))
            code.append((name, file.parent, text := ast.unparse(statement)))
            used = _list_globals(symtable.symtable(text, file.name, "exec"))
            origins = {each: f"{module}.{each}" for each in used} | dict(imports)
            for head, dot, tail in (chain.partition(".") for chain in _list_chains(statement)):
                yield from [origins[head] + dot + tail] if head in origins else []
    if definitions:
        found[name] = hash_bytes(repr(definitions).encode())
        arrays = [*_list_numbers(getattr(sys.modules.get(module), "__dict__", {}).get(rest[0]))] if rest else []
        if arrays and _is_constant(rest[0], tree):
            numbers = np.arcsinh(np.nan_to_num(np.concatenate(arrays)))
            found[_VALUE + name] = float(numbers @ np.sqrt(np.arange(2, 2 + len(numbers))))


def _parse(file: Path) -> ast.Module:
    """Return a module without what never acts: docstrings, annotations and the block that runs it as a script."""
    tree = ast.parse(file.read_bytes())
    tree.body = [each for each in tree.body if not (isinstance(each, ast.If) and "__main__" in ast.dump(each.test))]
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and ast.get_docstring(node) is not None:
            node.body = node.body[1:] or [ast.Pass()]
        if isinstance(node, ast.FunctionDef | ast.arg):
            setattr(node, "annotation" if isinstance(node, ast.arg) else "returns", None)
    return tree


def _describe(node: object) -> object:
    """Return a syntax tree as plain data. `ast.dump` and `ast.unparse` depend on the version of Python."""
    if isinstance(node, ast.AST):
        return type(node).__name__, {key: _describe(it) for key, it in ast.iter_fields(node) if it not in (None, [])}
    return [*map(_describe, node)] if isinstance(node, list) else node


def _list_imports(statement: ast.AST, package: str) -> Iterator[tuple[str, str]]:
    """Yield the names that imports bind, each with the dotted name that it stands for."""
    for node in ast.walk(statement):
        if isinstance(node, ast.Import):
            tops = ((alias, alias.name.partition(".")[0]) for alias in node.names)
            yield from ((alias.asname, alias.name) if alias.asname else (top, top) for alias, top in tops)
        elif isinstance(node, ast.ImportFrom):
            module = modules.resolve_import(node, package)
            yield from ((it.asname or it.name, f"{module}.{it.name}".removesuffix(".*")) for it in node.names)


def _list_set(statement: ast.AST) -> set[str]:
    """Return the globals that a top-level statement may define or change."""
    nodes = [*ast.walk(statement)]
    if isinstance(statement, ast.FunctionDef | ast.ClassDef):
        return {statement.name}.union(*(each.names for each in nodes if isinstance(each, ast.Global)))
    return _list_changed(statement) | {it.name for it in nodes if isinstance(it, ast.FunctionDef | ast.ClassDef)}


def _list_changed(tree: ast.AST) -> set[str]:
    """Return the first names of the targets of assignments, and of calls whose result is dropped: `TABLE.add(1)`."""
    nodes: list[Any] = [*ast.walk(tree)]
    targets = [each for each in nodes if isinstance(getattr(each, "ctx", None), ast.Store)]
    targets += (each.value.func for each in nodes if isinstance(each, ast.Expr) and isinstance(each.value, ast.Call))
    return {ast.unparse(each).replace("[", ".").partition(".")[0] for each in targets}


def _is_constant(name: str, tree: ast.Module) -> bool:
    """Return whether no function of the module may change a global, as it does a counter or a cache."""
    return not any(name in _list_changed(each) for each in ast.walk(tree) if isinstance(each, ast.FunctionDef))


def _list_globals(table: symtable.SymbolTable) -> set[str]:
    own = {each.get_name() for each in table.get_symbols() if each.is_global()}
    return own.union(*map(_list_globals, table.get_children()))


def _list_chains(node: ast.AST) -> Iterator[str]:
    """Yield each name with all attributes that follow it."""
    if isinstance(node, ast.Name | ast.Attribute) and (text := ast.unparse(node)).replace(".", "").isidentifier():
        yield text
    else:
        for child in ast.iter_child_nodes(node):
            yield from _list_chains(child)


def _list_numbers(value: object) -> Iterator[Any]:
    if isinstance(value, dict):
        value = [value[key] for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        yield from (numbers for each in value for numbers in _list_numbers(each))
    elif isinstance(value, int | float | np.ndarray | np.generic) and np.asarray(value).dtype.kind in "biuf":
        yield np.asarray(value, np.float64).ravel()
