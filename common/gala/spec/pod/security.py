"""The security contexts of a pod and of its init containers, as far as the restricted Pod Security Standard allows."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from pydantic import Field, StringConstraints
from pydantic.alias_generators import to_camel

from gala.spec.base import Integer, Positive, Rule, Section, Switch


def _require(field: str, *, value: bool) -> Rule:
    key, word = to_camel(field), str(value).lower()
    return Rule(
        path=key,
        holds=lambda context: getattr(context, field) in (None, value),
        cel=f"!has(self.{key}) || self.{key} == {word}",
        message=f"must be {word}",
        remedy="remove it: every pod is confined as the restricted Pod Security Standard requires",
    )


class SeccompProfile(Section):
    """A seccomp profile."""

    type: Literal["RuntimeDefault"] = Field(description="The container runtime's profile, which every pod has.")


class Capabilities(Section):
    """Linux capabilities."""

    add: Annotated[tuple[Literal["NET_BIND_SERVICE"], ...], Field(max_length=1)] = Field(
        default=(), description="Capabilities to keep."
    )
    drop: Annotated[tuple[Annotated[str, StringConstraints(max_length=32)], ...], Field(max_length=64)] = Field(
        default=(), description="All others are dropped in any case."
    )


class Confinement(Section):
    """The settings that a pod and a container have in common."""

    run_as_non_root: Switch | None = Field(
        default=None, description="Only true. A container that sets it keeps its image's user, which must be a number."
    )
    seccomp_profile: SeccompProfile | None = Field(default=None, description="The seccomp profile.")

    rules: ClassVar[tuple[Rule, ...]] = (_require("run_as_non_root", value=True),)


class ContainerSecurityContext(Confinement):
    """User and confinement of an init container."""

    run_as_user: Positive | None = Field(default=None, description="User id; never 0 (root). Unset = the learner's.")
    run_as_group: Annotated[Integer, Field(ge=0, le=2**31 - 1)] | None = Field(default=None, description="Group id.")
    read_only_root_filesystem: Switch | None = Field(
        default=None, description="Whether its image's files are read-only; unset = true."
    )
    allow_privilege_escalation: Switch | None = Field(default=None, description="Only false.")
    privileged: Switch | None = Field(default=None, description="Only false.")
    capabilities: Capabilities | None = Field(default=None, description="Its capabilities; unset = none.")

    rules: ClassVar[tuple[Rule, ...]] = (
        *Confinement.rules,
        _require("allow_privilege_escalation", value=False),
        _require("privileged", value=False),
    )
