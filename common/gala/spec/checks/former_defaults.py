"""Defaults that an earlier version of GALA gave to new runs.

A document that leaves such a field unset would change its run when GALA is upgraded. So a run whose plan has
the former default keeps it, until the document sets the field.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Final

from gala.algorithms import ALGORITHMS, GALA_A2C, GALA_PPO, SECOND_CHOICE
from gala.spec.defaults import choose_defaults
from gala.spec.parsing import loader
from gala.spec.run import GalaRun, RunSpec, parse
from gala.support.safe_json import at

FORMER_FIELDS: Final = {
    ("algorithm",): GALA_A2C,
    ("learners",): 4,
    ("policy", "normalizeImages"): False,
    ("evaluation", "episodes"): 10,
}
"""The former defaults that do not depend on the algorithm, by path. An API server has written them into its runs."""


def list_changed_defaults(spec: RunSpec) -> list[str]:
    """Return the hyperparameters, by Python name, for which an earlier version gave this spec another default."""
    former = ALGORITHMS[spec.algorithm].former_defaults
    present = choose_defaults(spec.model_dump(mode="json", by_alias=True)) if former else {}
    return [name for name, value in former.items() if present.get(name, value) != value]


def find_former_defaults(spec: RunSpec) -> list[str]:
    """Return those of `list_changed_defaults` that have their former value."""
    former = ALGORITHMS[spec.algorithm].former_defaults
    return [name for name in list_changed_defaults(spec) if getattr(spec.hyperparameters, name) == former[name]]


def list_unset_fields(spec: RunSpec) -> list[str]:
    """Return those of `list_changed_defaults` that the spec's document does not set."""
    return [name for name in list_changed_defaults(spec) if name not in spec.hyperparameters.model_fields_set]


def has_present_defaults(spec: RunSpec) -> bool:
    """Return whether a field has left its former default behind, and no unset field still has it."""
    former = set(find_former_defaults(spec))
    return former != set(list_changed_defaults(spec)) and former.isdisjoint(list_unset_fields(spec))


def set_former_defaults(spec: RunSpec, fields: Iterable[str]) -> RunSpec:
    """Return the spec with the former defaults of these hyperparameters. They do not count as set by its document."""
    former = ALGORITHMS[spec.algorithm].former_defaults
    kept = {name: former[name] for name in fields}
    hyperparameters = spec.hyperparameters.model_copy(update=kept)
    hyperparameters.model_fields_set.difference_update(kept)
    return spec.model_copy(update={"hyperparameters": hyperparameters})


def with_former_defaults(run: GalaRun) -> GalaRun:
    """Return a parsed run with the former defaults for all fields that its document does not set."""
    return run.model_copy(update={"spec": set_former_defaults(run.spec, list_unset_fields(run.spec))})


def keep_former_defaults(run: GalaRun, started: RunSpec) -> GalaRun:
    """Return a parsed run with those former defaults that `started` has, the spec of the run that it continues.

    Raises: SpecError if the document's other fields do not allow them.
    """
    has_switched = (run.spec.algorithm, started.algorithm) == (GALA_PPO, SECOND_CHOICE)
    if (run.spec.environment.corrected or has_switched) and "algorithm" not in run.spec.model_fields_set:
        run = with_algorithm(run, started.algorithm)
    spec = _keep_former_fields(run, started)
    kept = set(list_unset_fields(spec)).intersection(find_former_defaults(started))
    return run.model_copy(update={"spec": keep_batch_of(set_former_defaults(spec, kept), started)})


def with_algorithm(run: GalaRun, algorithm: str) -> GalaRun:
    """Parse the document again with this algorithm, from which other defaults follow."""
    document = run.model_dump(mode="json", by_alias=True, exclude_unset=True)
    return parse(loader.override(document, [f"spec.algorithm={algorithm}"]))


def keep_batch_of(spec: RunSpec, started: RunSpec) -> RunSpec:
    """Return `keep_batch` for the run that has `started`. A spec with another algorithm or other simulators stays."""
    began = started.environment
    if (started.algorithm, began.batch_simulators) != (spec.algorithm, spec.environment.batch_simulators):
        return spec
    return keep_batch(spec, began.simulators, began.total_simulators, is_shared=started.derives_rollout)


def keep_batch(spec: RunSpec, simulators: int, total: int | None, *, is_shared: bool) -> RunSpec:
    """Return the spec with the simulators and the kind of batch that its run began with, unless it sets others.

    The simulators are divided only once, since running learners cannot give any away.
    """
    environment, hyper = spec.environment, spec.hyperparameters
    if environment.total_simulators or "simulators" not in environment.model_fields_set:
        environment = environment.model_copy(update={"simulators": simulators, "total_simulators": total})
    if not is_shared and hyper.steps_per_update is None and hyper.is_derived("rollout_length"):
        hyper = hyper.model_copy(update={"rollout_length": hyper.rollout_length})  # it now counts as set
    return spec.model_copy(update={"environment": environment, "hyperparameters": hyper})


def _keep_former_fields(run: GalaRun, started: RunSpec) -> RunSpec:
    """Parse the document again with those of `FORMER_FIELDS` that it lacks, since other defaults follow from them."""
    document = run.model_dump(mode="json", by_alias=True, exclude_unset=True)
    before, now = (each.model_dump(mode="json", by_alias=True) for each in (started, run.spec))
    kept = [
        f"spec.{'.'.join(path)}={json.dumps(former)}"
        for path, former in FORMER_FIELDS.items()
        if at(before, *path) == former != at(now, *path) and at(document, "spec", *path) is None
    ]
    return parse(loader.override(document, kept)).spec if kept else run.spec
