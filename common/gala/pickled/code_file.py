"""code.pkl: classes and functions that a run needs and that no other process can import, such as a notebook's.

`gala.train` pickles them by value into the run's folder, and the spec names them `gala.pickled:Name`. The file is one
line, `gala-code/2`, followed by a pickled list of (names, pickled dict of objects), whose code is source. Reading it
runs code. Format 1 has bytecode, and the version of Python in that line.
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
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from gala import names
from gala.errors import SimulatorError, describe_exception
from gala.pickled._members import NAMED, reduce_members, reduce_named
from gala.pickled._originals import ORIGINALS, Copy, PinnedGlobals, share
from gala.pickled._sources import MissingSource, build_code, find_source
from gala.support.safe_json import at

FILE: Final = "code.pkl"
MODULE: Final = "gala.pickled"
FORMAT: Final = "gala-code/2"
ENV_CODE_FILE: Final = "GALA_CODE_FILE"
"""The file for processes that a launcher has not started, such as `gala evaluate` and its subprocesses."""
ENV_CODE_DIRECTORY: Final = "GALA_CODE_DIR"
"""The folder of the run's bundle (`gala.code`), which brings the file to a pod."""
PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
_originals: dict[str, object] = {}
_places = weakref.WeakKeyDictionary[Any, tuple[str, int]]()
"""For each copied class and function, a name in its group and its number there."""
_Group = tuple[dict[str, object], list[object]]
"""The objects by name, and all classes and functions in the order of their creation."""
_own_copies = ContextVar[tuple[str, Callable[[bytes, str], _Group]]]("own_copies")


def pack(groups: Sequence[Mapping[str, object]], by_value: Collection[ModuleType] = ()) -> bytes:
    """Return the content of the file. The objects of a group share their globals, and are unpickled together.

    Args:
        by_value: modules that the learners cannot import, besides `__main__`.

    Raises:
        MissingSource: or whatever the objects raise when they are pickled.
    """
    import cloudpickle

    with contextlib.ExitStack() as stack:
        for module in by_value:
            if module.__name__ not in cloudpickle.cloudpickle.list_registry_pickle_by_value():
                cloudpickle.register_pickle_by_value(module)
                stack.callback(cloudpickle.unregister_pickle_by_value, module)
        pickled = [(list(group), _dump(dict(group), (), None, is_strict=True)[1]) for group in groups if group]
    return f"{FORMAT}\n".encode() + pickle.dumps(pickled)


def list_groups(content: bytes) -> list[bytes]:
    """Return the pickled groups in the result of `pack`, without unpickling the user's objects."""
    return [group for _, group in pickle.loads(content.partition(b"\n")[2])]


def read_python(content: bytes) -> str:
    """Return the version of Python that a file's content is for, such as `3.14`; "" if it is not of format 1."""
    found = re.match(rb"gala-code/1 Python ([\d.]+)\n", content)
    return found[1].decode() if found else ""


def is_for_another_python() -> bool:
    """Return whether the current run's file holds bytecode that this Python cannot run."""
    return (file := find_file()) is not None and read_python(_read(file)) not in ("", PYTHON)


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
    group = _find_group(name)
    return None if group is None else group[0][name]


def find_without_code(name: str) -> object | None:
    """Return an object whose functions do nothing, from a file of any Python; None if that fails."""
    with contextlib.suppress(Exception):  # unpickling imports the user's modules
        groups = pickle.loads(_read(find_file() or Path(FILE)).partition(b"\n")[2])
        group = next(each for held, each in groups if name in held)
        found: object = _CodelessUnpickler(group, uuid.uuid4().hex, {}).load()[name]
        return found
    return None


def _find_group(name: str) -> _Group | None:
    if (file := find_file()) is None:
        return None
    header, _, content = (whole := _read(file)).partition(b"\n")
    if python := read_python(whole):
        _check_python(
            file, python, "repeat the run's gala.train with its name under this Python, which renews the file"
        )
    elif header != FORMAT.encode():
        raise SimulatorError(f"{file} is damaged or from a newer GALA: it does not begin with {FORMAT}")
    try:
        suffix, unpickle = _own_copies.get((hashlib.sha256(content).hexdigest(), _unpickle))
        return next((unpickle(group, suffix) for held, group in pickle.loads(content) if name in held), None)
    except Exception as error:  # unpickling imports the user's modules
        remedy = (
            "; install it, or add its folder to PYTHONPATH"
            if isinstance(error, ModuleNotFoundError)
            else "; move its definition into a module"
        )
        raise SimulatorError(f"{name} cannot be loaded from {file}: {describe_exception(error)}{remedy}") from error


def _reduce_for_child(pickler: object, each: object) -> Any:
    """Name a copy by its place in the file. A process that a simulator starts would look for it in `__main__`."""
    is_copy = isinstance(each, type | FunctionType) and each in _places
    return (_find_copy, _places[each]) if is_copy else NotImplemented


def _find_copy(name: str, number: int) -> object:
    return (_find_group(name) or ({}, []))[1][number]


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
    return restore_with_code, _dump(target, data, pinned)


def _dump(
    target: object, data: type | tuple[()], pinned: PinnedGlobals | None, *, is_strict: bool = False
) -> tuple[str, bytes, dict[int, object]]:
    """Return the arguments of `restore_with_code`. Unless it `is_strict`, code without a source stays bytecode."""
    import cloudpickle
    from cloudpickle.cloudpickle import _lookup_module_and_qualname, list_registry_pickle_by_value

    outside: dict[int, object] = {}
    python, aliases = "", set[int]()

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
        def persistent_id(self, each: object) -> int | None:
            return id(outside.setdefault(id(each), each)) if isinstance(each, data) else None

        def reducer_override(self, each: object) -> Any:
            nonlocal python
            if isinstance(each, CodeType):
                with contextlib.suppress(*[] if is_strict else [MissingSource]):  # as in a run of format 1
                    return build_code, tuple(find_source(each))
                python = f"Python {PYTHON}"
            if isinstance(each, FunctionType) and each.__code__.co_name == "__annotate__":  # the compiler's
                return type(None), ()
            if isinstance(each, enum.Enum) and each._name_ in type(each).__members__:
                return operator.getitem, (type(each), each._name_)  # the copy of its value may not equal that value
            if isinstance(each, NAMED) and (
                each.__module__ in list_registry_pickle_by_value() or not _lookup_module_and_qualname(each)
            ):
                return reduce_named(each, aliases)
            if isinstance(each, ForwardRef):  # as the type of a dataclass's field, it holds all of the script's globals
                return ForwardRef, (each.__forward_arg__,)
            try:
                reduced = super().reducer_override(each)
            except NameError:  # cloudpickle evaluates annotations, which may name what only a type checker imports
                each.__annotations__ = get_annotations(each, format=Format.STRING)
                reduced = super().reducer_override(each)
            if isinstance(each, type) and reduced is not NotImplemented and len(reduced) > 2:
                reduced[2][0].update(reduce_members(each) | _read_annotations(each))
                if isinstance(each, enum.EnumType):  # with its aliases
                    members: Any = each.__members__
                    reduced[1][3].update({name: member._value_ for name, member in members.items()})
                    for name in members:
                        reduced[2][0].pop(name, None)
            if pinned and isinstance(each, FunctionType) and reduced is not NotImplemented:
                reduced[2][1]["__globals__"].update(pinned.select(each))
            return reduced

    Pickler(file := io.BytesIO()).dump(target)
    return python, file.getvalue(), outside


def _read_annotations(kind: type) -> dict[str, object]:
    """Return them as a member of the class. Python evaluates them on demand, with a function that cloudpickle drops."""
    try:
        found = get_annotations(kind)
    except NameError:
        found = get_annotations(kind, format=Format.STRING)
    return {"__annotations__": found} if found else {}


def restore_with_code(python: str, content: bytes, outside: Mapping[int, object]) -> object:
    """Undo `reduce_with_code`. Users' pickles name this function. Raises: SimulatorError."""
    if python:
        _check_python("the pickled model", python.removeprefix("Python "), "load the model from its run with gala.load")
    return _Unpickler(content, uuid.uuid4().hex, outside).load()


def _check_python(source: object, python: str, remedy: str) -> None:
    if python != PYTHON:  # bytecode of another version can crash the interpreter
        raise SimulatorError(f"{source} holds code for Python {python[:20]}, and this is {PYTHON}; {remedy}")


@functools.lru_cache(maxsize=4)
def _unpickle(group: bytes, suffix: str) -> _Group:
    """Unpickle a group once, so that all simulators of a process share its classes and globals, as with a module."""
    objects = dict((unpickler := _Unpickler(group, suffix, {})).load())
    _places.update({each: (min(objects), number) for number, each in enumerate(unpickler.made)})
    ForkingPickler.reducer_override = _reduce_for_child  # type: ignore[method-assign]  # pickle's hook
    return objects, unpickler.made


class _Unpickler(pickle.Unpickler):
    """Creates copies of classes other than exceptions and enumerations, and leaves the originals as they are.

    cloudpickle gives a class an id. In the process that pickled it, it finds the original by that id, and replaces its
    methods with copies whose globals are frozen. The ids therefore get a suffix, which the groups of a file share.
    """

    def __init__(self, content: bytes, suffix: str, outside: Mapping[int, object]) -> None:
        from cloudpickle.cloudpickle import _DYNAMIC_CLASS_TRACKER_BY_ID as tracked  # noqa: N811 -- it changes

        super().__init__(io.BytesIO(content))
        self._suffix, self._outside, self.made = suffix, outside, list[object]()
        self._known = {key: kind for key, kind in dict(tracked).items() if "-" not in key and key.encode() in content}
        self._shared = [held for kind in self._known.values() if issubclass(kind, enum.Enum) for held in share(kind)]
        self._shared += [kind for kind in self._known.values() if issubclass(kind, BaseException)]

    def persistent_load(self, key: int) -> object:
        return self._outside[key]

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        known, shared, suffix = self._known, self._shared, self._suffix  # a cycle through the memo is never collected
        note = functools.partial(_note_result, self.made)
        if (module, name) == ("torch.storage", "_load_from_bytes"):
            return functools.partial(_load_storage, found)
        if module.startswith("cloudpickle") and name == "_make_function":
            return functools.partial(note, found)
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

        return functools.partial(note, make_class)


def _note_result(made: list[object], function: Callable[..., object], *arguments: Any) -> object:
    made.append(function(*arguments))
    return made[-1]


class _CodelessUnpickler(_Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if name == "_builtin_type":
            return lambda kind: (lambda *_: None) if kind == "CodeType" else found(kind)
        return (lambda *_: lambda *_, **__: None) if name in ("_make_function", "_function_setstate") else found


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
