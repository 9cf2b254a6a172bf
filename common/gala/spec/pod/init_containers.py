"""Init containers in `spec.worker.podTemplate`.

They have no `securityContext`, `resources`, `env` or `restartPolicy`. The operator derives the first three from the
learner's container, so that its confinement, its quota and the checks of its variables hold for them too.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Final

from pydantic import Field, StringConstraints

from gala import names
from gala.spec.base import PRINTABLE_ASCII, DnsLabel, Rule, Section, unique_by
from gala.spec.pod.volumes import VolumeMount

Image = Annotated[str, StringConstraints(min_length=1, max_length=1024, pattern=PRINTABLE_ASCII)]
_Words = Annotated[tuple[Annotated[str, StringConstraints(max_length=32768)], ...], Field(max_length=64)]
_RESERVED_NAMES: Final = [names.CONTAINER_LEARNER, names.CONTAINER_RESULTS]
_UNIQUE_PATHS, _BY_PATH = unique_by("mount_path")


class InitContainer(Section):
    """A container that has the learner's variables, /tmp, CPU, memory and confinement, and no GPU."""

    name: DnsLabel = Field(description="Name of the container.")
    image: Image | None = Field(default=None, description="Its image; unset = the learners'.")
    command: _Words = Field(default=(), description="Replaces the image's entry point.")
    args: _Words = Field(default=(), description="Replaces the image's arguments.")
    volume_mounts: Annotated[tuple[VolumeMount, ...], Field(max_length=16), _UNIQUE_PATHS] = Field(
        default=(), description="Its mounts of the pod's `volumes`.", json_schema_extra=_BY_PATH
    )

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
    )
