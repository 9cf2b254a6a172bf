"""The models' JSON schema in the plain form shared by the CRD, the field reference and the error messages.

The plain form follows OpenAPI v3.0: no `$ref`, no titles, booleans for exclusive bounds, and no `anyOf` with null. A
field is `is_nullable` only if null differs from omitting it.
"""

from __future__ import annotations

import functools
import json
from typing import Any, Final

from pydantic import BaseModel

Schema = dict[str, Any]

BY_ALGORITHM: Final = "x-gala-by-algorithm"
"""Marks a field whose default depends on the algorithm or the task. The plain schema gives it no default."""

_RULES: Final = "x-kubernetes-validations"
_NUMBER: Final = {"ge": "minimum", "gt": "exclusiveMinimum", "le": "maximum", "lt": "exclusiveMaximum"}
_UNTRANSLATED_BOUNDS: Final = {
    "integer": _NUMBER,
    "number": _NUMBER,
    "string": {"min_length": "minLength", "max_length": "maxLength"},
    "array": {"min_length": "minItems", "max_length": "maxItems", "minLength": "minItems", "maxLength": "maxItems"},
    "object": {"max_length": "maxProperties", "maxLength": "maxProperties"},
}
"""JSON Schema names for the bounds that pydantic leaves untranslated when a custom validator precedes them."""


@functools.cache
def _plain_json(model: type[BaseModel]) -> str:
    raw = model.model_json_schema(by_alias=True, mode="validation")
    return json.dumps(_simplify(raw, raw.get("$defs", {})))


def plain(model: type[BaseModel]) -> Schema:
    """Return the plain schema of a section and its subsections, as a copy that the caller may modify."""
    schema: Schema = json.loads(_plain_json(model))
    return schema


def at(schema: Schema, path: tuple[str | int, ...]) -> Schema | None:
    """Return the part of a plain schema that describes the value at `path`, or None if there is none."""
    for part in path:
        if isinstance(part, int):
            following = schema.get("items")
        else:
            following = schema.get("properties", {}).get(part, schema.get("additionalProperties"))
        if not isinstance(following, dict):
            return None
        schema = following
    return schema


def _simplify(node: Schema, definitions: Schema) -> Schema:
    if "$ref" in node:
        target = definitions[node["$ref"].rpartition("/")[2]]
        rules = target.get(_RULES, []) + node.get(_RULES, [])
        node = {**target, **{key: value for key, value in node.items() if key != "$ref"}}
        if rules:
            node[_RULES] = rules
    node = {key: value for key, value in node.items() if key not in ("title", "$defs")}
    if node.pop(BY_ALGORITHM, False):
        del node["default"]
    options = node.get("anyOf", [])
    if {"type": "null"} in options:
        (inner,) = [option for option in options if option != {"type": "null"}]
        rest = {key: value for key, value in node.items() if key != "anyOf"}
        # The field's keys override its type's, because they are more specific.
        node = {**_simplify(inner, definitions), **rest}
        if node.get("default") is None:
            node.pop("default", None)
        else:
            node["nullable"] = True
        return node
    for key, bound in _UNTRANSLATED_BOUNDS.get(node.get("type", ""), {}).items():
        if key in node:
            node[bound] = node.pop(key)
    for key, bound in (("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")):
        if key in node:
            node |= {bound: node[key], key: True}
    if "const" in node:
        node = {"enum": [node.pop("const")], **node}
    if "properties" in node:
        node["properties"] = {name: _simplify(field, definitions) for name, field in node["properties"].items()}
        node.pop("additionalProperties", None)  # an API server prunes or refuses unknown fields by itself
    elif node.get("type") == "object":
        # A structural schema cannot constrain the keys of a map, only its values.
        by_pattern = node.pop("patternProperties", {})
        values = node.pop("additionalProperties", None) or next(iter(by_pattern.values()), None)
        if values := isinstance(values, dict) and _simplify(values, definitions):
            node["additionalProperties"] = values
        else:
            node["x-kubernetes-preserve-unknown-fields"] = True
    if "items" in node:
        node["items"] = _simplify(node["items"], definitions)
    return node
