"""Defaults that an earlier version of GALA gave to new runs.

A document that leaves such a hyperparameter unset would change its run when GALA is upgraded. So a run whose plan has
the former default keeps it, until the document sets the field.
"""

from __future__ import annotations

from gala.algorithms import ALGORITHMS
from gala.spec.run import GalaRun, RunSpec


def has_former_defaults(spec: RunSpec) -> bool:
    """Return whether the algorithm has former defaults and the spec has their values."""
    former = ALGORITHMS[spec.algorithm].former_defaults
    return bool(former) and all(getattr(spec.hyperparameters, name) == value for name, value in former.items())


def with_former_defaults(run: GalaRun) -> GalaRun:
    """Return a parsed run with its algorithm's former defaults for the fields that its document does not set."""
    given, former = run.spec.hyperparameters, ALGORITHMS[run.spec.algorithm].former_defaults
    kept = given.model_copy(update={name: former[name] for name in former.keys() - given.model_fields_set})
    return run.model_copy(update={"spec": run.spec.model_copy(update={"hyperparameters": kept})})


def keep_former_defaults(run: GalaRun, started: RunSpec) -> GalaRun:
    """Return `run`, with the former defaults if it continues a run whose spec, `started`, has them."""
    return with_former_defaults(run) if has_former_defaults(started) else run
