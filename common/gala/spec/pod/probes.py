"""The probes of a sidecar. They have no `host`, with which the kubelet could be sent to any address."""

from __future__ import annotations

from typing import Annotated, ClassVar

from pydantic import Field, StringConstraints

from gala.spec.base import Integer, Rule, Section

_Port = Annotated[Integer, Field(ge=1, le=65535)]
_Count = Annotated[Integer, Field(ge=1, le=2**31 - 1)]
Words = Annotated[tuple[Annotated[str, StringConstraints(max_length=32768)], ...], Field(max_length=64)]


class PortCheck(Section):
    """A check of one of the pod's ports."""

    port: _Port = Field(description="The port's number.")


class HttpCheck(PortCheck):
    """An HTTP request that must succeed."""

    path: Annotated[str, StringConstraints(max_length=1024)] = Field(default="/", description="The request's path.")


class CommandCheck(Section):
    """A command that must exit with 0."""

    command: Annotated[Words, Field(min_length=1)] = Field(description="The program and its arguments.")


class Probe(Section):
    """A probe, as in a Pod's spec."""

    tcp_socket: PortCheck | None = Field(default=None, description="The port must accept a connection.")
    http_get: HttpCheck | None = Field(default=None, description="The port must answer an HTTP request.")
    grpc: PortCheck | None = Field(default=None, description="The port must answer gRPC's health check.")
    exec: CommandCheck | None = Field(default=None, description="A command in the container must succeed.")
    initial_delay_seconds: Annotated[Integer, Field(ge=0, le=2**31 - 1)] | None = Field(
        default=None, description="Time before the first check; unset = 0."
    )
    period_seconds: _Count | None = Field(default=None, description="Time between checks; unset = 10.")
    timeout_seconds: _Count | None = Field(default=None, description="Timeout of a check; unset = 1.")
    failure_threshold: _Count | None = Field(default=None, description="Failed checks in a row that count; unset = 3.")

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="",
            holds=lambda probe: [probe.tcp_socket, probe.http_get, probe.grpc, probe.exec].count(None) == 3,
            cel="[has(self.tcpSocket), has(self.httpGet), has(self.grpc), has(self.exec)].exists_one(given, given)",
            message="must have exactly one of tcpSocket, httpGet, grpc and exec",
            remedy="keep one of them",
        ),
    )
