"""code.pkl: classes and functions that a run needs and that no other process can import, such as a notebook's.

`gala.train` pickles them by value into the run's folder, and the spec names them `gala.pickled:Name`. The file is one
line, `gala-code/1 Python 3.14`, followed by a pickled list of (names, pickled dict of objects). Reading it runs code.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import hashlib
import io
import json
import operator
import os
import pickle
import re
import sys
import uuid
import weakref
from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextvars import ContextVar
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from gala import names
from gala.errors import SimulatorError, describe_exception
from gala.pickled._originals import ORIGINALS, Copy, PinnedGlobals, share
from gala.support.safe_json import at

FILE: Final = "code.pkl"
MODULE: Final = "gala.pickled"
FORMAT: Final = "gala-code/1"
ENV_CODE_FILE: Final = "GALA_CODE_FILE"
"""The file for processes that a launcher has not started, such as `gala evaluate` and its subprocesses."""
ENV_CODE_DIRECTORY: Final = "GALA_CODE_DIR"
"""The folder of the run's bundle (`gala.code`), which brings the file to a pod."""
_PYTHON: Final = f"Python {sys.version_info.major}.{sys.version_info.minor}"
_originals: dict[str, object] = {}
_source_files = weakref.WeakKeyDictionary[CodeType, str]()
"""Those of the code that this process has pickled. cloudpickle drops them, and `inspect.getsource` needs them."""
_own_copies = ContextVar[tuple[str, Callable[[bytes, str], dict[str, object]]]]("own_copies")


def pack(groups: Sequence[Mapping[str, object]], by_value: Collection[ModuleType] = ()) -> bytes:
    """Return the content of the file. The objects of a group share their globals, and are unpickled together.

    Args:
        by_value: modules that the learners cannot import, besides `__main__`.
    """
    import cloudpickle

    with contextlib.ExitStack() as stack:
        for module in by_value:
            if module.__name__ not in cloudpickle.cloudpickle.list_registry_pickle_by_value():
                cloudpickle.register_pickle_by_value(module)
                stack.callback(cloudpickle.unregister_pickle_by_value, module)
        pickled = [(list(group), _dump(dict(group), (), None)[0]) for group in groups if group]
    return f"{FORMAT} {_PYTHON}\n".encode() + pickle.dumps(pickled)


def list_groups(content: bytes) -> list[bytes]:
    """Return the pickled groups in the result of `pack`, without unpickling the user's objects."""
    return [group for _, group in pickle.loads(content.partition(b"\n")[2])]


def read_python(content: bytes) -> str:
    """Return the version of Python that a file's content is for, such as `3.14`; "" if it has no such header."""
    found = re.match(rf"{FORMAT} Python ([\d.]+)\n".encode(), content)
    return found[1].decode() if found else ""


def is_needed(document: Mapping[str, Any]) -> bool:
    """Return whether a document or spec, as JSON-like data, names a pickled object."""
    return f'"{MODULE}:' in json.dumps(document, default=str)


def read_beside(document: Mapping[str, Any], source: Path) -> dict[str, bytes]:
    """Return the files, by name, that a run of `document` needs from the folder of its file `source`.

    Raises: SimulatorError if one is unreadable.
    """
    file = source.parent / FILE
    is_in_bundle = at(document, "spec", "code", "bundle") is not None and not file.is_file()
    return {FILE: _read(file)} if is_needed(document) and not is_in_bundle else {}


def select(run_dir: Path, spec: Mapping[str, Any]) -> None:
    """Make `gala.pickled` serve the objects of the run in `run_dir`, in this process and in its children.

    Raises: SimulatorError if the spec needs the file and it is missing.
    """
    if is_needed({**spec, "callbacks": None}):  # they run only in the learners
        file = (run_dir / FILE).absolute()
        if not file.is_file():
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


def find_file() -> Path | None:
    """Return the current run's file, if there is one."""
    candidates = [Path(folder, FILE) for folder in [os.environ.get(names.ENV_OUTPUT_DIR)] if folder]
    candidates += [Path(file) for file in [os.environ.get(ENV_CODE_FILE)] if file]
    candidates += [Path(folder, FILE) for folder in [os.environ.get(ENV_CODE_DIRECTORY)] if folder]
    return next((candidate for candidate in candidates if candidate.is_file()), None)


def find_object(name: str) -> object | None:
    """Return an object of the current run's file, or None if there is no such file or object.

    Raises: SimulatorError if the file cannot be unpickled.
    """
    if name in _originals and names.ENV_OUTPUT_DIR in os.environ:
        return _originals[name]
    if (file := find_file()) is None:
        return None
    header, _, content = _read(file).partition(b"\n")
    stored_format, _, python = header.decode(errors="replace").partition(" ")
    if stored_format != FORMAT:
        raise SimulatorError(f"{file} is damaged or from a newer GALA: it does not begin with {FORMAT}")
    _check_python(file, python, "repeat the run's gala.train with its name under this Python, which renews the file")
    try:
        suffix, unpickle = _own_copies.get((hashlib.sha256(content).hexdigest(), _unpickle))
        return next((unpickle(group, suffix)[name] for held, group in pickle.loads(content) if name in held), None)
    except Exception as error:  # unpickling imports the user's modules
        remedy = "; install it, or add its folder to PYTHONPATH" if isinstance(error, ModuleNotFoundError) else ""
        raise SimulatorError(f"{name} cannot be loaded from {file}: {describe_exception(error)}{remedy}") from error


@contextlib.contextmanager
def use_new_copies() -> Iterator[None]:
    """Make `find_object` return copies that nothing else has. Models would otherwise share a global's weights."""
    token = _own_copies.set((uuid.uuid4().hex, functools.cache(_unpickle.__wrapped__)))
    try:
        yield
    finally:
        _own_copies.reset(token)


def reduce_with_code(target: object, data: type, pinned: PinnedGlobals | None = None) -> tuple[Any, ...]:
    """Return a result of `__reduce_ex__` that holds the object's copied classes and functions, not their names.

    Args:
        data: the type of the objects that are left to the caller's pickler, such as tensors.
        pinned: values for the functions' globals, in place of the present ones.
    """
    return restore_with_code, (_PYTHON, *_dump(target, data, pinned))


def _dump(target: object, data: type | tuple[()], pinned: PinnedGlobals | None) -> tuple[bytes, dict[int, object]]:
    """Return the pickle, and by their ids the objects that it leaves out. See `reduce_with_code`."""
    import cloudpickle

    outside: dict[int, object] = {}

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
        def persistent_id(self, each: object) -> int | None:
            return id(outside.setdefault(id(each), each)) if isinstance(each, data) else None

        def reducer_override(self, each: object) -> Any:
            if isinstance(each, CodeType):
                _source_files[each] = each.co_filename
            if isinstance(each, enum.Enum) and each._name_ in type(each).__members__:
                return operator.getitem, (type(each), each._name_)  # the copy of its value may not equal that value
            if isinstance(each, ForwardRef):  # as the type of a dataclass's field, it holds all of the script's globals
                return ForwardRef, (each.__forward_arg__,)
            try:
                reduced = super().reducer_override(each)
            except NameError:  # cloudpickle evaluates annotations, which may name what only a type checker imports
                each.__annotations__ = get_annotations(each, format=Format.STRING)
                reduced = super().reducer_override(each)
            if pinned and isinstance(each, FunctionType) and reduced is not NotImplemented:
                reduced[2][1]["__globals__"].update(pinned.select(each))
            return reduced

    Pickler(file := io.BytesIO()).dump(target)
    return file.getvalue(), outside


def restore_with_code(python: str, content: bytes, outside: Mapping[int, object]) -> object:
    """Undo `reduce_with_code`. Users' pickles name this function. Raises: SimulatorError."""
    _check_python("the pickled model", python, "load the model from its run with gala.load")
    return _Unpickler(content, uuid.uuid4().hex, outside).load()


def _check_python(source: object, python: str, remedy: str) -> None:
    if python != _PYTHON:  # bytecode of another version can crash the interpreter
        raise SimulatorError(f"{source} holds code for {python[:20]}, and this is {_PYTHON}; {remedy}")


@functools.lru_cache(maxsize=4)
def _unpickle(group: bytes, suffix: str) -> dict[str, object]:
    """Unpickle a group once, so that all simulators of a process share its classes and globals, as with a module."""
    return dict(_Unpickler(group, suffix, {}).load())


class _Unpickler(pickle.Unpickler):
    """Creates copies of classes other than exceptions and enumerations, and leaves the originals as they are.

    cloudpickle gives a class an id. In the process that pickled it, it finds the original by that id, and replaces its
    methods with copies whose globals are frozen. The ids therefore get a suffix, which the groups of a file share.
    """

    def __init__(self, content: bytes, suffix: str, outside: Mapping[int, object]) -> None:
        from cloudpickle.cloudpickle import _DYNAMIC_CLASS_TRACKER_BY_ID as tracked  # noqa: N811 -- it changes

        super().__init__(io.BytesIO(content))
        self._suffix, self._outside = suffix, outside
        self._known = {key: kind for key, kind in dict(tracked).items() if "-" not in key and key.encode() in content}
        self._shared = [held for kind in self._known.values() if issubclass(kind, enum.Enum) for held in share(kind)]
        self._shared += [kind for kind in self._known.values() if issubclass(kind, BaseException)]

    def persistent_load(self, key: int) -> object:
        return self._outside[key]

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        known, shared, suffix = self._known, self._shared, self._suffix  # a cycle through the memo is never collected
        if (module, name) == ("torch.storage", "_load_from_bytes"):
            return functools.partial(_load_storage, found)
        if module.startswith("cloudpickle") and name == "_make_function":
            return lambda code, *rest: found(code.replace(co_filename=_source_files.get(code, code.co_filename)), *rest)
        if module.startswith("cloudpickle") and name == "_class_setstate":
            return lambda made, state: made if made in shared else found(made, state)
        if not module.startswith("cloudpickle") or name not in ("_make_skeleton_class", "_make_skeleton_enum"):
            return found

        def make_class(*arguments: Any) -> Any:
            parts, original_id = [*arguments], arguments[-2].partition("-")[0]
            parts[-2] += f"-{suffix}"
            if (original := known.get(original_id)) is None:
                return found(*parts)
            if original in shared:
                return original
            bases = (tuple,) if original.__bases__ == (tuple,) else parts[2]  # `NamedTuple` takes no other base
            try:
                made = found(*parts[:2], (Copy, *bases), *parts[3:])
            except TypeError:  # it inherits that base already, or takes none, like a Protocol
                made = found(*parts)
            ORIGINALS[made] = original
            return made

        return make_class


def _load_storage(load: Callable[[bytes], object], content: bytes) -> object:
    """Load a tensor's memory. That of a GPU goes to the CPU if there is none."""
    torch = sys.modules["torch"]
    if b"cuda" not in content[:1024] or torch.cuda.is_available():  # asking would make later forks lose the GPU
        return load(content)
    return torch.load(io.BytesIO(content), map_location="cpu", weights_only=False)


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise SimulatorError(
            f"{file} cannot be read: {error.strerror}; it holds the classes that the run names as {MODULE}:NAME; "
            "copy it from the folder that gala.train wrote"
        ) from error
