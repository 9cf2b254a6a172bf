"""The search for settings that a script has made in imported modules, such as `Game.target = 1`.

The learners are separate programs that import these modules anew, so they would silently train on something else. A
subprocess therefore imports the modules as they do, and its `module_state` is compared with this process's.

A difference is refused, since it cannot be carried over: it may be state that must stay in its process, such as a flag
that says that a simulator is connected. What each import or a new simulator changes, such as a counter, is no setting.
"""

from __future__ import annotations

import os
import pickletools
import re
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from gala import names
from gala.api import module_state
from gala.api.loading import build_import_environment
from gala.code import modules
from gala.errors import UsageError
from gala.pickled import code_file
from gala.processes.child import Child
from gala.spec import RunSpec

IMPORT_SECONDS: Final = 120.0
MAX_SHOWN: Final = 8
_SCALAR: Final = re.compile(r"None|True|False|-?[\d.]{1,12}(e[-+]\d+)?")
"""The values that a warning shows. Text is left out, since it may be a key or a password."""
_VARIABLE: Final = re.compile(r"""(?:\benviron(?:\.get)?[\[(]|\bgetenv\()\s*["'](\w+)["']""")


def check_settings(spec: RunSpec, files: Mapping[str, bytes], *, in_cluster: bool = False) -> list[str]:
    """Refuse this process's settings that the run's learners will not have, and return warnings about doubtful ones.

    Args:
        files: the files for the run's folder, among them the pickled classes.
        in_cluster: the learners do not inherit this process's environment variables either.

    Raises:
        UsageError: there is such a setting.
    """
    found = _find_modules(spec, files)
    warnings = []
    fresh = (_ask_fresh({}, module_state.import_and_describe, sorted(found)) if found else None) or {}
    if changes := _list_changes(found, fresh):
        state = _ask_fresh(files, module_state.list_own_state, fresh, spec) or ()
        settings = [
            text
            for path, text in changes.items()
            if not any(path == each or path.startswith((f"{each}.", f"{each}[")) for each in state)
        ]
        shown = settings or [*changes.values()]
        more = f" and {len(shown) - MAX_SHOWN} more" if len(shown) > MAX_SHOWN else ""
        message = (
            f"the learners import your modules anew, and will not see what this program has changed in them: "
            f"{', '.join(shown[:MAX_SHOWN])}{more}; pass settings in the kwargs of the environment, wrapper, policy "
            "or callback, or make them inside the function that creates it"
        )
        if settings:
            raise UsageError(
                f"{message}; if these are no settings, restore them, or call importlib.reload on the module"
            )
        warnings.append(message)
    if in_cluster and (variables := _list_variables(found.values()) - {each.name for each in spec.worker.env}):
        warnings.append(
            f"your modules read {', '.join(sorted(variables))} from this program's environment, which pods do not "
            "inherit; set what they need in spec.worker.env"
        )
    return warnings


def _find_modules(spec: RunSpec, files: Mapping[str, bytes]) -> dict[str, ModuleType]:
    """Return the modules that this process has imported and the learners will import, without general libraries."""
    named = modules.list_named_modules(spec)
    packages = {name.partition(".")[0] for name in named}
    pending = [*named, *_list_pickled_strings(files), *_list_entry_points(spec)]
    found: dict[str, ModuleType] = {}
    seen = {"", "__main__"}
    while pending:
        if (name := pending.pop()) in seen:
            continue
        seen.add(name)
        pending.append(name.rpartition(".")[0])
        module = sys.modules.get(name)
        file = getattr(module, "__dict__", {}).get("__file__")
        if module is None or not isinstance(file, str) or module_state.is_framework(name):
            continue
        classes = [value for value in list(vars(module).values()) if issubclass(type(value), type)]
        has_environment = any(each.__module__ == name and {"step", "reset"} <= vars(each).keys() for each in classes)
        if has_environment or name.partition(".")[0] in packages or not _is_installed(file):
            found[name] = module
            pending += (str(base.__module__) for each in classes for base in each.__mro__)
            with suppress(OSError):
                pending += modules.list_imports(Path(file), module.__package__ or "")
    return found


def _list_pickled_strings(files: Mapping[str, bytes]) -> Iterator[str]:
    """Yield the strings in the pickled classes, which include the names of the modules that they refer to."""
    for group in code_file.list_groups(files[code_file.FILE]) if code_file.FILE in files else ():
        yield from (text for _, text, _ in pickletools.genops(group) if isinstance(text, str) and text in sys.modules)


def _list_entry_points(spec: RunSpec) -> list[str]:
    """Return the module of an environment that the spec names by its id in Gymnasium's registry."""
    entry = getattr(sys.modules.get("gymnasium"), "registry", {}).get(spec.environment.id)
    return [entry.entry_point.partition(":")[0]] if entry and isinstance(entry.entry_point, str) else []


def _is_installed(file: str) -> bool:
    path = Path(file)
    return bool({"site-packages", "dist-packages"} & {*path.parts}) or path.is_relative_to(sysconfig.get_path("stdlib"))


def _list_changes(found: Mapping[str, ModuleType], fresh: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    """Return by name the settings that differ after a new import, each with its values if they are numbers."""
    changes = {}
    for name in sorted(found.keys() & fresh.keys()):
        here, there = module_state.describe_module(found[name]), fresh[name]
        for path in sorted(path for path in {*here, *there} if here.get(path) != there.get(path)):
            values = here.get(path, ""), there.get(path, "")
            is_shown = all(_SCALAR.fullmatch(value) for value in values)
            changes[path] = f"{path} ({values[0]} here, {values[1]} for them)" if is_shown else path
    return changes


def _ask_fresh(files: Mapping[str, bytes], function: Callable[..., Any], *arguments: object) -> Any:
    """Return a function's result in a new process; None if that fails, which the learners then report."""
    with tempfile.TemporaryDirectory(prefix="gala-settings-") as folder, suppress(OSError):
        for name, content in files.items():
            Path(folder, name).write_bytes(content)
        # With this variable, a module that calls `gala.train` when it is imported starts no run.
        variables = {**os.environ, **build_import_environment(), names.ENV_OUTPUT_DIR: folder}
        return Child.call(function, *arguments, timeout_seconds=IMPORT_SECONDS, variables=variables, is_quiet=True)
    return None


def _list_variables(found: Iterable[ModuleType]) -> set[str]:
    """Return the environment variables of this process that the user's own modules read by name."""
    read: set[str] = set()
    for file in (str(module.__file__) for module in found):
        with suppress(OSError):
            read.update(() if _is_installed(file) else _VARIABLE.findall(Path(file).read_text("utf-8", "replace")))
    return read & os.environ.keys()
