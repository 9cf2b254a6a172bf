"""The GalaExperiment schema: a matrix of runs in one document. Like a GalaRun, it is validated strictly and in full.

    base         a spec fragment that all runs share
    matrix       factor -> levels; there is one run for every combination of levels
    per          spec fragments for some combinations
    exclude      combinations to skip
    small, toy   changes that scale the experiment down, for a small machine and for tests

A spec fragment is a mapping like a GalaRun's `spec`, whose top-level keys may be dotted paths such as
`hyperparameters.learningRate`. Fragments are validated when `matrix` builds the runs.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, Field, StringConstraints, ValidationError, model_validator
from pydantic_core import PydanticCustomError

from gala.errors import SpecError
from gala.formats.experiment_index import Level
from gala.spec.base import RFC1035_LABEL, EnvironmentId, FreeObject, Number, Section
from gala.spec.parsing import problems

KIND: Final = "GalaExperiment"
MAX_NAME: Final = 40
"""The longest experiment name. Its folder's name may have the suffix `-small` in addition."""
MAX_RANGE: Final = 1000
MAX_LABEL: Final = 100
MAX_FACTOR: Final = 63
_LABEL: Final = re.compile(r"(spec\.(?:(small|toy)\.)?matrix\.(.+)\[(\d+)\])\.label")
_RANGE: Final = re.compile(r"(\d{1,9})\.\.(\d{1,9})")

Scale = Literal["full", "small", "toy"]
Figure = Literal["convergence", "curves", "scores", "epsilon-ball", "gradient-correlation", "throughput", "scaling"]


def _validate_level(value: Any) -> Any:
    if not isinstance(value, str | int | float | bool) or (isinstance(value, str) and not 0 < len(value) <= MAX_LABEL):
        raise PydanticCustomError("level", "must be a number, true, false or a short text")
    if isinstance(value, str) and (found := _RANGE.fullmatch(value)):
        first, last = map(int, found.groups())
        if not first <= last < first + MAX_RANGE:
            raise PydanticCustomError(
                "level", "must be a range such as 1..10, upwards, of at most {most} numbers", {"most": MAX_RANGE}
            )
    return value


Label = Annotated[Any, AfterValidator(_validate_level)]


def _validate_factor(name: str) -> str:
    # It becomes the name of a label in a cluster.
    if len(name) > MAX_FACTOR or not re.fullmatch(r"[A-Za-z]([A-Za-z0-9.]*[A-Za-z0-9])?", name):
        raise PydanticCustomError(
            "factor",
            "must be a name of letters, digits and inner dots that begins with a letter, of at most {most} characters",
            {"most": MAX_FACTOR},
        )
    return name


FactorName = Annotated[str, AfterValidator(_validate_factor)]


class LevelChoice(Section):
    """One level of a factor."""

    label: Label = Field(description="The level's name in run names, tables and figures.")
    set: FreeObject | None = Field(description="The spec fields to set. A plain level sets the factor's field.")

    @model_validator(mode="before")
    @classmethod
    def _plain_level(cls, data: Any) -> Any:
        return data if isinstance(data, Mapping) else {"label": data, "set": None}

    def levels(self) -> list[Level]:
        """Return the levels that this entry stands for; 1..10 gives ten."""
        return [self.label] if self.set is not None else _expand_range(self.label)


def _expand_range(value: Any) -> list[Any]:
    found = _RANGE.fullmatch(value) if isinstance(value, str) else None
    return list(range(int(found[1]), int(found[2]) + 1)) if found else [value]


def _expand_levels(value: Any) -> list[Any]:
    return [level for item in (value if isinstance(value, list | tuple) else (value,)) for level in _expand_range(item)]


class When(Section):
    """A filter on combinations of levels."""

    when: dict[FactorName, Any] = Field(
        min_length=1,
        description="Maps factors to a level, or a list or range of levels. Every factor must match.",
    )

    def matches(self, levels: Mapping[str, Level]) -> bool:
        """Return whether a combination of levels passes the filter."""
        return all(
            any(is_same_level(levels.get(factor), value) for value in _expand_levels(wanted))
            for factor, wanted in self.when.items()
        )

    def list_mentions(self) -> list[tuple[str, Any]]:
        """Return every (factor, level) pair in the filter."""
        return [(factor, value) for factor, wanted in self.when.items() for value in _expand_levels(wanted)]


class Override(When):
    """A spec fragment for the combinations that match a filter."""

    set: FreeObject = Field(description="The spec fields to set. They override base and matrix.")


class ThresholdSpec(Section):
    """The criterion for convergence in one environment."""

    value: Number = Field(alias="return", description="The mean return to reach.")
    measure: Literal["greedy", "training"] = Field(
        description="greedy: the final model's mean return when it takes its best actions (the final evaluation)."
        " training: the mean return of the last training episodes."
    )


Matrix = dict[FactorName, Annotated[tuple[LevelChoice, ...], Field(max_length=1000)]]


class Variation(Section):
    """The changes that define a smaller version of the experiment."""

    description: str | None = Field(default=None, max_length=4000, description="Replaces spec.description.")
    figures: tuple[Figure, ...] | None = Field(default=None, description="Replaces spec.figures.")
    base: FreeObject = Field(default={}, description="Merged over spec.base.")
    matrix: Matrix = Field(default={}, description="Replaces factors of the same name; an empty list removes one.")
    exclude: tuple[When, ...] = Field(default=(), max_length=1000, description="Added to spec.exclude.")
    per: tuple[Override, ...] = Field(default=(), max_length=1000, description="Applied after spec.per.")
    thresholds: dict[EnvironmentId, ThresholdSpec] = Field(default={}, description="Merged over spec.thresholds.")


class ExperimentSpec(Section):
    """The experiment's runs and figures."""

    description: str = Field(default="", max_length=4000, description="A description for the report.")
    figures: Annotated[tuple[Figure, ...], Field(min_length=1)] = Field(
        default=("curves", "scores"), description="The figures in the report."
    )
    base: FreeObject = Field(description="The GalaRun spec fields that all runs share.")
    matrix: Annotated[Matrix, Field(min_length=1)] = Field(
        description="Factor -> levels. A level is a value, or a mapping of label and set; 1..10 stands for ten seeds."
    )
    exclude: tuple[When, ...] = Field(default=(), max_length=1000, description="Combinations that are left out.")
    per: tuple[Override, ...] = Field(
        default=(), max_length=1000, description="Spec fields for some combinations. Later entries take precedence."
    )
    thresholds: dict[EnvironmentId, ThresholdSpec] = Field(
        default={}, description="The convergence criterion for each environment."
    )
    small: Variation | None = Field(default=None, description="Changes applied by gala experiment --small.")
    toy: Variation | None = Field(default=None, description="Changes applied by gala experiment --toy, for tests.")


class ExperimentMetadata(Section):
    """Name of the experiment."""

    name: Annotated[str, StringConstraints(min_length=1, max_length=MAX_NAME, pattern=RFC1035_LABEL)] = Field(
        description="Name of the experiment and its folder, and the prefix of its runs' names."
    )


class GalaExperiment(Section):
    """A matrix of training runs."""

    api_version: Literal["gala.dev/v1alpha1"] = Field(description="gala.dev/v1alpha1.")
    kind: Literal["GalaExperiment"] = Field(description="GalaExperiment.")
    metadata: ExperimentMetadata = Field(description="Name of the experiment.")
    spec: ExperimentSpec = Field(description="The experiment's runs and figures.")


def parse(data: Mapping[str, Any]) -> GalaExperiment:
    """Validate a document as a GalaExperiment. `matrix.expand` validates its runs.

    Raises: SpecError with every schema violation.
    """
    try:
        return GalaExperiment.model_validate(data, by_alias=True, by_name=False)
    except ValidationError as error:
        found = problems.translate_errors(GalaExperiment, data, error)
        raise SpecError([replace(problem, path=_path_as_written(problem.path, data)) for problem in found]) from error


def _path_as_written(path: str, data: Any) -> str:
    """Return a problem's path as the user wrote it, without the `.label` that parsing adds to a plain level."""
    found = _LABEL.fullmatch(path)
    if found is None:
        return path
    place = data["spec"][found[2]] if found[2] else data["spec"]
    return path if isinstance(place["matrix"][found[3]][int(found[4])], Mapping) else found[1]


def is_same_level(one: object, other: object) -> bool:
    """Return whether two levels are equal. 1 equals 1.0, but not true."""
    return isinstance(one, bool) == isinstance(other, bool) and one == other
