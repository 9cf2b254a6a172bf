"""A run's spec under construction: merged fragments, with each value's origin in the definition. No I/O."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from gala.algorithms import ALGORITHMS
from gala.errors import Problem, SpecError
from gala.spec.defaults import choose_algorithm, choose_learners

TOTAL_SIMULATORS: Final = "totalSimulators"
"""An alternative to environment.simulators: the sum over all acting ranks."""

Path = tuple[str, ...]


@dataclass
class Draft:
    """A partial GalaRun spec that fragments are merged into."""

    spec: dict[str, Any] = field(default_factory=dict)
    _origins: dict[Path, str] = field(default_factory=dict)
    """Maps the spec path of each value that is not a mapping to its path in the definition."""

    def merge(self, piece: Mapping[str, Any], origin: str) -> None:
        """Merge a fragment whose top-level keys may be dotted paths. `origin` is its path in the definition.

        Raises: SpecError if a path leads through a value that is not a mapping.
        """
        for key, value in piece.items():
            self.put(key, value, f"{origin}.{key}")

    def put(self, dotted: str, value: Any, origin: str) -> None:
        """Set the field at a dotted path, merging a mapping into the existing one. Raises: SpecError, as `merge`."""
        path = tuple(dotted.split("."))
        target = self.spec
        for depth, part in enumerate(path[:-1]):
            inner = target.setdefault(part, {})
            if not isinstance(inner, dict):
                where = ".".join(path[: depth + 1])
                raise SpecError([Problem(path=origin, message=f"cannot be set: {where} is not a mapping")])
            target = inner
        self._put(target, path, value, origin)

    def split_simulators(self) -> None:
        """Convert totalSimulators to environment.simulators. An invalid value is left for validation to report.

        Raises: SpecError if both fields are set, or if the total cannot be divided evenly.
        """
        total, each = self.spec.get(TOTAL_SIMULATORS), self._origins.get(("environment", "simulators"))
        if total is not None and each is not None:
            total_origin = self._origins[(TOTAL_SIMULATORS,)]
            raise SpecError(
                [Problem(path=each, message=f"cannot be set together with {total_origin}", remedy="omit one of them")]
            )
        algorithm, learners = choose_algorithm(self.spec), choose_learners(self.spec)
        if type(total) is not int or total < 1:
            return
        if type(learners) is not int or algorithm not in ALGORITHMS:
            del self.spec[TOTAL_SIMULATORS]  # validation reports the invalid learners or algorithm
            return
        origin = self._origins[(TOTAL_SIMULATORS,)]
        acting = max(1, ALGORITHMS[algorithm].count_acting_ranks(learners))
        if total % acting:
            raise SpecError(
                [
                    Problem(
                        path=origin,
                        value=total,
                        message=f"must be a multiple of the {acting} ranks that have simulators",
                        remedy=f"change it, or learners: {learners} (in A3C and IMPALA, rank 0 has none)",
                    )
                ]
            )
        del self.spec[TOTAL_SIMULATORS]
        self.put("environment.simulators", total // acting, origin)

    def locate_problem(self, problem: Problem) -> Problem:
        """Return a GalaRun problem with its path replaced by the value's origin in the definition."""
        parts = problem.path.split(".")
        if parts[0] != "spec":
            return problem
        return replace(problem, path=self._origin(tuple(part.partition("[")[0] for part in parts[1:])))

    def _put(self, target: dict[str, Any], path: Path, value: Any, origin: str) -> None:
        key = path[-1]
        if isinstance(value, Mapping) and value:
            inner = target.get(key)
            if not isinstance(inner, dict):
                inner = target[key] = {}
            for name, item in value.items():
                self._put(inner, (*path, name), item, f"{origin}.{name}")
        else:
            target[key] = copy.deepcopy(value)
            self._origins[path] = origin

    def _origin(self, path: Path) -> str:
        """Return the origin of the value at a spec path. For a missing value, return the path where it belongs."""
        for end in range(len(path), 0, -1):
            if found := self._origins.get(path[:end]):
                return ".".join([found, *path[end:]])
        for other, origin in self._origins.items():
            if path and other[: len(path)] == path:  # a section has the origin of its first field
                return origin.removesuffix("." + ".".join(other[len(path) :]))
        return ".".join(["spec.base", *path])
