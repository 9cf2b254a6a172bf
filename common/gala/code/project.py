"""Project metadata from a folder's pyproject.toml, setup.cfg or setup.py. The files are parsed, never run.

Asking the build backend would not do. A pod lacks the project unless `spec.code.path` ships it, many projects cannot be
built (scripts side by side, Poetry's `package-mode = false`), and built metadata omits `tool.uv.sources`.
"""

from __future__ import annotations

import ast
import configparser
import os
import posixpath
import re
import tomllib
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from gala.code import requirement_lines
from gala.code.requirement_lines import RequirementLine, format_extras, normalise
from gala.errors import Problem, SpecError, describe_exception
from gala.support.paths import relative

FILES: Final = ("pyproject.toml", "setup.cfg", "setup.py")
UNKNOWN_VERSION: Final = "0+unknown"
_COMPUTED: Final = object()
"""Stands for a value that only the project's build backend can tell."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Project:
    """A Python project."""

    file: Path
    name: str
    """Normalised; empty if it is computed."""
    version: str
    """Empty if it is computed."""
    dependencies: tuple[str, ...] | None
    """None if only a build can tell them, or where the packages are."""
    extras: Mapping[str, list[str]] = field(default_factory=dict)
    source_folders: tuple[str, ...] = ()
    """The declared folders of its top-level packages, relative to the project's and other than that."""

    def can_list(self, extras: tuple[str, ...]) -> bool:
        """Return whether its dependencies, and those of `extras`, are known without a build."""
        return self.dependencies is not None and all(normalise(extra) in self.extras for extra in extras)

    def list_lines(self, extras: tuple[str, ...] = ()) -> list[RequirementLine]:
        """Return its dependencies with those of `extras`, and of the extras that these name in turn."""
        lines, seen = [], set(map(normalise, extras))
        pending = [*(self.dependencies or ()), *(text for extra in sorted(seen) for text in self.extras.get(extra, ()))]
        while pending:
            line = requirement_lines.parse(pending.pop(0), os.fspath(self.file))
            if not self.name or line.name != self.name:
                lines.append(line)
                continue
            for extra in sorted(set(map(normalise, line.extras)) - seen):
                seen.add(extra)
                pending += self.extras.get(extra, ())
        return lines


def read(folder: Path) -> Project | None:
    """Return the project in a folder, or None. Raises: SpecError if its files are invalid; OSError."""
    toml, cfg, script = (folder / name for name in FILES)
    file = toml
    try:
        document = tomllib.loads(toml.read_text(encoding="utf-8-sig")) if toml.is_file() else {}
        declared = _read_pyproject(folder, document)
        found = {toml: declared}
        for file, reader in ((cfg, _read_setup_cfg), (script, _read_setup_py)):
            found[file] = reader(file) if file.is_file() else {}
        giving = [each for each in (toml, script, cfg) if "install_requires" in found[each]]
        if not (giving := giving or [each for each in found if found[each]]):
            return None
        file = giving[0]
        return _build(file, found[cfg] | found[script] | declared, document)
    # The files are the user's, so any value may have any type.
    except (ValueError, TypeError, AttributeError, LookupError, configparser.Error) as error:
        remedy = f"correct it, or list {file.name} in .galaignore"
        message = f"is not a valid project file: {requirement_lines.redact(describe_exception(error))}"
        raise SpecError([Problem(path=os.fspath(file), message=message, remedy=remedy)]) from error


def _build(file: Path, values: Mapping[str, Any], document: Mapping[str, Any]) -> Project:
    """Return the project of `values`, which have the names of `setuptools.setup`'s arguments."""
    dynamic = "dependencies" in _get(document, "project.dynamic", ())
    dependencies = values.get("install_requires", _COMPUTED if dynamic else [])
    folders = values.get("package_dir", _get(document, "tool.setuptools.package-dir", {}))
    sources = [*_list_source_folders(document), *values.get("where", ())]
    for package, place in ({} if folders is _COMPUTED else folders).items():
        below = f"/{package.replace('.', '/')}" if package else ""
        if (path := f"./{posixpath.normpath(place)}").endswith(below):
            sources.append(path.removesuffix(below))
        else:  # no folder on the import path gives a package another name
            dependencies = _COMPUTED
    if isinstance(dependencies, str):
        dependencies = _split_lines(dependencies)
    name, version = (each if isinstance(each := values.get(key), str) else "" for key in ("name", "version"))
    sources = [each for each in map(posixpath.normpath, sources) if not each.startswith(("/", ".."))]
    extras = _get(document, "project.optional-dependencies", {})
    return Project(
        file=file,
        name=normalise(name) if re.fullmatch(r"[\w.-]+", name) else "",
        version=version if re.fullmatch(r"v?\d[\w.!+-]*", version) else "",
        dependencies=None if dependencies is _COMPUTED else tuple(each.strip() for each in dependencies),
        extras={normalise(extra): [each.strip() for each in texts] for extra, texts in extras.items()},
        source_folders=tuple(each for each in dict.fromkeys(sources) if each != "."),
    )


def _get(document: Mapping[str, Any], path: str, default: Any = None) -> Any:
    value: Any = document
    for key in path.split("."):
        if not isinstance(value, Mapping) or key not in value:
            return default
        value = value[key]
    return value


def _list_source_folders(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield the folders of packages, as each of the common build backends declares them."""
    yield from _get(document, "tool.setuptools.packages.find.where", ())
    yield from (each.get("from", ".") for each in _get(document, "tool.poetry.packages", ()))
    for table in ("tool.hatch.build", "tool.hatch.build.targets.wheel"):
        yield from (os.fspath(Path(each).parent) for each in _get(document, f"{table}.packages", ()))
        yield from _get(document, f"{table}.sources", ())
    for key in ("pdm.build.package-dir", "uv.build-backend.module-root", "maturin.python-source"):
        yield _get(document, f"tool.{key}", ".")


def _read_pyproject(folder: Path, document: Mapping[str, Any]) -> dict[str, Any]:
    table, poetry = document.get("project", {}), _get(document, "tool.poetry", {})
    values = {key: found for key in ("name", "version") if (found := table.get(key, poetry.get(key)))}
    files = _get(document, "tool.setuptools.dynamic.dependencies.file")
    files = files or _get(document, "tool.hatch.metadata.hooks.requirements_txt.files")
    if "dependencies" in table:
        values["install_requires"] = [_apply_source(folder, document, each) for each in _listed(table["dependencies"])]
    elif files:
        values["install_requires"] = _read_files(folder, _listed(files))
    elif "dependencies" in poetry:
        entries = [(name, each) for name, given in poetry["dependencies"].items() for each in _listed(given)]
        entries = [(name, {"version": each} if isinstance(each, str) else each) for name, each in entries]
        texts = [_convert_poetry(name, each) for name, each in entries if name != "python" and not each.get("optional")]
        values["install_requires"] = _COMPUTED if any("|" in each for each in texts) else texts
    return values


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _read_files(folder: Path, names: list[str]) -> list[str]:
    lines = (line for name in names for line in requirement_lines.read(folder, name.strip(), []))
    return [line.text for line in lines if line.is_package]


def _apply_source(folder: Path, document: Mapping[str, Any], text: str) -> str:
    """Return a dependency with the place that uv takes it from. An index may have another package of that name."""
    text = re.sub(r"\{root:uri\}|file:///\$\{PROJECT_ROOT\}", "file:.", text)  # as hatch and PDM write it
    line = requirement_lines.parse(text, "")
    sources = {normalise(name): each for name, each in _get(document, "tool.uv.sources", {}).items()}
    source = _listed(sources.get(line.name, {}))[0]
    if source.get("workspace"):
        members = [each for pattern in _get(document, "tool.uv.workspace.members", ()) for each in folder.glob(pattern)]
        named = (each for each in members if each != folder and (found := read(each)) and found.name == line.name)
        source = {"path": relative(next(named, folder.parent / line.name), folder)}
    if not (location := _find_location(source)):
        return text
    return f"{line.name}{format_extras(line.extras)} @ {location}" + (f" ; {line.marker}" if line.marker else "")


def _find_location(entry: Mapping[str, Any]) -> str:
    """Return the URL of a dependency's table in the form of Poetry and uv, or ""."""
    if "git" in entry:
        revision = entry.get("rev") or entry.get("tag") or entry.get("branch")
        url = re.sub(r"^(git@[^:/]+):", r"ssh://\1/", entry["git"]) + (f"@{revision}" if revision else "")
        return f"git+{url}" + (f"#subdirectory={entry['subdirectory']}" if "subdirectory" in entry else "")
    return f"file:{entry['path']}" if "path" in entry else str(entry.get("url", ""))


def _convert_poetry(name: str, entry: Mapping[str, Any]) -> str:
    """Return a dependency of Poetry's as a pip requirement. Alternatives (`||`), which pip lacks, are kept."""
    markers = [f"({entry['markers']})"] if "markers" in entry else []
    markers += [f"sys_platform == '{entry['platform']}'"] if "platform" in entry else []
    for operator, version in _convert_versions(entry.get("python", "*")):
        markers.append(
            f"{'python_full_version' if version.count('.') > 1 else 'python_version'} {operator} '{version}'"
        )
    location = _find_location(entry)
    versions = ",".join(map("".join, _convert_versions(entry.get("version", "*"))))
    text = name + format_extras(tuple(entry.get("extras", ()))) + (f" @ {location}" if location else versions)
    return text + (f" ; {' and '.join(markers)}" if markers else "")


def _convert_versions(constraint: str) -> Iterator[tuple[str, str]]:
    """Yield the operators and versions of a constraint such as `^1.2`, `~1.2`, `1.2.*` or `>=1, <3`."""
    for operator, version in re.findall(r"([<>=!~^]*)\s*([^\s,<>=!~^]+)", constraint):
        if operator in ("^", "~"):
            parts = [int(each) for each in re.split(r"[^\d.]", version)[0].split(".") if each]
            first_nonzero = next((index for index, part in enumerate(parts) if part), len(parts) - 1)
            raised = first_nonzero if operator == "^" else min(1, len(parts) - 1)
            yield from ((">=", version), ("<", ".".join(map(str, (*parts[:raised], parts[raised] + 1)))))
        elif version != "*":
            yield "==" if operator in ("", "=") else operator, version


def _read_setup_cfg(file: Path) -> dict[str, Any]:
    parser = configparser.ConfigParser(interpolation=None, strict=False)
    parser.read_string(file.read_text(encoding="utf-8-sig"))
    values: dict[str, Any] = {}
    for key in ("name", "version"):
        if found := parser.get("metadata", key, fallback=""):
            values[key] = found
    if text := parser.get("options", "install_requires", fallback="").strip():
        is_file = text.startswith("file:")
        values["install_requires"] = _read_files(file.parent, text[5:].split(",")) if is_file else text
    if text := parser.get("options", "package_dir", fallback=""):
        values["package_dir"] = dict(re.findall(r"([\w.]*)[ \t]*=[ \t]*([^\s,]+)", text))
    if text := parser.get("options.packages.find", "where", fallback=""):
        values["where"] = text.split()
    return values


def _split_lines(text: str) -> list[str]:
    return [line for raw in text.splitlines() if (line := re.sub(r"(^|\s)#.*", "", raw).strip())]


def _read_setup_py(file: Path) -> dict[str, Any]:
    """Return the arguments of the call of `setup`. One that is no literal, or a name for one, is `_COMPUTED`."""
    try:
        with warnings.catch_warnings(action="ignore"):  # such as an invalid escape sequence
            tree = ast.parse(file.read_bytes())
    except SyntaxError:  # it may be written for another version of Python
        return {"install_requires": _COMPUTED}
    nodes = list(ast.walk(tree))
    uses = [node.id for node in nodes if isinstance(node, ast.Name)]
    # A name that occurs a third time may be changed there.
    constants = {
        target.id: node.value
        for node in tree.body
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None
        for target in (node.targets if isinstance(node, ast.Assign) else [node.target])
        if isinstance(target, ast.Name) and (uses.count(target.id) == 2 or isinstance(node.value, ast.Constant))
    }
    values: dict[str, Any] = {}
    for node in nodes:
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("setup", "setuptools.setup"):
            for keyword in node.keywords:
                given = constants.get(keyword.value.id) if isinstance(keyword.value, ast.Name) else keyword.value
                if keyword.arg in (None, "pbr"):  # **arguments, or a plug-in that reads other files
                    values.setdefault("install_requires", _COMPUTED)
                elif keyword.arg in ("name", "version", "install_requires", "package_dir"):
                    try:
                        values[keyword.arg] = ast.literal_eval(given) if given else _COMPUTED
                    except ValueError:
                        values[keyword.arg] = _COMPUTED
    return values
