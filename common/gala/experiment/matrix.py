"""Expansion of an experiment definition into run documents. No I/O.

Every value of a run is traced to its origin in the definition. A problem is therefore reported once, at that origin,
however many runs it affects.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from gala import names, spec
from gala.algorithms import ALGORITHMS
from gala.errors import MISSING, Problem, SpecError
from gala.experiment.definition import (
    GalaExperiment,
    LevelChoice,
    Override,
    Scale,
    ThresholdSpec,
    Variation,
    When,
    is_same_level,
)
from gala.experiment.draft import Draft
from gala.experiment.naming import run_names, slug, storage_uri
from gala.formats.experiment_index import Index, Level, RunEntry
from gala.spec.parsing import loader
from gala.spec.parsing.problems import did_you_mean

SHORT_FORMS: Final[Mapping[str, str]] = {
    "environment": "environment.id",
    "simulators": "environment.simulators",
    "topology": "topology.type",
    "mixing": "gossip.mixing",
}
"""Maps short factor names to spec fields. Any other factor with plain levels is named after its field."""
MAX_RUNS: Final = 10_000
DIAGNOSTIC_FIGURES: Final = frozenset({"epsilon-ball", "gradient-correlation"})
"""Figures that need the records enabled by spec.diagnostics."""
THRESHOLD_FIGURES: Final = frozenset({"convergence", "scaling"})
"""Figures that need a threshold for every environment."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PlannedRun:
    """One run of the matrix."""

    document: Mapping[str, Any]
    """The GalaRun, without defaults."""
    run: spec.GalaRun
    """The validated document."""
    entry: RunEntry
    """The run's entry in experiment.json, which tracks its status."""

    @property
    def name(self) -> str:
        """The name of the run, which is also that of its folder and of its GalaRun in a cluster."""
        return self.run.metadata.name


@dataclass(frozen=True, kw_only=True, slots=True)
class Expansion:
    """A validated experiment at one scale."""

    index: Index
    """experiment.json, with the entries of `runs`."""
    runs: Sequence[PlannedRun]
    """The runs in start order: every combination with the first seed, then with the second, and so on."""


def expand(experiment: GalaExperiment, scale: Scale = "full") -> Expansion:
    """Return the experiment's runs at one scale.

    All scales are checked, so a definition's validity does not depend on the scale that is requested.

    Raises: SpecError with every problem, each at its path in the definition.
    """
    expansions: dict[str, Expansion] = {}
    problems: list[Problem] = []
    smaller: tuple[Scale, ...] = ("small", "toy")
    scales: list[Scale] = ["full", *(name for name in smaller if getattr(experiment.spec, name) is not None)]
    if scale not in scales:
        remedy = "add it, or omit the option"
        raise SpecError([Problem(path=f"spec.{scale}", message="is not defined", remedy=remedy)])
    for name in scales:
        try:
            expansions[name] = _Expander(experiment, name).expand()
        except SpecError as error:
            seen = {(it.path, it.message, repr(it.value)) for it in problems}  # already reported for a larger scale
            problems += [it for it in error.problems if (it.path, it.message, repr(it.value)) not in seen]
    if problems:
        raise SpecError(problems)
    return expansions[scale]


class _Expander:
    """Expands one definition at one scale."""

    def __init__(self, experiment: GalaExperiment, scale: Scale) -> None:
        self._experiment = experiment
        self._scale = scale
        self._full = experiment.spec
        self._variation: Variation = Variation() if scale == "full" else getattr(experiment.spec, scale)
        self.name = experiment.metadata.name if scale == "full" else f"{experiment.metadata.name}-{scale}"
        self._problems: list[Problem] = []

    def expand(self) -> Expansion:
        """Return the expansion. Raises: SpecError."""
        factors = self._factors()
        self._check_mentions()
        self._fail_if_any()
        combinations = self._combinations(factors)
        self._fail_if_any()
        runs = self._build_runs(combinations)
        varied = self._variation
        figures, thresholds = varied.figures or self._full.figures, {**self._full.thresholds, **varied.thresholds}
        if not self._problems:  # otherwise an invalid run may be the one that records diagnostics
            self._check_diagnostics(runs, figures)
        if figure := next((figure for figure in figures if figure in THRESHOLD_FIGURES), None):
            self._check_thresholds(runs, thresholds, figure)
        self._fail_if_any()
        index = Index(
            name=self.name,
            experiment=self._experiment.metadata.name,
            scale=self._scale,
            description=varied.description if varied.description is not None else self._full.description,
            figures=figures,
            thresholds={key: {"return": it.value, "measure": it.measure} for key, it in thresholds.items()},
            factors=factors,
            runs=[run.entry for run in runs],
        )
        return Expansion(index=index, runs=runs)

    def _fail_if_any(self) -> None:
        if self._problems:
            raise SpecError(self._problems)

    def _matrix(self) -> dict[str, tuple[str, tuple[LevelChoice, ...]]]:
        """Map each factor, in order, to the path of the matrix that defines it and to its levels."""
        found = {name: ("spec.matrix", choices) for name, choices in self._full.matrix.items()}
        for name, choices in self._variation.matrix.items():
            if choices:
                found[name] = (f"spec.{self._scale}.matrix", choices)
            elif found.pop(name, None) is None:
                self._add_problem(
                    f"spec.{self._scale}.matrix.{name}", "is not a factor of the matrix", _suggest(name, found)
                )
        return found

    def _factors(self) -> dict[str, list[Level]]:
        factors: dict[str, list[Level]] = {}
        for name, (origin, choices) in self._matrix().items():
            levels = [level for choice in choices for level in choice.levels()]
            if not levels:
                self._add_problem(f"{origin}.{name}", "has no levels", "name at least one, or remove the factor")
            for index, level in enumerate(levels):
                if any(is_same_level(level, other) for other in levels[:index]):
                    self._add_problem(f"{origin}.{name}", "names a level twice", "remove one of the two", level)
            factors[name] = levels
        return factors

    def _check_mentions(self) -> None:
        """Check that every `when` refers to factors and levels that exist at some scale, to catch typos."""
        known: dict[str, list[Level]] = {}
        for matrix in (self._full.matrix, *(it.matrix for it in (self._full.small, self._full.toy) if it)):
            for name, choices in matrix.items():
                known.setdefault(name, []).extend(level for choice in choices for level in choice.levels())
        for origin, entry in (*self._list_entries("exclude"), *self._list_entries("per")):
            for factor, level in entry.list_mentions():
                if factor not in known:
                    self._add_problem(
                        f"{origin}.when.{factor}", "is not a factor of the matrix", _suggest(factor, known)
                    )
                elif not any(is_same_level(level, other) for other in known[factor]):
                    remedy = _suggest(str(level), known[factor])
                    self._add_problem(f"{origin}.when.{factor}", "is not one of the factor's levels", remedy, level)

    def _list_entries(self, key: str) -> Iterator[tuple[str, Any]]:
        """Yield the path and value of each `exclude` or `per` entry that applies at this scale."""
        for index, entry in enumerate(getattr(self._full, key)):
            yield f"spec.{key}[{index}]", entry
        for index, entry in enumerate(getattr(self._variation, key)):
            yield f"spec.{self._scale}.{key}[{index}]", entry

    def _combinations(self, factors: Mapping[str, Sequence[Level]]) -> list[dict[str, Level]]:
        size = math.prod(map(len, factors.values()))
        if size > MAX_RUNS:
            self._add_problem("spec.matrix", f"makes more than {MAX_RUNS:,} runs", "use fewer levels", size)
            return []
        # The seed varies slowest, so that after the first round every point of every figure has one run.
        order = sorted(factors, key=lambda name: name != "seed")
        found = []
        excluded: list[When] = [entry for _, entry in self._list_entries("exclude")]
        for values in itertools.product(*(factors[name] for name in order)):
            by_name = dict(zip(order, values, strict=True))
            levels: dict[str, Level] = {name: by_name[name] for name in factors}
            if not any(entry.matches(levels) for entry in excluded):
                found.append(levels)
        if not found:
            self._add_problem("spec.exclude", "leaves no run", "remove some of it")
        return found

    def _build_runs(self, combinations: Sequence[Mapping[str, Level]]) -> list[PlannedRun]:
        base = Draft()
        base.merge(self._full.base, "spec.base")
        base.merge(self._variation.base, f"spec.{self._scale}.base")
        matrix = self._matrix()
        overrides: list[tuple[str, Override]] = list(self._list_entries("per"))
        runs = []
        faults: dict[tuple[str, str, str], tuple[Problem, list[str]]] = {}
        for name, levels in zip(run_names(self.name, combinations), combinations, strict=True):
            draft = copy.deepcopy(base)
            try:
                for factor, level in levels.items():
                    self._set_level(draft, factor, level, *matrix[factor])
                for origin, override in overrides:
                    if override.matches(levels):
                        draft.merge(override.set, f"{origin}.set")
                draft.split_simulators()
                runs.append(self._build_run(name, levels, draft))
            except SpecError as error:
                for problem in error.problems:
                    key = (problem.path, problem.message, repr(problem.value))
                    faults.setdefault(key, (problem, []))[1].append(name)
            loader.check_size(draft.spec, "spec.matrix", copies=len(combinations))  # unlike a fault, it ends the loop
        for problem, affected in faults.values():
            where = f"in {len(affected)} of {len(combinations)} runs, such as {affected[0]}"
            remedy = f"{problem.remedy} ({where})" if problem.remedy else where
            self._problems.append(replace(problem, remedy=remedy))
        return runs

    def _set_level(
        self, draft: Draft, factor: str, level: Level, origin: str, choices: tuple[LevelChoice, ...]
    ) -> None:
        for index, choice in enumerate(choices):
            if choice.set is not None and is_same_level(choice.label, level):
                draft.merge(choice.set, f"{origin}.{factor}[{index}].set")
                return
        draft.put(SHORT_FORMS.get(factor, factor), level, f"{origin}.{factor}")

    def _build_run(self, name: str, levels: Mapping[str, Level], draft: Draft) -> PlannedRun:
        labels = {names.LABEL_EXPERIMENT: self.name}
        labels |= {
            f"{names.EXPERIMENT_FACTOR_PREFIX}/{factor}": slug(level)[:63].rstrip("-")
            for factor, level in levels.items()
        }
        document = {
            "apiVersion": names.API_VERSION,
            "kind": names.KIND,
            "metadata": {"name": name, "labels": labels},
            "spec": draft.spec,
        }
        try:
            run = spec.parse(document)
            if run.spec.storage is not None:
                uri = storage_uri(run.spec.storage.uri, self.name, draft.spec)
                document["spec"] = {**draft.spec, "storage": {**draft.spec["storage"], "uri": uri}}
                run = spec.parse(document)
        except SpecError as error:
            raise SpecError([draft.locate_problem(problem) for problem in error.problems]) from error
        return PlannedRun(document=document, run=run, entry=_build_entry(levels, run))

    def _check_diagnostics(self, runs: Sequence[PlannedRun], figures: Sequence[str]) -> None:
        needing = [figure for figure in figures if figure in DIAGNOSTIC_FIGURES]
        if needing and all(run.run.spec.diagnostics.every_updates is None for run in runs):
            self._add_problem(
                "spec.base.diagnostics.everyUpdates",
                f"is required by {' and '.join(needing)}",
                "add diagnostics: {everyUpdates: 100} to spec.base",
            )

    def _check_thresholds(
        self, runs: Sequence[PlannedRun], thresholds: Mapping[str, ThresholdSpec], figure: str
    ) -> None:
        for environment in dict.fromkeys(run.run.spec.environment.id for run in runs):
            if environment not in thresholds:
                self._add_problem(
                    f"spec.thresholds.{environment}",
                    f"is required by the figure {figure}",
                    "add return and measure to define when a run counts as converged",
                )

    def _add_problem(self, path: str, message: str, remedy: str, value: object = MISSING) -> None:
        self._problems.append(Problem(path=path, value=value, message=message, remedy=remedy))


def _build_entry(levels: Mapping[str, Level], run: spec.GalaRun) -> RunEntry:
    """Return the index entry of a run that has not started."""
    run_spec = run.spec
    return RunEntry(
        name=run.metadata.name,
        factors=levels,
        environment=run_spec.environment.id,
        algorithm=run_spec.algorithm,
        topology=run_spec.topology.type,
        learners=run_spec.learners,
        simulators=run_spec.environment.simulators,
        total_simulators=run_spec.environment.simulators
        * ALGORITHMS[run_spec.algorithm].count_acting_ranks(run_spec.learners),
        total_steps=run_spec.total_steps,
        seed=run_spec.seed,
    )


def _suggest(text: str, options: Iterable[object]) -> str:
    known = [str(option) for option in options]
    return did_you_mean(text, known, cutoff=0.6) or f"there are {', '.join(known)}"
