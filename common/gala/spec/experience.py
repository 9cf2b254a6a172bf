"""`spec.experience`: the recorded steps that GALA-SAC learns from beside its own."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final

from pydantic import Field, StringConstraints

from gala.spec.base import EMPTY_MEANS_UNSET, Rule, Section, require_one_of

MAX_SOURCES: Final = 16

_Location = Annotated[str, StringConstraints(min_length=1, max_length=4096)]


class ExperienceSource(Section):
    """An earlier run or a data set, with the observations and actions of this run."""

    run: _Location | None = Field(
        default=None,
        description="A GALA-SAC run, whose learners' replay buffers are read: its folder on the learners' file system,"
        " or the URI of a stored run, such as s3://bucket/runs/first.",
    )
    minari: _Location | None = Field(
        default=None,
        description="A Minari data set on the learners' file system: its folder, or its id, such as"
        " racetrack/controller-v0. It is never downloaded. It needs the extra minari.",
    )

    rules: ClassVar[tuple[Rule, ...]] = (require_one_of("run", "minari"),)


Experience = Annotated[Annotated[tuple[ExperienceSource, ...], Field(max_length=MAX_SOURCES)] | None, EMPTY_MEANS_UNSET]
