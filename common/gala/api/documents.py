"""Conversion of the arguments of `gala.train` and `gala.submit` to a GalaRun document."""

from __future__ import annotations

import os
import re
import typing
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel
from pydantic.alias_generators import to_camel

from gala import names, spec
from gala.api.user_code import UserCode
from gala.errors import Problem, SpecError, UsageError
from gala.pickled import code_file
from gala.spec.parsing import loader
from gala.spec.parsing.stable_baselines3 import suggest_setting
from gala.spec.run import MAX_GENERATE_NAME
from gala.support import safe_json

_DOCUMENT_KEYS: Final = frozenset({"apiVersion", "api_version", "kind", "metadata", "spec"})


@dataclass(frozen=True, kw_only=True, slots=True)
class Document:
    """A document that is not validated yet, with what its run needs."""

    data: dict[str, Any]
    asked: tuple[str, ...]
    """The paths of the fields that were set explicitly, rather than by a file."""
    files: dict[str, bytes]
    """Files for the run's folder, by name."""
    objects: Mapping[str, object]
    """The caller's classes and functions that these files hold copies of, by their names there."""
    credentials: Sequence[Problem] = ()
    """The credentials in the kwargs that these files hold, for which a new run is refused."""


def build_document(
    source: object,
    fields: Mapping[str, Any],
    *,
    name: str | None = None,
    overrides: Sequence[str] = (),
    caller: str = "gala.train",
) -> Document:
    """Merge the arguments of `gala.train`, without modifying them. Errors name the function `caller`.

    Raises:
        UsageError: an argument has the wrong type.
        SpecError: the file is unreadable, an override is malformed, or an object cannot be passed to the learners.
    """
    if isinstance(overrides, str) or not all(isinstance(override, str) for override in overrides):
        raise UsageError(f"{caller}: overrides must be a list such as ['spec.learners=8'], got {overrides!r:.80}")
    file = Path(source) if isinstance(source, str | os.PathLike) else None
    data = loader.read(file) if file is not None else _convert_source(source, caller)
    given = _normalise({"spec": fields}, spec.GalaRun)
    asked = (*_list_paths(given if file is not None else _merge(data, given)),)
    data = _merge(data, given) if fields else data
    inherited = code_file.read_beside(data, file) if file is not None and code_file.is_needed(data) else {}
    code = UserCode()
    if isinstance(data.get("spec"), dict):
        code.replace_objects(data["spec"])
    if inherited and code.is_pickled:
        raise UsageError(f"{caller}: {file} names pickled classes; pass either all of them again or none")
    data = loader.override(_to_json(data, "", spec=safe_json.mapping(data, "spec")), overrides)
    if isinstance(metadata := data.get("metadata", {}), dict):
        if name is not None:
            data["metadata"] = {**metadata, "name": name}
        elif file is None and not metadata.keys() & {"name", "generateName"}:
            data["metadata"] = {**metadata, "generateName": _build_name_prefix(data)}
    asked += tuple(override.partition("=")[0].strip() for override in overrides)
    files = inherited or code.build_files()
    return Document(data=data, asked=asked, files=files, objects=code.objects, credentials=code.credentials)


def _convert_source(source: object, caller: str) -> dict[str, Any]:
    if isinstance(source, spec.GalaRun):
        return source.document()
    if source is not None and not isinstance(source, Mapping):
        raise UsageError(
            f"{caller}: the first argument must be a path or a dict, got {source!r:.80}; "
            "pass an environment as environment=..."
        )
    document = source if source and source.keys() & _DOCUMENT_KEYS else {"spec": source or {}}
    return {"apiVersion": names.API_VERSION, "kind": names.KIND, **_normalise(document, spec.GalaRun)}


def _normalise(value: Any, section: type[BaseModel] | None, depth: int = 0) -> Any:
    """Return a copy with the keys of sections in camelCase and their short forms expanded. Free mappings are kept."""
    if section is None or value is None or depth > loader.MAX_DEPTH:
        return value
    if isinstance(value, BaseModel):
        return value.model_dump(mode="json", by_alias=True, exclude_unset=True)
    if isinstance(value, list | tuple):
        return [_normalise(item, section, depth + 1) for item in value]
    if not isinstance(value, Mapping):
        return {"id": value} if "id" in section.model_fields else value
    by_alias = {field.alias or name: field for name, field in section.model_fields.items()}
    result = {}
    for key, item in value.items():
        alias = to_camel(key) if isinstance(key, str) and "_" in key else key
        if alias in result:
            raise SpecError([Problem(path=alias, message="is given twice", remedy=f"remove {key}")])
        inner = _find_section(by_alias[alias].annotation) if alias in by_alias else None
        result[alias] = _normalise(item, inner, depth + 1)
    return result


def _find_section(annotation: Any) -> type[BaseModel] | None:
    """Return the model within an annotation such as `tuple[Wrapper, ...] | None`, if there is one."""
    if typing.get_origin(annotation) is None:
        return annotation if isinstance(annotation, type) and issubclass(annotation, BaseModel) else None
    return next(filter(None, map(_find_section, typing.get_args(annotation))), None)


def _merge(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    result = dict(base)
    for key, value in changes.items():
        is_nested = isinstance(value, Mapping) and isinstance(base.get(key), Mapping)
        result[key] = _merge(base[key], value) if is_nested else value
    return result


def _list_paths(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield `spec.totalSteps` and the like, for the top-level fields of the document's spec."""
    return (f"spec.{key}" for key in safe_json.mapping(document, "spec"))


def _to_json(value: Any, path: str, depth: int = 0, *, spec: Mapping[str, Any]) -> Any:
    """Return a copy with lists for tuples, strings for paths, and plain numbers. `spec` serves the errors."""
    if depth > loader.MAX_DEPTH:
        raise SpecError([Problem(path=path[:80], message=f"is nested deeper than {loader.MAX_DEPTH} levels")])
    if isinstance(value, Mapping):
        return {key: _to_json(item, f"{path}.{key}".lstrip("."), depth + 1, spec=spec) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(item, f"{path}[{index}]", depth + 1, spec=spec) for index, item in enumerate(value)]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if getattr(value, "shape", None) == () and hasattr(value, "item"):
        return value.item()
    if value is None or isinstance(value, str | int | float):
        return value
    keys = path.split(".")
    remedies = (
        suggest_setting(tuple(keys[:end]), keys[end], safe_json.at(spec, *keys[1 : end + 1]), spec)
        for end in range(1, len(keys))
    )
    remedy = next(filter(None, remedies), "pass a name or a path instead, and create the object in the environment")
    message = f"must be text, a number, a list or a dict, got {type(value).__name__}"
    raise SpecError([Problem(path=path, message=message, remedy=remedy)])


def _build_name_prefix(document: Mapping[str, Any]) -> str:
    """Return a `generateName` after the environment or the trainer, such as `cartpole-v1-`."""
    named = safe_json.text(document, "spec", "environment", "id") or safe_json.text(document, "spec", "trainer", "id")
    words = re.sub(r"[^a-z0-9]+", "-", re.split("[:/]", named)[-1].lower()).lstrip("-0123456789")
    return f"{words[: MAX_GENERATE_NAME - 1].rstrip('-') or 'run'}-"
