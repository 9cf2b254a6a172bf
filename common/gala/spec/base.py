"""Building blocks of the spec: the `Section` base class, field types, and cross-field rules.

Python validates with these types, and `gala.crd` turns them into the CRD's schema and CEL rules. They therefore accept
exactly the values that an API server's structural schema accepts: no numeric strings and no 1 for true, but an integral
float for an integer, as in JSON Schema.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Final, Self

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    GetJsonSchemaHandler,
    JsonValue,
    SerializerFunctionWrapHandler,
    StrictBool,
    StringConstraints,
    WithJsonSchema,
    model_serializer,
    model_validator,
)
from pydantic.alias_generators import to_camel
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema, PydanticCustomError

from gala.names import GROUP

_IMMUTABLE_MESSAGE: Final = (
    "is immutable: make a new run with another name to change it; policy.pretrained starts it from this one's model"
)
IMMUTABLE: Final[dict[str, JsonValue]] = {
    "x-kubernetes-validations": [{"rule": "self == oldSelf", "message": _IMMUTABLE_MESSAGE}]
}
"""`json_schema_extra` of a field that cannot change once the run exists: a CEL transition rule."""

DNS_LABEL: Final = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"
RFC1035_LABEL: Final = r"^[a-z]([-a-z0-9]*[a-z0-9])?$"
DNS_SUBDOMAIN: Final = r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$"
ENVIRONMENT_VARIABLE: Final = r"^[A-Za-z_][A-Za-z0-9_]*$"
ABSOLUTE_PATH: Final = r"^(/([^/:.]|\.[^/:.]|\.\.[^/:])[^/:]*)+/?$"
"""An absolute path without an empty, `.` or `..` part, so that /etc//gala cannot evade a rule about /etc/gala. The
regex engines of pydantic and the API server have no look-ahead."""
STORAGE_URI: Final = r"^((s3|gs|az)://[A-Za-z0-9][-._A-Za-z0-9]*(/[^?#\s]*)?|file:///[^?#]+)$"
"""A bucket with an optional prefix, or an absolute folder. It has no room for a password or a signed query."""
TRACKER_URI: Final = r"^(databricks|[a-z][-+.a-z0-9]*:[^@?#\s]+)$"
"""An MLflow tracking URI. It has no room for a password either."""
SHA256: Final = r"^[0-9a-f]{64}$"
LABEL_KEY: Final = r"^([a-z0-9]([-.a-z0-9]*[a-z0-9])?/)?[A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?$"
MAX_LABEL_NAME: Final = 63
MAX_LABEL_PREFIX: Final = 253
LABEL_VALUE: Final = r"^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$"
PRINTABLE_ASCII: Final = r"^[!-~]+$"
QUANTITY: Final = r"^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?[0-9]{1,2})?$"
SIMULATOR_ID: Final = r"^([A-Za-z_][A-Za-z0-9_.]*:)?([A-Za-z0-9_:-]+/)?[A-Za-z0-9_:.-]+$"
_IMPORT_PATH: Final = r"[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*"
CUSTOM_CLASS: Final = f"^{_IMPORT_PATH}$"
WRAPPER: Final = r"^([A-Za-z_][A-Za-z0-9_.]*[:.])?[A-Za-z_][A-Za-z0-9_]*$"
NETWORK: Final = f"^(auto|nature-32|mlp|{_IMPORT_PATH})$"
MEMORY: Final = f"^(gru|lstm|{_IMPORT_PATH})$"
CONTROLLER: Final = f"^(zero|random|{_IMPORT_PATH})$"

PATTERN_MESSAGES: Final[Mapping[str, str]] = {
    DNS_LABEL: "must consist of lower-case letters, digits and inner dashes",
    RFC1035_LABEL: "must consist of lower-case letters, digits and inner dashes, and begin with a letter",
    DNS_SUBDOMAIN: "must consist of lower-case letters, digits, inner dashes and dots",
    ENVIRONMENT_VARIABLE: "must consist of letters, digits and underscores, and not begin with a digit",
    ABSOLUTE_PATH: "must be an absolute path without a colon, and without //, /./ or /../ in it",
    LABEL_KEY: "must be a label key such as example.com/gpu",
    LABEL_VALUE: "must be a label value: letters, digits, inner dashes, underscores and dots",
    PRINTABLE_ASCII: "must not contain whitespace or non-ASCII characters",
    QUANTITY: "must be a quantity: digits with an optional suffix, such as 2, 500m or 4Gi;"
    " an exponent has at most two digits",
    SIMULATOR_ID: "must be a Gymnasium id such as CartPole-v1, ALE/Pong-v5 or package.module:Name-v0,"
    " or package.module:Class",
    CUSTOM_CLASS: "must be package.module:name of a custom class",
    WRAPPER: "must be package.module:name of a wrapper, or the name of one in gymnasium.wrappers",
    NETWORK: "must be auto, nature-32, mlp, or package.module:name of a custom network",
    MEMORY: "must be gru, lstm, or package.module:name of a custom memory",
    CONTROLLER: "must be zero, random, or package.module:name of a function or class",
    STORAGE_URI: "must be s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or file:///folder",
    TRACKER_URI: "must be a URI such as http://mlflow:5000, without a user name, a password or a query",
    SHA256: "must be 64 lower-case hexadecimal digits",
}
"""The error message for a value that does not match each pattern."""


class Thousands(float):
    """A number such as 3.000, which is 3000 in many countries."""


def _to_int_if_integral(value: object) -> object:
    if isinstance(value, Thousands):
        raise PydanticCustomError("thousands", "{n}.000 may mean {n} or {n}000", {"n": int(value)})
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _drop_nulls(value: object) -> object:
    if isinstance(value, Mapping):
        return {key: item for key, item in value.items() if item is not None}
    return value


def is_dns_subdomain(name: str) -> bool:
    """Return whether an API server accepts the name for an object such as a Secret."""
    return len(name) <= MAX_LABEL_PREFIX and all(re.fullmatch(DNS_LABEL, part) for part in name.split("."))


def is_qualified_name(key: str) -> bool:
    """Return whether an API server accepts the key for a label."""
    prefix, slash, _ = key.rpartition("/")
    return _resembles_label_key(key) and (not slash or is_dns_subdomain(prefix))


def _resembles_label_key(key: str) -> bool:
    """Like `is_qualified_name`, but allow a prefix such as `a..b`, which stored runs may have."""
    prefix, _, name = key.rpartition("/")
    return len(name) <= MAX_LABEL_NAME and len(prefix) <= MAX_LABEL_PREFIX and bool(re.fullmatch(LABEL_KEY, key))


def _key_validator(accepts: Callable[[str], bool]) -> AfterValidator:
    def check(key: str) -> str:
        if not accepts(key):
            raise PydanticCustomError("label_key", "{words}", {"words": PATTERN_MESSAGES[LABEL_KEY]})
        return key

    return AfterValidator(check)


def _zero_to_none(value: int | None) -> int | None:
    return value or None


def _quantity_to_string(value: object) -> object:
    value = _to_int_if_integral(value)
    if isinstance(value, bool) or not isinstance(value, int | str):
        raise PydanticCustomError("quantity_type", "must be a whole number, or a quantity in quotes")
    if isinstance(value, int) and value < 0:
        raise PydanticCustomError("quantity_type", "must be at least 0")
    return str(value)


Integer = Annotated[int, BeforeValidator(_to_int_if_integral), Field(strict=True)]
"""An integer; 4.0 and 4e7 are integers too, "4" and true are not."""
Number = Annotated[float, Field(strict=True, allow_inf_nan=False)]
"""A finite number; integers are accepted, strings are not."""
Switch = StrictBool
Positive = Annotated[Integer, Field(ge=1, le=2**31 - 1)]
"""A positive int32, as Kubernetes uses for seconds and ids."""
Steps = Annotated[Integer, Field(ge=1, le=10**15)]
ZERO_MEANS_NEVER: Final = AfterValidator(_zero_to_none)
"""Marks an interval whose default is not None. Client-side `kubectl apply` drops null, so 0 also means "never". It is
parsed to None, the only spelling in stored formats."""
EMPTY_MEANS_UNSET: Final = AfterValidator(lambda value: value or None)
"""Marks an optional list or mapping. An empty one is parsed to None, so that stored formats leave it out."""
Return = Annotated[Number, Field(ge=-(10**12), le=10**12)]
"""A raw score."""
EnvironmentId = Annotated[str, StringConstraints(min_length=1, max_length=253, pattern=SIMULATOR_ID)]
Quantity = Annotated[
    str,
    StringConstraints(pattern=QUANTITY, max_length=32),
    BeforeValidator(_quantity_to_string),
    WithJsonSchema(
        {
            "x-kubernetes-int-or-string": True,
            "anyOf": [{"type": "integer"}, {"type": "string"}],
            "pattern": QUANTITY,
            "minimum": 0,
            "maxLength": 32,
        }
    ),
]
"""A Kubernetes quantity, kept as a string: 2, 500m, 4Gi."""
ObjectName = Annotated[str, StringConstraints(min_length=1, max_length=253, pattern=DNS_SUBDOMAIN)]
"""The name of another Kubernetes object."""
DnsLabel = Annotated[str, StringConstraints(min_length=1, max_length=63, pattern=DNS_LABEL)]
"""The name of a namespace, or of a part of an object such as a volume."""
DataKey = Annotated[str, StringConstraints(min_length=1, max_length=253)]
"""A key of a Secret or ConfigMap."""
LabelValue = Annotated[str, StringConstraints(max_length=63, pattern=LABEL_VALUE)]
LabelKey = Annotated[str, _key_validator(_resembles_label_key)]
QualifiedName = Annotated[str, _key_validator(is_qualified_name)]
AnnotationKey = Annotated[str, _key_validator(lambda key: _resembles_label_key(key.lower()))]
"""Unlike a label's key, it may have upper-case letters in its prefix."""
ObjectLabels = Annotated[dict[LabelKey, LabelValue], BeforeValidator(_drop_nulls)]
ObjectAnnotations = Annotated[dict[AnnotationKey, str], BeforeValidator(_drop_nulls)]
"""The GalaRun's own labels and annotations. They are outside the CRD's schema, so its size bounds do not apply."""
Labels = Annotated[ObjectLabels, Field(max_length=64)]
Annotations = Annotated[
    dict[AnnotationKey, Annotated[str, StringConstraints(max_length=4096)]],
    BeforeValidator(_drop_nulls),
    Field(max_length=64),
]
Attributes = Annotated[
    dict[str, Annotated[str, StringConstraints(max_length=4096)]], BeforeValidator(_drop_nulls), Field(max_length=64)
]
"""Like `Annotations`, with any keys."""
Quantities = Annotated[dict[str, Quantity], BeforeValidator(_drop_nulls), Field(max_length=16)]
FreeObject = Annotated[dict[str, JsonValue], Field(max_length=64)]
"""Any JSON object; the CRD preserves its content without validating it."""


def unique_by(field: str) -> tuple[AfterValidator, dict[str, JsonValue]]:
    """Return the validator and the `json_schema_extra` of a list whose entries must be unique in `field`."""
    key = to_camel(field)

    def check_unique(entries: tuple[Section, ...]) -> tuple[Section, ...]:
        values = [getattr(entry, field) for entry in entries]
        if repeated := sorted({value for value in values if values.count(value) > 1}):
            raise PydanticCustomError("repeated", "must not repeat", {"key": key, "values": repeated})
        return entries

    return AfterValidator(check_unique), {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": [key]}


@dataclass(frozen=True, kw_only=True)
class Rule:
    """A condition on several fields of one section, with one message for both Python and the API server."""

    path: str
    """The field that the error is reported at, relative to the section: `topology.peers`."""
    holds: Callable[[Any], bool]
    """The condition in Python. It receives the validated section, or an object with some of its attributes."""
    cel: str
    """The condition in CEL, with the defaulted section as `self`. A nullable field must be guarded with `has`: CEL
    cannot compare null with a number."""
    message: str
    """The error message, such as `must be less than spec.learners`."""
    remedy: str


def require_one_of(*fields: str) -> Rule:
    """Return the rule that exactly one of these fields is set."""
    keys = list(map(to_camel, fields))
    return Rule(
        path="",
        holds=lambda section: sum(getattr(section, field) is not None for field in fields) == 1,
        cel=f"[{', '.join(f'has(self.{key})' for key in keys)}].exists_one(given, given)",
        message=f"must have exactly one of {', '.join(keys[:-1])} and {keys[-1]}",
        remedy="keep one of them",
    )


def forbid_reserved_keys(part: str) -> Rule:
    """Return the rule that the labels or annotations in the field `part` have no key reserved for the operator."""
    return Rule(
        path=part,
        holds=lambda section: not any(key.startswith(f"{GROUP}/") for key in getattr(section, part)),
        cel=f"self.{part}.all(key, !key.startsWith('{GROUP}/'))",
        message=f"must not have keys under {GROUP}/",
        remedy="use another prefix: the operator identifies its objects by these keys",
    )


class Section(BaseModel):
    """One mapping of the document. It is frozen and rejects unknown keys; keys are camelCase, attributes snake_case."""

    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        alias_generator=to_camel,
        validate_by_name=True,
        validate_by_alias=True,
        serialize_by_alias=True,
    )
    rules: ClassVar[tuple[Rule, ...]] = ()
    inferred_fields: ClassVar[frozenset[str]] = frozenset()
    """Required fields that a document may omit, because `fill_defaults` can infer them."""

    @model_validator(mode="before")
    @classmethod
    def _drop_null_fields(cls, data: Any) -> Any:
        """Treat null as absent unless the field is nullable, as an API server does."""
        if not isinstance(data, Mapping):
            return data
        nulls = {key for key, value in data.items() if value is None} & cls._non_nullable_keys()
        return cls.fill_defaults({key: value for key, value in data.items() if key not in nulls})

    @classmethod
    def fill_defaults(cls, data: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Return the raw section with the defaults that depend on its other fields."""
        return data

    def is_derived(self, name: str) -> bool:
        """Return whether a field follows from others. Written into a document, it would no longer follow them."""
        return False

    @model_validator(mode="after")
    def _check_rules(self) -> Self:
        if broken := [rule for rule in self.rules if not rule.holds(self)]:
            raise PydanticCustomError("gala_rules", "breaks a rule", {"rules": broken})
        return self

    @model_serializer(mode="wrap")
    def _omit_unset(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Omit derived fields, and those that are None by default. A None that overrides another default is kept."""
        unset = set()
        for name, field in type(self).model_fields.items():
            if (getattr(self, name) is None and field.default is None) or self.is_derived(name):
                unset |= {name, field.alias}
        return {key: value for key, value in handler(self).items() if key not in unset}

    @classmethod
    def __get_pydantic_json_schema__(cls, core_schema: CoreSchema, handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        """Add the section's rules to its schema as `x-kubernetes-validations`."""
        schema = handler.resolve_ref_schema(handler(core_schema))
        if required := [name for name in schema.pop("required", ()) if name not in cls.inferred_fields]:
            schema["required"] = required
        if cls.rules:
            schema["x-kubernetes-validations"] = [
                {"rule": rule.cel, "message": f"{rule.message}; {rule.remedy}"}
                | ({"fieldPath": f".{rule.path}"} if rule.path else {})
                for rule in cls.rules
            ]
        return schema

    @classmethod
    def _non_nullable_keys(cls) -> set[str]:
        names: set[str] = set()
        for name, field in cls.model_fields.items():
            if not is_nullable(field.annotation):
                names |= {name, field.alias or name}
        return names


def is_nullable(annotation: Any) -> bool:
    """Return whether the annotation allows None."""
    return type(None) in getattr(annotation, "__args__", ())
