"""The files of the user's project that a process reads, each with a hash of its content at that time.

An audit hook sees what Python opens, which includes imports. A library in C opens files unseen, so a file also counts
if its path is the first argument of a call into a library. So does a missing one that the
simulator has asked for. A file that it writes is an *output*.
"""

from __future__ import annotations

import ast
import atexit
import functools
import hashlib
import os
import sys
import sysconfig
import tempfile
import threading
import warnings
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from importlib import metadata
from importlib.util import source_from_cache
from pathlib import Path, PurePath
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from gala import names

SIMULATOR, CONTROLLER, CALLBACK = "simulator", "controller", "callback"
_READERS: Final = {
    "gala_worker.environments.creation.control.controller": CONTROLLER,
    "gala_worker.environments.": SIMULATOR,
    "gala_worker.model.networks.encoders": SIMULATOR,
    "gala_worker.training.callbacks": CALLBACK,
}
"""By the innermost of GALA's modules on the stack, apart from `_HELPERS`."""
_HELPERS: Final = ("gala_worker.system.user_code.", "gala_worker.text", "gala.pickled")
_INSTALLED: Final = ("site-packages", "dist-packages", sysconfig.get_path("stdlib"))
_SYSTEM: Final = (
    "/proc/",
    "/sys/",
    "/dev/",
    "/etc/",
    "/usr/",
    "/run/",
    "/var/",
    f"{sys.prefix}/",
    f"{sys.base_prefix}/",
    tempfile.gettempdir(),
)
_OPENERS: Final = sys.stdlib_module_names - {"ctypes", "subprocess"} | {"__main__", "gala", "gala_worker"}
"""The modules whose use of a file the audit hook sees."""
_EVENTS: Final = frozenset({"open", "sqlite3.connect", "os.rename", "os.mkdir", "os.listdir", "os.scandir"})
_TOOL: Final = 4
"""A slot of `sys.monitoring` that Python reserves for no debugger or profiler."""
ENV_WATCH: Final = "GALA_RECORDS_READS"
MAX_HASHED_BYTES: Final = 2**26
"""A larger file is known by its size and its time."""
MAX_FILES: Final = 1000
"""Any further file of data stands for all of its folder, `*`, which are known by their sizes and times."""


class Read(NamedTuple):
    """The record of one file."""

    hash: str | None
    """None for an output, and "" for a file that is missing."""
    readers: frozenset[str]
    stamp: tuple[int, int] | None
    """Its size and time when it was last seen."""
    edits_left: int
    """The changes that may be the user's. A file with more is an output of a library or of another program."""


_found: dict[str, Read] = {}
_news: dict[str, Read] = {}
_noting: set[int] = set()


def watch() -> None:
    """Record from now on, in this process and in its simulators'."""
    os.environ[ENV_WATCH] = "1"
    _install()


@functools.cache
def _install() -> None:
    sys.addaudithook(functools.partial(_on_event, events := {*_EVENTS}))
    sys.monitoring.use_tool_id(_TOOL, "GALA")
    sys.monitoring.register_callback(_TOOL, sys.monitoring.events.CALL, _on_call)
    sys.monitoring.set_events(_TOOL, sys.monitoring.events.CALL)
    sys.monitoring.register_callback(_TOOL, sys.monitoring.events.PY_START, _on_question)
    for question in (os.path.exists, os.path.isfile):  # those of `Path` call them
        sys.monitoring.set_local_events(_TOOL, question.__code__, sys.monitoring.events.PY_START)
    atexit.register(events.clear)  # the hooks would outlive this module's globals
    atexit.register(sys.monitoring.free_tool_id, _TOOL)


def _on_event(events: set[str], event: str, arguments: tuple[Any, ...]) -> None:
    if event not in events or not isinstance(path := arguments[event == "os.rename"], str | bytes | PurePath):
        return
    path, frame = os.fsdecode(path), sys._getframe().f_back
    if event == "open":  # "r+" may only read
        is_written = bool(arguments[2] & (os.O_WRONLY | os.O_CREAT))
        _note(path, frame, is_written=is_written, edits=int(not arguments[2] & os.O_RDWR))
    elif event == "sqlite3.connect":
        _note(urlsplit(path).path if path.startswith("file:") else path, frame, edits=0)
    elif event in ("os.rename", "os.mkdir"):
        if event == "os.rename" or not os.path.lexists(path):
            _note(path, frame, is_written=True)
    elif (
        frame and "importlib" not in str(frame.f_globals.get("__name__")) and Path(path).absolute() not in list_roots()
    ):
        _note(path, frame, edits=0)


def _on_call(code: CodeType, offset: int, function: Any, first: object) -> object:
    """Stop watching each place in the code at its first call without a file, so that it costs nothing further."""
    given = first[:16] if type(first) is list else [first]
    paths: list[Any] = [each for each in given if issubclass(type(each), str | bytes | PurePath)]
    files = [*filter(os.path.isfile, paths)]
    if not files or not _is_library(str(getattr(function, "__module__", None) or type(function).__module__)):
        return sys.monitoring.DISABLE
    for file in files:
        _note(os.fsdecode(file), sys._getframe().f_back, edits=0)
    return None


def _on_question(code: CodeType, offset: int) -> None:
    """Note a file that is asked for and missing, since it would be read once it is there."""
    frame = sys._getframe(1)
    if isinstance(path := frame.f_locals["path"], str | bytes | PurePath) and not os.path.lexists(path):
        _note(os.fsdecode(path), frame, edits=0)


def _is_library(module: str) -> bool:
    package = module.partition(".")[0]
    file = str(getattr(sys.modules.get(package), "__file__", ""))
    return package not in _OPENERS and not (file.endswith(".py") and is_of_project(file))


def _note(given: str, frame: FrameType | None, *, is_written: bool = False, edits: int = 1) -> None:
    if (thread := threading.get_ident()) in _noting:  # these reads are the record's own
        return
    _noting.add(thread)
    with suppress(OSError, ValueError), ExitStack() as stack:  # the caller reports a path that is not valid
        stack.callback(_noting.discard, thread)
        path = os.path.abspath(given)  # noqa: PTH100 - without the cost of a Path
        if "__pycache__" in path:
            path, is_written = source_from_cache(path), False
        if not is_of_project(path) or not (reader := _find_reader(frame, is_code=path.endswith(".py"))):
            return
        if path not in _found and len(_found) >= MAX_FILES and not is_written and not path.endswith(".py"):
            path = str(Path(path).with_name("*"))
        known = _found.get(path) or Read(
            None if is_written else hash_file(Path(path)), frozenset(), _stamp(path), edits
        )
        now = _check(path, known)._replace(readers=known.readers | {reader})
        now = now._replace(hash=None, stamp=None) if is_written else now
        if now != _found.get(path):
            _found[path] = _news[path] = now


def _check(path: str, known: Read) -> Read:
    if known.hash is None or (stamp := _stamp(path)) == known.stamp:
        return known
    return known._replace(hash=known.hash if known.edits_left else None, stamp=stamp, edits_left=known.edits_left - 1)


def _stamp(path: str) -> tuple[int, int] | None:
    with suppress(OSError):
        return (status := Path(path).stat()).st_size, status.st_mtime_ns
    return None


def _find_reader(frame: FrameType | None, *, is_code: bool) -> str | None:
    """Data that a module reads when it is imported are the simulator's, which may import that module later."""
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module == "linecache":  # for a traceback
            return None
        if module.startswith(("gala.", "gala_worker.")) and not module.startswith(_HELPERS):
            reader = next((name for prefix, name in _READERS.items() if module.startswith(prefix)), None)
            return None if is_code and reader == CALLBACK else reader
        is_import = frame.f_code.co_name == "<module>" and module != "__main__"
        if is_import and not is_code and is_of_project(frame.f_code.co_filename):
            return SIMULATOR
        frame = frame.f_back
    return None if threading.current_thread() is threading.main_thread() else SIMULATOR


def take_news() -> dict[str, Read]:
    """Return what has been recorded since the last call, for `merge` in the parent."""
    return {path: _news.pop(path) for path in [*_news]}


def merge(news: Mapping[str, Read]) -> None:
    """Add the records of a simulator's process."""
    for path, new in news.items():
        known = _found.get(path, new)
        _found[path] = (new if new.hash is None else known)._replace(readers=known.readers | new.readers)


def list_inputs(*readers: str) -> dict[Path, str]:
    """Return the hash of each file that one of these has read, unless it is an output."""
    _found.update({path: _check(path, each) for path, each in [*_found.items()] if not each.edits_left})
    inputs = {path: each for path, each in [*_found.items()] if each.readers.intersection(readers)}
    return {Path(path): each.hash for path, each in inputs.items() if each.hash is not None}


def is_output(name: str) -> bool:
    """Return whether a result of `name_file` is known as an output."""
    return any(str(root / name) in _found and _found[str(root / name)].hash is None for root in list_roots())


def list_roots() -> list[Path]:
    """Return the folders of the project: those from which the user's modules are imported."""
    return [Path(each).absolute() for each in (*sys.path, "") if not any(it in each for it in _INSTALLED)]


def name_file(file: Path) -> str:
    """Return a file's path within the project, which may move; or else the absolute one."""
    root = max(filter(file.is_relative_to, list_roots()), key=lambda each: len(each.parts), default=None)
    return (file if root is None else file.relative_to(root)).as_posix()


def hash_named(name: str) -> str:
    """Return the present hash for a result of `name_file`."""
    return next((hash_file(root / name) for root in list_roots() if (root / name.removesuffix("*")).exists()), "")


@functools.lru_cache(4096)
def is_of_project(path: str) -> bool:
    """Return whether a file is neither a library's nor the system's, a temporary one or the run's own."""
    file, output = Path(path), os.environ.get(names.ENV_OUTPUT_DIR)
    if not file.is_absolute() or is_installed(file) or file.is_relative_to(Path(__file__).parents[2]):
        return False
    if root := max(filter(file.is_relative_to, list_roots()), key=lambda each: len(each.parts), default=None):
        return not (output and file.is_relative_to(output) and not root.is_relative_to(output))
    return not path.startswith(_SYSTEM) and "/." not in path


def is_installed(file: Path) -> bool:
    """Return whether a file belongs to a library."""
    if any(each in str(file) for each in _INSTALLED):
        return True
    roots = filter(file.parent.is_relative_to, list_roots())
    return any(file.relative_to(root).parts[0].partition(".")[0] in _list_installed(root) for root in roots)


@functools.cache
def _list_installed(folder: Path) -> set[str]:
    """Return the top-level modules that an installer has put into a folder, as `pip install --target` does."""
    records = (each.read_text("RECORD") or "" for each in metadata.distributions(path=[str(folder)]))
    return {line.partition("/")[0].partition(".")[0] for record in records for line in record.splitlines()} - {""}


def hash_bytes(content: bytes) -> str:
    """Return 16 hexadecimal digits."""
    return hashlib.sha256(content).hexdigest()[:16]


def hash_file(file: Path) -> str:
    """Return a hash that comments and formatting of Python do not change; "" if the file is unreadable."""
    with suppress(OSError):
        if file.name == "*":
            return hash_bytes(repr([(it.name, _stamp(str(it))) for it in sorted(file.parent.iterdir())]).encode())
        if file.is_dir():  # a listing; its files count if they are read
            return hash_bytes(repr(sorted({each.name for each in file.iterdir()} - {"__pycache__"})).encode())
        is_hashed = file.is_file() and file.stat().st_size <= MAX_HASHED_BYTES  # reading a pipe would empty it
        content = file.read_bytes() if is_hashed else repr(_stamp(str(file)) if file.is_file() else None).encode()
        with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
            content = ast.unparse(ast.parse(content)).encode() if file.suffix == ".py" else content
        return hash_bytes(content) if file.exists() else ""
    return ""
