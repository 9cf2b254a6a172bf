"""Building blocks of a GalaRun's status: the `Record` base class, `field`, and the fields' types."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from typing import Annotated, Any, ClassVar, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    ModelWrapValidatorHandler,
    PlainSerializer,
    PlainValidator,
    ValidationError,
    WithJsonSchema,
    model_validator,
)
from pydantic.alias_generators import to_camel, to_snake

from gala.support.safe_json import MAX_COUNT, iso_time


def _parse_time(value: object) -> datetime:
    time = value if isinstance(value, datetime) else iso_time(value)
    if time is None or not datetime.min.year < time.year < datetime.max.year:  # or arithmetic could overflow
        raise ValueError("not a time")
    return time


Time = Annotated[
    datetime,
    PlainValidator(_parse_time),
    PlainSerializer(lambda time: f"{time.astimezone(UTC).isoformat()[:19]}Z"),
    WithJsonSchema({"type": "string", "format": "date-time"}),
]
"""Timezone-aware. It is written in UTC and whole seconds."""
_Count = Annotated[int, Field(strict=True, ge=0, le=MAX_COUNT)]
Count32 = Annotated[_Count, WithJsonSchema({"type": "integer", "format": "int32", "minimum": 0})]
Count64 = Annotated[_Count, WithJsonSchema({"type": "integer", "format": "int64", "minimum": 0})]

_attribute_name = functools.cache(to_snake)


def field(description: str, empty: Callable[[], object] | None = None, **schema: Any) -> Any:
    """Declare a field of a `Record`.

    Args:
        description: for the CRD and the field reference.
        empty: makes the value that an absent field reads as, such as `list`; without it, that value is None.
        schema: further keys of its schema, such as `maxLength`. Only the API server enforces them.
    """
    default: dict[str, Any] = {"default": None} if empty is None else {"default_factory": empty}
    return Field(description=description, json_schema_extra=schema, **default)


class Record(BaseModel):
    """One mapping of the status. It is frozen; keys are camelCase, attributes snake_case.

    Every field is optional, and a malformed one counts as absent. Unknown keys, such as a newer operator's, are kept.
    """

    model_config = ConfigDict(
        frozen=True,
        extra="allow",
        alias_generator=lambda name: to_camel(name).replace("Uid", "UID"),
        validate_by_name=True,
        serialize_by_alias=True,
        defer_build=True,
        json_schema_extra=lambda schema, cls: schema.update({"required": [*cls.required]} if cls.required else {}),
    )
    required: ClassVar[tuple[str, ...]] = ()
    """The keys that the API server demands."""

    @classmethod
    def read(cls, value: object) -> Self:
        """Parse any JSON value without raising. A record of this class is returned as it is."""
        if type(value) is cls:
            return value
        return cls.model_validate(value) if isinstance(value, Mapping) else cls.empty()

    @classmethod
    @functools.cache
    def empty(cls) -> Self:
        """Return the record without any field."""
        return cls()

    def to_json(self) -> dict[str, Any]:
        """Return the fields that were given, except those that are None or an empty record."""
        fields = self.model_dump(exclude_unset=True, exclude_none=True)
        return {key: value for key, value in fields.items() if value != {}}

    def pick(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the values of these camelCase keys, except those that are None."""
        return {key: value for key in keys if (value := getattr(self, _attribute_name(key))) is not None}

    def __or__(self, changes: Self) -> Self:
        """Return a copy with the fields that `changes` was given. None removes a field."""
        return self.model_copy(update={name: getattr(changes, name) for name in changes.model_fields_set})

    @model_validator(mode="wrap")
    @classmethod
    def _drop_malformed(cls, data: Any, handler: ModelWrapValidatorHandler[Self]) -> Self:
        while True:
            try:
                return handler(data)
            except ValidationError as error:
                malformed = {key for problem in error.errors() for key in problem["loc"][:1]}
                if not isinstance(data, Mapping) or malformed.isdisjoint(data):
                    raise
                data = {key: value for key, value in data.items() if key not in malformed}
