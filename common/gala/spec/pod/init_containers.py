"""Init containers and sidecars in `spec.worker.podTemplate`.

Their `securityContext` is merged into the learner's. Only a sidecar has resources of its own.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal

from pydantic import Field, StringConstraints

from gala import names
from gala.spec.base import (
    ABSOLUTE_PATH,
    EMPTY_MEANS_UNSET,
    PRINTABLE_ASCII,
    DnsLabel,
    Quantities,
    Rule,
    Section,
    Switch,
    unique_by,
)
from gala.spec.pod.probes import ContainerPort, Lifecycle, Probe, Words
from gala.spec.pod.security import ContainerSecurityContext
from gala.spec.pod.variables import EnvironmentSource, EnvironmentVariable
from gala.spec.pod.volumes import VolumeMount

Image = Annotated[str, StringConstraints(min_length=1, max_length=1024, pattern=PRINTABLE_ASCII)]
_Path = Annotated[str, StringConstraints(max_length=1024, pattern=ABSOLUTE_PATH)]
_RESERVED_NAMES: Final = [names.CONTAINER_LEARNER, names.CONTAINER_RESULTS]
_UNIQUE_PATHS, _BY_PATH = unique_by("mount_path")
_UNIQUE_NAMES, _BY_NAME = unique_by("name")


class ClaimUse(Section):
    """A container's use of one of the pod's resource claims."""

    name: DnsLabel = Field(description="A name in the pod's resourceClaims, or in the worker's to share its GPUs.")
    request: DnsLabel | None = Field(default=None, description="One request of the claim; unset = all.")


class SidecarResources(Section):
    """Compute resources of a sidecar, which add to the pod's."""

    requests: Quantities = Field(default={}, description="Resources that the scheduler reserves for it.")
    limits: Quantities = Field(default={}, description="Its maximum resources, and GPUs such as {nvidia.com/gpu: 1}.")
    claims: Annotated[tuple[ClaimUse, ...], Field(max_length=8)] | None = Field(
        default=None, description="The resource claims whose devices it gets."
    )


class InitContainer(Section):
    """A container with the learner's variables, /tmp and confinement, and unless a sidecar with its CPU and memory."""

    name: DnsLabel = Field(description="Name of the container.")
    image: Image | None = Field(default=None, description="Its image; unset = the learners'.")
    command: Words = Field(default=(), description="Replaces the image's entry point.")
    args: Words = Field(default=(), description="Replaces the image's arguments.")
    volume_mounts: Annotated[tuple[VolumeMount, ...], Field(max_length=16), _UNIQUE_PATHS] = Field(
        default=(), description="Its mounts of the pod's `volumes`.", json_schema_extra=_BY_PATH
    )
    env: Annotated[
        Annotated[tuple[EnvironmentVariable, ...], Field(max_length=32), _UNIQUE_NAMES] | None, EMPTY_MEANS_UNSET
    ] = Field(default=None, description="Variables that add to or replace the learner's.", json_schema_extra=_BY_NAME)
    env_from: Annotated[tuple[EnvironmentSource, ...], Field(max_length=16)] | None = Field(
        default=None, description="Secrets and ConfigMaps of variables, after the learner's."
    )
    image_pull_policy: Literal["Always", "IfNotPresent", "Never"] | None = Field(
        default=None, description="Unset = the learners'."
    )
    working_dir: _Path | None = Field(default=None, description="Its working directory; unset = the image's.")
    ports: Annotated[tuple[ContainerPort, ...], Field(max_length=64)] | None = Field(
        default=None, description="Its ports. The run's NetworkPolicy does not open them to other pods."
    )
    security_context: ContainerSecurityContext | None = Field(default=None, description="Its user and confinement.")
    stdin: Switch | None = Field(default=None, description="Whether its standard input stays open.")
    tty: Switch | None = Field(default=None, description="Whether it has a terminal.")
    termination_message_path: _Path | None = Field(default=None, description="A file with the cause of its exit.")
    termination_message_policy: Literal["File", "FallbackToLogsOnError"] | None = Field(
        default=None, description="Unset = FallbackToLogsOnError, with which the run's status quotes its log."
    )
    restart_policy: Literal["Always"] | None = Field(
        default=None,
        description="Always makes it a sidecar: it keeps running, is restarted when it exits, and ends with the pod.",
    )
    resources: SidecarResources | None = Field(
        default=None, description="A sidecar's resources. Without cpu and memory, the operator requests small amounts."
    )
    startup_probe: Probe | None = Field(default=None, description="The next container starts once this has succeeded.")
    liveness_probe: Probe | None = Field(default=None, description="The sidecar is restarted if this fails.")
    readiness_probe: Probe | None = Field(default=None, description="The run's status says so while this fails.")
    lifecycle: Lifecycle | None = Field(default=None, description="A sidecar's hooks.")

    @property
    def claim_names(self) -> list[str]:
        """The names of the resource claims that it uses."""
        return [claim.name for claim in (self.resources and self.resources.claims) or ()]

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="name",
            holds=lambda container: container.name not in _RESERVED_NAMES,
            cel=f"!(self.name in {_RESERVED_NAMES})",
            message=f"must not be {' or '.join(_RESERVED_NAMES)}",
            remedy="use another name: these are the operator's containers",
        ),
        Rule(
            path="command",
            holds=lambda container: bool(container.image or container.command or container.args),
            cel="has(self.image) || self.command.size() + self.args.size() > 0",
            message="must be set if there is no image",
            remedy="say what to run: the learners' image would start a learner",
        ),
        Rule(
            path="restartPolicy",
            holds=lambda container: (
                bool(container.restart_policy)
                or not (
                    container.resources
                    or container.startup_probe
                    or container.liveness_probe
                    or container.readiness_probe
                    or container.lifecycle
                )
            ),
            cel="has(self.restartPolicy) || !(has(self.resources) || has(self.startupProbe)"
            " || has(self.livenessProbe) || has(self.readinessProbe) || has(self.lifecycle))",
            message="must be Always if there are resources, probes or hooks",
            remedy="set it to make the container a sidecar, or remove them",
        ),
    )
