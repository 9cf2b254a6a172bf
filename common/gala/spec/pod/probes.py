"""The ports, probes and hooks of a sidecar. They have no `host`, with which the kubelet could be sent anywhere."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from pydantic import Field, PlainValidator, StringConstraints, TypeAdapter, WithJsonSchema

from gala.spec.base import DNS_LABEL, Integer, Rule, Section, require_one_of

_Port = Annotated[Integer, Field(ge=1, le=65535)]
_Count = Annotated[Integer, Field(ge=1, le=2**31 - 1)]
Words = Annotated[tuple[Annotated[str, StringConstraints(max_length=32768)], ...], Field(max_length=64)]
_Text = Annotated[str, StringConstraints(max_length=1024)]
_PortName = Annotated[str, StringConstraints(max_length=15, pattern=DNS_LABEL)]
_PortOrName = Annotated[
    int | str,
    PlainValidator(lambda value: TypeAdapter(_PortName if isinstance(value, str) else _Port).validate_python(value)),
    WithJsonSchema(
        {"x-kubernetes-int-or-string": True, "anyOf": [{"type": "integer"}, {"type": "string"}]}
        | {"minimum": 1, "maximum": 65535, "maxLength": 15, "pattern": DNS_LABEL}
    ),
]


class ContainerPort(Section):
    """A port that a container listens on."""

    container_port: _Port = Field(description="The port's number.")
    name: _PortName | None = Field(default=None, description="A name for probes and Services.")
    protocol: Literal["TCP", "UDP", "SCTP"] | None = Field(default=None, description="Unset = TCP.")


class PortCheck(Section):
    """A check of one of the pod's ports."""

    port: _PortOrName = Field(description="The port's number, or its name in `ports`.")


class GrpcCheck(Section):
    """A call of gRPC's health check."""

    port: _Port = Field(description="The port's number.")
    service: _Text | None = Field(default=None, description="The service to ask about.")


class HttpHeader(Section):
    """A header of a request."""

    name: _Text = Field(description="Its name.")
    value: _Text = Field(description="Its value.")


class HttpCheck(PortCheck):
    """An HTTP request that must succeed."""

    path: _Text = Field(default="/", description="The request's path.")
    scheme: Literal["HTTP", "HTTPS"] | None = Field(default=None, description="Unset = HTTP.")
    http_headers: Annotated[tuple[HttpHeader, ...], Field(max_length=16)] | None = Field(
        default=None, description="The request's headers."
    )


class CommandCheck(Section):
    """A command that must exit with 0."""

    command: Annotated[Words, Field(min_length=1)] = Field(description="The program and its arguments.")


class Probe(Section):
    """A probe, as in a Pod's spec."""

    tcp_socket: PortCheck | None = Field(default=None, description="The port must accept a connection.")
    http_get: HttpCheck | None = Field(default=None, description="The port must answer an HTTP request.")
    grpc: GrpcCheck | None = Field(default=None, description="The port must answer gRPC's health check.")
    exec: CommandCheck | None = Field(default=None, description="A command in the container must succeed.")
    initial_delay_seconds: Annotated[Integer, Field(ge=0, le=2**31 - 1)] | None = Field(
        default=None, description="Time before the first check; unset = 0."
    )
    period_seconds: _Count | None = Field(default=None, description="Time between checks; unset = 10.")
    timeout_seconds: _Count | None = Field(default=None, description="Timeout of a check; unset = 1.")
    failure_threshold: _Count | None = Field(default=None, description="Failed checks in a row that count; unset = 3.")
    success_threshold: _Count | None = Field(default=None, description="The same for passed checks; unset = 1.")

    rules: ClassVar[tuple[Rule, ...]] = (require_one_of("tcp_socket", "http_get", "grpc", "exec"),)


class Sleep(Section):
    """A pause."""

    seconds: _Count = Field(description="Its length.")


class Hook(Section):
    """An action of the kubelet."""

    exec: CommandCheck | None = Field(default=None, description="A command in the container.")
    http_get: HttpCheck | None = Field(default=None, description="An HTTP request.")
    sleep: Sleep | None = Field(default=None, description="A pause; it needs Kubernetes 1.30.")

    rules: ClassVar[tuple[Rule, ...]] = (require_one_of("exec", "http_get", "sleep"),)


class Lifecycle(Section):
    """The hooks of a sidecar."""

    post_start: Hook | None = Field(default=None, description="Runs after each start.")
    pre_stop: Hook | None = Field(default=None, description="Runs before it is stopped.")
