"""code.pkl: classes and functions that a run needs and that no other process can import, such as a notebook's.

`gala.train` pickles them by value into the run's folder, and the spec names them `gala.pickled:Name`. The file is one
line, `gala-code/1 Python 3.11`, followed by a pickled list of (names, pickled dict of objects). Reading it runs code.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import json
import os
import pickle
import re
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from gala import names
from gala.errors import SimulatorError, describe_exception
from gala.support.safe_json import at

if TYPE_CHECKING:
    from gala.pickled._originals import Originals, PinnedGlobals

FILE: Final = "code.pkl"
MODULE: Final = "gala.pickled"
FORMAT: Final = "gala-code/1"
ENV_CODE_FILE: Final = "GALA_CODE_FILE"
"""The file for processes that a launcher has not started, such as `gala evaluate` and its subprocesses."""
ENV_CODE_DIRECTORY: Final = "GALA_CODE_DIR"
"""The folder of the run's bundle (`gala.code`), which brings the file to a pod."""
_PYTHON: Final = f"Python {sys.version_info.major}.{sys.version_info.minor}"
_originals: dict[str, object] = {}
_packed: dict[bytes, tuple[Originals, Collection[ModuleType]]] = {}
"""The source of each group that this process has pickled, and its modules `by_value`, by the group's digest."""


def pack(groups: Sequence[Mapping[str, object]], by_value: Collection[ModuleType] = ()) -> bytes:
    """Return the content of the file. The objects of a group share their globals, and are unpickled together.

    Args:
        by_value: modules that the learners cannot import, besides `__main__`.
    """
    import cloudpickle

    from gala.pickled._originals import Originals

    pickled = []
    with _pickle_by_value(by_value):
        for group in filter(None, groups):
            pickled.append((list(group), content := cloudpickle.dumps(dict(group))))
            _packed[hashlib.sha256(content).digest()] = Originals(group), by_value
    return f"{FORMAT} {_PYTHON}\n".encode() + pickle.dumps(pickled)


@contextlib.contextmanager
def _pickle_by_value(by_value: Collection[ModuleType]) -> Iterator[None]:
    import cloudpickle

    added = [
        module for module in by_value if module.__name__ not in cloudpickle.cloudpickle.list_registry_pickle_by_value()
    ]
    for module in added:
        cloudpickle.register_pickle_by_value(module)
    try:
        yield
    finally:
        for module in added:
            cloudpickle.unregister_pickle_by_value(module)


def list_groups(content: bytes) -> list[bytes]:
    """Return the pickled groups in the result of `pack`, without unpickling the user's objects."""
    return [group for _, group in pickle.loads(content.partition(b"\n")[2])]


def is_needed(document: Mapping[str, Any]) -> bool:
    """Return whether a document or spec, as JSON-like data, names a pickled object."""
    return f'"{MODULE}:' in json.dumps(document, default=str)


def read_beside(document: Mapping[str, Any], source: Path) -> dict[str, bytes]:
    """Return the files, by name, that a run of `document` needs from the folder of its file `source`.

    Raises: SimulatorError if one is unreadable.
    """
    file = source.parent / FILE
    is_in_bundle = at(document, "spec", "code", "bundle") is not None and not os.path.isfile(file)  # noqa: PTH113 - never raises
    return {FILE: _read(file)} if is_needed(document) and not is_in_bundle else {}


def select(run_dir: Path, spec: Mapping[str, Any]) -> None:
    """Make `gala.pickled` serve the objects of the run in `run_dir`, in this process and in its children.

    Raises: SimulatorError if the spec needs the file and it is missing.
    """
    if is_needed({**spec, "callbacks": None}):  # they run only in the learners
        file = (run_dir / FILE).absolute()
        if not os.path.isfile(file):  # noqa: PTH113 - pathlib raises for some unreadable paths
            if (run_dir / names.CODE_DIRECTORY).is_dir():  # a submitted run has it in its bundle
                os.environ.pop(ENV_CODE_FILE, None)
                return
            _read(file)
        os.environ[ENV_CODE_FILE] = os.fspath(file)


@contextlib.contextmanager
def use_originals(objects: Mapping[str, object]) -> Iterator[None]:
    """Make `find_object` return the caller's own `objects` inside the context. Only they have source for a debugger."""
    _originals.update(objects)
    try:
        yield
    finally:
        for name in objects:
            del _originals[name]


def find_object(name: str) -> object | None:
    """Return an object of the current run's file, or None if there is no such file or object.

    Raises: SimulatorError if the file cannot be unpickled.
    """
    if name in _originals and names.ENV_OUTPUT_DIR in os.environ:
        return _originals[name]
    candidates = [Path(folder, FILE) for folder in [os.environ.get(names.ENV_OUTPUT_DIR)] if folder]
    candidates += [Path(file) for file in [os.environ.get(ENV_CODE_FILE)] if file]
    candidates += [Path(folder, FILE) for folder in [os.environ.get(ENV_CODE_DIRECTORY)] if folder]
    file = next((candidate for candidate in candidates if candidate.is_file()), None)
    if file is None:
        return None
    header, _, content = _read(file).partition(b"\n")
    stored_format, _, python = header.decode(errors="replace").partition(" ")
    if stored_format != FORMAT:
        raise SimulatorError(f"{file} is damaged or from a newer GALA: it does not begin with {FORMAT}")
    if python != _PYTHON:  # bytecode of another version can crash the interpreter
        raise SimulatorError(f"{file} holds code for {python[:20]}, and this is {_PYTHON}; use that version")
    try:
        if (group := next((group for held, group in pickle.loads(content) if name in held), None)) is None:
            return None
        return _unpickle(group, hashlib.sha256(content).hexdigest(), _find_originals(group))[name]
    except Exception as error:  # unpickling imports the user's modules
        remedy = "; install it, or add its folder to PYTHONPATH" if isinstance(error, ModuleNotFoundError) else ""
        raise SimulatorError(f"{name} cannot be loaded from {file}: {describe_exception(error)}{remedy}") from error


def pin_globals(section: Mapping[str, Any]) -> PinnedGlobals | None:
    """Pin the globals of the objects that a section of a spec names. Return None if none can be the caller's own."""
    if not (_packed and (named := re.findall(f'"{MODULE}:([^"]+)"', json.dumps(section, ensure_ascii=False)))):
        return None
    from gala.pickled._originals import PinnedGlobals

    modules = {each for _, by_value in _packed.values() for each in by_value if sys.modules.get(each.__name__) is each}
    with contextlib.suppress(Exception), _pickle_by_value(modules):  # a constructor may assign anything to a global
        return PinnedGlobals([*map(find_object, named)])
    return None


def _find_originals(group: bytes) -> Originals | None:
    if not _packed or (found := _packed.get(hashlib.sha256(group).digest())) is None:
        return None
    originals, by_value = found
    with _pickle_by_value(by_value):
        return originals if originals.are_usable() else None


@functools.lru_cache(maxsize=4)
def _unpickle(group: bytes, digest: str, originals: Originals | None) -> dict[str, object]:
    """Unpickle a group once, so that all simulators of a process share its classes and globals, as with a module."""
    objects: dict[str, object] = _Unpickler(io.BytesIO(group), digest, originals).load()
    return {name: originals.replace_function(name, each) if originals else each for name, each in objects.items()}


class _Unpickler(pickle.Unpickler):
    """Leaves the classes that a file was made from as they are.

    cloudpickle gives a class an id. In the process that pickled it, it finds the original by that id, and replaces its
    methods with copies whose globals are frozen. For `originals` that is skipped. The ids of other classes get the
    file's digest, which its groups share, so that they become new classes.
    """

    def __init__(self, file: io.BytesIO, digest: str, originals: Originals | None) -> None:
        super().__init__(file)
        self._digest, self._originals = digest, originals

    def find_class(self, module: str, name: str) -> Any:
        found, originals = super().find_class(module, name), self._originals

        def make_class(*parts: Any) -> Any:
            if originals and originals.has_class(own := found(*parts)):
                return own
            return found(*parts[:-2], parts[-2] and f"{parts[-2]}-{self._digest}", parts[-1])

        def fill_class(made: type, state: object) -> Any:
            return made if originals and originals.has_class(made) else found(made, state)

        hooks = {"_make_skeleton_class": make_class, "_make_skeleton_enum": make_class, "_class_setstate": fill_class}
        return hooks.get(name, found) if module.startswith("cloudpickle") else found


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise SimulatorError(
            f"{file} cannot be read: {error.strerror}; it holds the classes that the run names as {MODULE}:NAME; "
            "copy it from the folder that gala.train wrote"
        ) from error
