"""Translation of pydantic's errors into Problems with a field path, value, bound and remedy.

No message of pydantic's reaches a user untranslated.
"""

from __future__ import annotations

import contextlib
import difflib
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, Final, get_args

from pydantic import ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from gala.errors import MISSING, Problem
from gala.spec.base import PATTERN_MESSAGES, Rule, Section, is_nullable
from gala.spec.credentials import find_credentials
from gala.spec.parsing.schema import Schema, at, plain
from gala.spec.parsing.stable_baselines3 import suggest_setting
from gala.support.arguments import spell_fields
from gala.support.safe_json import mapping

FORBIDDEN_POD_FIELDS: Final = {
    **dict.fromkeys(
        ("hostNetwork", "hostPID", "hostIPC", "hostUsers", "hostPath", "privileged", "capabilities", "hostPort"),
        "it is refused on purpose: permission to create a GalaRun must not give access to the node",
    ),
    **dict.fromkeys(
        ("containers", "ephemeralContainers", "serviceAccount", "automountServiceAccountToken"),
        "the operator defines the pod's containers; spec.worker has the fields that may be set",
    ),
}
"""Pod fields that users commonly try in the pod template, with the reason for refusing each."""

_TYPE_MESSAGES: Final = {
    "int_type": "must be an integer",
    "float_type": "must be a number",
    "finite_number": "must be a finite number",
    "bool_type": "must be true or false",
    "string_type": "must be text",
    "string_unicode": "must be valid Unicode text without unpaired surrogates",
    "dict_type": "must be a mapping",
    "model_type": "must be a mapping",
    "tuple_type": "must be a list",
}
_BOUND_MESSAGES: Final = {
    "greater_than_equal": ("must be at least {}", "ge"),
    "greater_than": ("must be greater than {}", "gt"),
    "less_than_equal": ("must be at most {}", "le"),
    "less_than": ("must be less than {}", "lt"),
    "string_too_short": ("must have at least {} character(s)", "min_length"),
    "string_too_long": ("must have at most {} characters", "max_length"),
    "too_short": ("must have at least {} entries", "min_length"),
    "too_long": ("must have at most {} entries", "max_length"),
}
_KIND_REMEDIES: Final = {"GalaRun": "use gala run for this kind", "GalaExperiment": "use gala experiment for this kind"}
"""The remedy for a document that was given to the command of the other kind."""
_OFF_POLICY: Final = re.compile(
    r"DQN|RAINBOW|\b(SAC|TD3|DDPG|D4PG|TQC|CROSSQ|DROQ|REDQ|C51|IQN|R2D2|HER)\b", re.IGNORECASE
)
"""Names of algorithms with a replay buffer, of which only GALA-SAC is built in."""
_LSTM: Final = {"policy.memory.id": "lstm"}


def translate_errors(model: type[Section], data: Any, error: ValidationError) -> list[Problem]:
    """Return every problem of a document, with paths as they are spelt in it.

    A document of another kind or version gets only that problem, not a list of missing fields.
    """
    details = error.errors(include_url=False)
    # pydantic counts only a list's valid entries. The invalid ones are reported already, so drop "too short".
    details = [each for each in details if each["type"] != "too_short" or not _has_error_below(each["loc"], details)]
    found = [problem for detail in details for problem in _translate_error(model, data, detail)]
    kind = [problem for problem in found if problem.path in ("apiVersion", "kind")]
    return kind or found + _check_skipped_rules(model, data, error)


def _has_error_below(loc: tuple[int | str, ...], details: Sequence[ErrorDetails]) -> bool:
    return any(len(other["loc"]) > len(loc) and other["loc"][: len(loc)] == loc for other in details)


def _translate_error(model: type[Section], data: Any, detail: ErrorDetails) -> Iterator[Problem]:
    loc, kind, context = detail["loc"], detail["type"], detail.get("ctx", {})
    schema = at(plain(model), loc) or {}
    path = _format_path(loc)
    if kind == "gala_rules":
        for rule in context["rules"]:
            yield _rule_problem(rule, loc, data)
        return
    message, remedy = detail["msg"], _describe_accepted(schema)
    value = detail["input"]
    if kind == "missing" and (rule := _find_omission_rule(model, data, loc)) is not None:
        yield _rule_problem(rule, loc[:-1], data)
        return
    if kind == "missing":
        message, remedy, value = "is required", f"add it: {schema.get('description', '')}".rstrip(": ."), MISSING
    elif kind == "extra_forbidden":
        message = f"is not a field of {model.__name__}"
        remedy = suggest_setting(loc[:-1], str(loc[-1]), value, mapping(data, "spec")) or _suggest_field(model, loc)
    elif kind == "literal_error":
        options = [str(option) for option in schema.get("enum", [])]
        message = f"must be {options[0]}" if len(options) == 1 else f"must be one of {', '.join(options)}"
        remedy = _KIND_REMEDIES.get(str(value), "") if path == "kind" else ""
        if path == "spec.algorithm" and re.search(r"\bHER\b", str(value).upper().replace("_", "-")):
            field = spell_fields({"hyperparameters.hindsight": True})
            remedy = f"use GALA-SAC with {field}, or adapt the custom trainer that gala init sac writes"
        elif path == "spec.algorithm" and _OFF_POLICY.search(str(value).replace("_", "-")):
            remedy = "use GALA-SAC for continuous actions, or adapt the custom trainer that gala init sac writes"
        elif path == "spec.algorithm" and re.search("recurrent|lstm", str(value), re.IGNORECASE):
            remedy = f"use GALA-PPO, and write {spell_fields(_LSTM)}"
        remedy = remedy or did_you_mean(value, options)
    elif kind in _TYPE_MESSAGES:
        message = _TYPE_MESSAGES[kind]
        remedy = _suggest_quoting(value, kind) or remedy
        if str(value).startswith("lin_") and loc:
            remedy = suggest_setting(loc[:-1], str(loc[-1]), value, {}) or remedy
        elif path == "spec.policy" and str(value).endswith("LstmPolicy"):
            remedy = f"write {spell_fields(_LSTM)}; the network is chosen by the observations"
        elif path == "spec.policy.memory" and isinstance(value, str):
            remedy = f"write {spell_fields({'policy.memory.id': value[:80]})}"
        elif path == "spec.policy" and str(value).endswith("Policy"):
            remedy = "remove it: the network is chosen by the observations"
    elif kind in _BOUND_MESSAGES:
        text, key = _BOUND_MESSAGES[kind]
        message = text.format(_format_value(context[key]))
    elif kind == "string_pattern_mismatch":
        message = PATTERN_MESSAGES[context["pattern"]]
    elif kind == "repeated":
        message = f"must not have two entries with the same {context['key']}"
        value = ", ".join(context["values"])
    if kind in _TYPE_MESSAGES and not isinstance(value, int) and find_credentials({"kwargs": value}):
        value = MISSING
    # pydantic appends [key] to the location of an invalid key.
    yield Problem(path=path.removesuffix(".[key]"), value=value, message=message, remedy=remedy)


def _find_omission_rule(model: type[Section], data: Any, loc: tuple[int | str, ...]) -> Rule | None:
    """Return the rule that says when the missing field may be omitted, or None if it is always required."""
    section, _ = _find_section(model, data, loc[:-1])
    if section is None or loc[-1] not in section.inferred_fields:
        return None
    return next((rule for rule in section.rules if rule.path == loc[-1]), None)


def _check_skipped_rules(model: type[Section], data: Any, error: ValidationError) -> list[Problem]:
    """Evaluate the cross-field rules that pydantic skipped because a field of their section is invalid.

    A rule sees only the valid fields. One that reads an invalid field is skipped until that field is corrected.
    """
    locs = [detail["loc"] for detail in error.errors()]
    found = []
    for loc in sorted({other[:depth] for other in locs for depth in range(len(other))}, key=str):
        section, given = _find_section(model, data, loc)
        if section is None or not isinstance(given, Mapping):
            continue
        given = section.fill_defaults(given)
        bad = {other[len(loc)] for other in locs if other[: len(loc)] == loc and len(other) > len(loc)}
        valid = {
            name: _rule_input(info, given.get(info.alias))
            for name, info in section.model_fields.items()
            if info.alias not in bad and not (info.is_required() and given.get(info.alias) is None)
        }
        for rule in section.rules:
            # AttributeError: the rule read an invalid field.
            with contextlib.suppress(AttributeError):
                if not rule.holds(SimpleNamespace(**valid)):
                    found.append(_rule_problem(rule, loc, data))
    return found


def _rule_input(field: FieldInfo, given: Any) -> Any:
    """Return a valid field's value as a rule expects it: a section for a mapping, the default if it is missing."""
    if given is None and not is_nullable(field.annotation):
        return field.get_default(call_default_factory=True)
    section = _unwrap_annotation(field.annotation)
    if isinstance(given, Mapping) and issubclass(section, Section):
        return section.model_validate(given, by_alias=True, by_name=False, extra="ignore")
    return given


def _unwrap_annotation(annotation: Any) -> type:
    """Return the X in X | None, tuple[X, ...] and Annotated[X, ...]."""
    while not isinstance(annotation, type):
        annotation = next((option for option in get_args(annotation) if option not in (type(None), ...)), object)
    return annotation


def has_field(model: type, path: str) -> bool:
    """Return whether a section has a field at a dotted path. The entries of a list are not numbered in it."""
    name, _, rest = path.partition(".")
    fields = model.model_fields.values() if issubclass(model, Section) else ()
    found = next((field for field in fields if field.alias == name), None)
    return found is not None and (not rest or has_field(_unwrap_annotation(found.annotation), rest))


def _find_section(model: type, data: Any, loc: tuple[int | str, ...]) -> tuple[type[Section] | None, Any]:
    """Return the section class at `loc` and the document's value there; (None, None) if it is not a section."""
    for part in loc:
        if isinstance(part, str):
            fields = model.model_fields.values() if issubclass(model, Section) else ()
            model = next((_unwrap_annotation(field.annotation) for field in fields if field.alias == part), object)
        try:
            data = data[part]
        except KeyError, IndexError, TypeError:
            return None, None
    return (model, data) if issubclass(model, Section) else (None, None)


def _rule_problem(rule: Rule, loc: tuple[int | str, ...], data: Any) -> Problem:
    full = loc + tuple(rule.path.split(".", 1) if rule.path else ())
    value: Any = data
    for part in full:
        try:
            value = value[part]
        except KeyError, IndexError, TypeError:
            value = MISSING
            break
    if isinstance(value, Mapping):
        value = MISSING
    return Problem(path=_format_path(full), value=value, message=rule.message, remedy=rule.remedy)


def _format_path(loc: Sequence[int | str]) -> str:
    text = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in loc)
    return text.removeprefix(".") or "document"


def _suggest_field(model: type[Section], loc: tuple[int | str, ...]) -> str:
    """Return the remedy for an unknown field: a similar sibling, or a field of the same name elsewhere."""
    name = str(loc[-1])
    if name in FORBIDDEN_POD_FIELDS:
        return FORBIDDEN_POD_FIELDS[name]
    whole = plain(model)
    siblings = list((at(whole, loc[:-1]) or {}).get("properties", {}))
    if suggestion := did_you_mean(name, siblings, cutoff=0.75):
        return suggestion
    elsewhere = [path for path in _all_paths(whole, ()) if path[-1] == name]
    if elsewhere:
        return f"did you mean {_format_path(elsewhere[0])}?"
    return did_you_mean(name, siblings) or f"remove it; the fields here are {', '.join(siblings)}"


def _all_paths(schema: Schema, path: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    for name, field in schema.get("properties", {}).items():
        yield (*path, name)
        yield from _all_paths(field, (*path, name))


def did_you_mean(value: object, options: Sequence[str], cutoff: float = 0.5) -> str:
    """Return a remedy that suggests the option closest to the value, or an empty string if none is close."""
    lower = {option.lower(): option for option in options}
    close = difflib.get_close_matches(str(value).lower(), lower, n=1, cutoff=cutoff)
    return f"did you mean {lower[close[0]]}?" if close else ""


def _suggest_quoting(value: object, kind: str) -> str:
    if isinstance(value, str) and kind in ("int_type", "float_type"):
        try:
            number = float(value)
        except ValueError:
            return ""
        if not math.isfinite(number):  # `nan` without quotes is text too
            return ""
        sign, digits = value[: -len(value.lstrip("+-"))], value.lstrip("+-").lstrip("0")
        if value.lstrip("+-") != digits and digits.isdecimal():
            octal = f", or {sign}0o{digits} if it is octal" if set(digits) <= set("01234567") else ""
            return f"write {sign}{digits}{octal}: a number does not begin with 0"
        return "remove the quotes"
    if kind == "string_type" and isinstance(value, bool | int | float):
        return "put it in quotes"
    return ""


def _describe_accepted(schema: Schema) -> str:
    """Describe the accepted values: `give an integer from 1 to 1024 (default 1)`."""
    kind = schema.get("type")
    if kind in ("integer", "number"):
        low, high = schema.get("minimum"), schema.get("maximum")
        above = "above " if schema.get("exclusiveMinimum") else ""
        below = "below " if schema.get("exclusiveMaximum") else ""
        noun = "an integer" if kind == "integer" else "a number"
        text = f"give {noun} from {above}{_format_value(low)} to {below}{_format_value(high)}"
    elif kind == "boolean":
        text = "write true or false"
    elif "x-kubernetes-int-or-string" in schema:
        text = "write 2, '0.5', 500m or 4Gi"
    elif "id" in schema.get("properties", ()):
        text = "write {id: ...}"
    else:
        return ""
    default = schema.get("default")
    return f"{text} (default {_format_value(default)})" if default is not None else text


def _format_value(number: object) -> str:
    if isinstance(number, bool):
        return str(number).lower()
    return f"{number:g}" if isinstance(number, float) else str(number)
