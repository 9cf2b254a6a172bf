"""The environment variables of a pod's containers."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal

from pydantic import Field, StringConstraints

from gala.spec.base import (
    ENVIRONMENT_VARIABLE,
    DataKey,
    DnsLabel,
    ObjectName,
    Quantity,
    Rule,
    Section,
    Switch,
    require_one_of,
)

RESERVED_PREFIX: Final = "GALA_"
_VariableName = Annotated[str, StringConstraints(min_length=1, max_length=256, pattern=ENVIRONMENT_VARIABLE)]
_RESERVED_REMEDY: Final = "use another name: the launcher configures its workers with these variables"


class KeySelector(Section):
    """One key of a Secret or ConfigMap."""

    name: ObjectName = Field(description="Name of the object, in the run's namespace.")
    key: DataKey = Field(description="The key to read.")
    optional: Switch = Field(default=False, description="Start the pod even if the object or the key does not exist.")


class FieldSelector(Section):
    """A field of the pod."""

    field_path: Annotated[str, StringConstraints(max_length=512)] = Field(
        description="Such as spec.nodeName, status.podIP or metadata.labels['gala.dev/rank']."
    )
    api_version: Literal["v1"] | None = Field(default=None, description="The version of a Pod.")


class ResourceSelector(Section):
    """A request or limit of a container."""

    resource: Literal[
        "limits.cpu", "limits.memory", "limits.ephemeral-storage",
        "requests.cpu", "requests.memory", "requests.ephemeral-storage",
    ] = Field(description="The amount to read.")  # fmt: skip
    container_name: DnsLabel | None = Field(default=None, description="The container; unset = the variable's.")
    divisor: Quantity | None = Field(default=None, description="The unit, such as 1Mi; unset = 1.")


class ValueSource(Section):
    """The source of an environment variable's value."""

    secret_key_ref: KeySelector | None = Field(default=None, description="A key of a Secret.")
    config_map_key_ref: KeySelector | None = Field(default=None, description="A key of a ConfigMap.")
    field_ref: FieldSelector | None = Field(default=None, description="A field of the pod.")
    resource_field_ref: ResourceSelector | None = Field(default=None, description="A request or limit.")

    rules: ClassVar[tuple[Rule, ...]] = (
        require_one_of("secret_key_ref", "config_map_key_ref", "field_ref", "resource_field_ref"),
    )


class EnvironmentVariable(Section):
    """One environment variable of a container."""

    name: _VariableName = Field(description="Name of the variable. Names that begin with GALA_ are reserved.")
    value: Annotated[str, StringConstraints(max_length=32768)] | None = Field(default=None, description="The value.")
    value_from: ValueSource | None = Field(default=None, description="Source of the value, instead of `value`.")

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="name",
            holds=lambda variable: not variable.name.startswith(RESERVED_PREFIX),
            cel=f"!self.name.startsWith('{RESERVED_PREFIX}')",
            message=f"must not begin with {RESERVED_PREFIX}",
            remedy=_RESERVED_REMEDY,
        ),
        Rule(
            path="valueFrom",
            holds=lambda variable: variable.value is None or variable.value_from is None,
            cel="!(has(self.value) && has(self.valueFrom))",
            message="must not be set together with value",
            remedy="keep one of value and valueFrom",
        ),
    )


class ObjectSelector(Section):
    """All keys of a Secret or ConfigMap."""

    name: ObjectName = Field(description="Its name, in the run's namespace.")
    optional: Switch = Field(default=False, description="Start the pod even if it does not exist.")


class EnvironmentSource(Section):
    """A Secret or ConfigMap whose keys become environment variables."""

    secret_ref: ObjectSelector | None = Field(default=None, description="A Secret.")
    config_map_ref: ObjectSelector | None = Field(default=None, description="A ConfigMap.")
    prefix: _VariableName | None = Field(default=None, description="Put before each key.")

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="",
            holds=lambda source: (source.secret_ref is None) != (source.config_map_ref is None),
            cel="has(self.secretRef) != has(self.configMapRef)",
            message="must have exactly one of secretRef and configMapRef",
            remedy="keep one of the two",
        ),
        Rule(
            path="prefix",
            holds=lambda source: not (source.prefix or "").startswith(RESERVED_PREFIX),
            cel=f"!has(self.prefix) || !self.prefix.startsWith('{RESERVED_PREFIX}')",
            message=f"must not begin with {RESERVED_PREFIX}",
            remedy=_RESERVED_REMEDY,
        ),
    )
