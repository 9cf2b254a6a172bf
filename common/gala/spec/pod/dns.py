"""Name resolution in `spec.worker.podTemplate`. There is no `dnsPolicy`, because learners need the cluster's DNS."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field, StringConstraints

from gala.spec.base import Section

_Text = Annotated[str, StringConstraints(min_length=1, max_length=253)]


class DnsOption(Section):
    """An option of the resolver."""

    name: _Text = Field(description="Its name, such as ndots.")
    value: _Text | None = Field(default=None, description="Its value.")


class DnsConfig(Section):
    """Additions to the pods' /etc/resolv.conf."""

    nameservers: Annotated[tuple[_Text, ...], Field(max_length=3)] = Field(
        default=(), description="IP addresses of servers, which follow the cluster's."
    )
    searches: Annotated[tuple[_Text, ...], Field(max_length=32)] = Field(default=(), description="Search domains.")
    options: Annotated[tuple[DnsOption, ...], Field(max_length=16)] = Field(default=(), description="Resolver options.")


class HostAlias(Section):
    """A line of the pods' /etc/hosts."""

    ip: _Text = Field(description="The IP address.")
    hostnames: Annotated[tuple[_Text, ...], Field(min_length=1, max_length=32)] = Field(description="Its names.")
