"""Init containers and sidecars in `spec.worker.podTemplate`.

They have no `securityContext`. The operator derives it from the learner's container, so that its confinement holds for
them too. Only a sidecar has resources of its own.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal

from pydantic import Field, StringConstraints

from gala import names
from gala.spec.base import EMPTY_MEANS_UNSET, PRINTABLE_ASCII, DnsLabel, Quantities, Rule, Section, unique_by
from gala.spec.pod.probes import Probe, Words
from gala.spec.pod.variables import EnvironmentVariable
from gala.spec.pod.volumes import VolumeMount

Image = Annotated[str, StringConstraints(min_length=1, max_length=1024, pattern=PRINTABLE_ASCII)]
_RESERVED_NAMES: Final = [names.CONTAINER_LEARNER, names.CONTAINER_RESULTS]
_UNIQUE_PATHS, _BY_PATH = unique_by("mount_path")
_UNIQUE_NAMES, _BY_NAME = unique_by("name")


class SidecarResources(Section):
    """Compute resources of a sidecar, which add to the pod's."""

    requests: Quantities = Field(default={}, description="Resources that the scheduler reserves for it.")
    limits: Quantities = Field(default={}, description="Its maximum resources, and GPUs such as {nvidia.com/gpu: 1}.")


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
    restart_policy: Literal["Always"] | None = Field(
        default=None,
        description="Always makes it a sidecar: it keeps running, is restarted when it exits, and ends with the pod.",
    )
    resources: SidecarResources | None = Field(
        default=None, description="A sidecar's resources. Without cpu and memory, the operator requests small amounts."
    )
    startup_probe: Probe | None = Field(default=None, description="The next container starts once this has succeeded.")
    liveness_probe: Probe | None = Field(default=None, description="The sidecar is restarted if this fails.")
    readiness_probe: Probe | None = Field(default=None, description="The pod is not ready while this fails.")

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
                )
            ),
            cel="has(self.restartPolicy) || !(has(self.resources) || has(self.startupProbe)"
            " || has(self.livenessProbe) || has(self.readinessProbe))",
            message="must be Always if there are resources or probes",
            remedy="set it to make the container a sidecar, or remove them",
        ),
    )
