"""`spec.code`: the user's files and pip requirements, which reach the pods without an image."""

from __future__ import annotations

import re
from typing import Annotated, ClassVar, Final

from pydantic import Field, StringConstraints

from gala import names
from gala.errors import Problem
from gala.spec.base import EMPTY_MEANS_UNSET, SHA256, Integer, ObjectName, Rule, Section

MAX_REQUIREMENTS: Final = 128
MAX_PARTS: Final = 5
SETUP_SECONDS: Final = 1800
"""Time allowed for a pod to fetch its bundle and install the requirements."""
URL_CREDENTIALS: Final = re.compile(r"(?<=://)(?!git@)[^/\s]+(?=@)")
"""The user name, password or token in a URL. `git@` is the fixed user of SSH remotes."""
CREDENTIALS_REMEDY: Final = "set PIP_INDEX_URL or PIP_EXTRA_INDEX_URL from a Secret in spec.worker.env"

Requirement = Annotated[str, StringConstraints(min_length=1, max_length=512)]
RelativePath = Annotated[str, StringConstraints(min_length=1, max_length=1024)]


class Bundle(Section):
    """The packed files. `gala submit` writes this section."""

    sha256: Annotated[str, StringConstraints(max_length=64, pattern=SHA256)] = Field(
        description="SHA-256 of the bundle. A pod refuses a bundle with another hash."
    )
    secret_name: ObjectName | None = Field(
        default=None, description="The Secret that holds the bundle. Unset = it is in a ConfigMap or the run's storage."
    )
    config_map_name: ObjectName | None = Field(
        default=None, description="A ConfigMap that holds the bundle instead, which the role `view` can read."
    )
    parts: Annotated[Integer, Field(ge=1, le=MAX_PARTS)] | None = Field(
        default=None,
        description="Number of objects that the bundle is split over: <name>, <name>-1 and so on. Unset = 1.",
    )

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="configMapName",
            holds=lambda bundle: bundle.secret_name is None or bundle.config_map_name is None,
            cel="!(has(self.secretName) && has(self.configMapName))",
            message="must be unset when secretName is set",
            remedy="remove it",
        ),
    )

    @property
    def object_names(self) -> tuple[str, ...]:
        """The Secrets or ConfigMaps that hold the bundle, in order; empty if it is in the storage."""
        name = self.secret_name or self.config_map_name
        return (name, *(f"{name}-{part}" for part in range(1, self.parts or 1))) if name else ()

    @staticmethod
    def name_part(part: int) -> str:
        """Return the key in the object of a part, counted from 0. All parts are mounted in one folder."""
        return f"{names.BUNDLE_FILE}.{part}" if part else names.BUNDLE_FILE


class Code(Section):
    """The user's files and pip requirements."""

    path: RelativePath | None = Field(
        default=None,
        description="The folder to ship, relative to the GalaRun's file; .gitignore is respected. It is the learners'"
        " working directory. Unset = only the local modules that the spec names, and those that they import.",
    )
    requirements: Annotated[
        Annotated[tuple[Requirement, ...], Field(max_length=MAX_REQUIREMENTS)] | None, EMPTY_MEANS_UNSET
    ] = Field(default=None, description="pip requirements, such as minigrid>=3, installed when a pod starts.")
    requirements_file: RelativePath | None = Field(
        default=None,
        description="A pip requirements file, such as requirements.txt, inside path and relative to it; without path,"
        " to the folder of the GalaRun's file.",
    )
    bundle: Bundle | None = Field(
        default=None,
        description="The packed files. `gala submit` writes this section.",
        json_schema_extra={"x-kubernetes-map-type": "atomic"},  # an apply replaces what kubectl wrote
    )


def identify(code: Code | None) -> tuple[str, tuple[str, ...], str]:
    """Return a value that is equal for two sections exactly if they run the same code, wherever the bundle is kept."""
    code = code or Code()
    return code.bundle.sha256 if code.bundle else "", code.requirements or (), code.requirements_file or ""


def list_problems(code: Code | None) -> list[Problem]:
    """Return the problems of the requirements, which the CRD's schema cannot express."""
    problems = []
    for index, requirement in enumerate(code.requirements or () if code else ()):
        if fault := _find_fault(requirement.strip()):
            value = URL_CREDENTIALS.sub("****", requirement)
            path = f"spec.code.requirements[{index}]"
            problems.append(Problem(path=path, value=value, message=fault[0], remedy=fault[1]))
    return problems


def list_cluster_problems(code: Code | None, *, has_storage: bool) -> list[Problem]:
    """Return the problems of a section that has reached the operator, where the user's folder is out of reach."""
    problems = list_problems(code)
    if code is None:
        return problems
    if code.bundle is None and (code.path or code.requirements_file):
        problems.append(
            Problem(
                path="spec.code.path" if code.path else "spec.code.requirementsFile",
                message="names local files, which kubectl does not ship",
                remedy="use `gala submit FILE`, or `gala submit FILE --dry-run | kubectl apply -f -`",
            )
        )
    if code.bundle is not None and not code.bundle.object_names and not has_storage:
        problems.append(
            Problem(
                path="spec.code.bundle",
                message="has no secretName, and the run has no storage that could hold the bundle",
                remedy="set spec.storage.uri, or remove spec.code.bundle and use `gala submit FILE`",
            )
        )
    return problems


def _find_fault(requirement: str) -> tuple[str, str] | None:
    """Return the message and the remedy for an invalid requirement."""
    from packaging import requirements  # slow to import, and most runs have none

    if URL_CREDENTIALS.search(requirement):
        return "must not contain credentials, which anyone who sees the run could read", CREDENTIALS_REMEDY
    if requirement.startswith("-") or requirement.endswith(".txt"):
        return "must be a package, not an option or a file", "name a file in spec.code.requirementsFile"
    if re.fullmatch(r"(\.(/\S*)?(\[\S+\])?|[a-z+]+://\S+)", requirement):  # a path in the bundle, or a URL
        return None
    try:
        requirements.Requirement(requirement)
    except requirements.InvalidRequirement:
        return "must be a pip requirement", "write one such as minigrid, minigrid==3.0.0 or ./wheels/maze.whl"
    return None
